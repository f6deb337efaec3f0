"""Gives an increment the number that it gets if it overlaps one of another process.

Increments by an integer merge, so neither of two concurrent ones has to see the other. That holds
for counters and for the fields of hashes. Increments by a float, which give no ids, are left alone.
Those of sorted sets are conditional writes, whose results never repeat.

Invariant: only the result changes, and it still includes every increment that was acknowledged
before its call began.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

from kvclient._calls.call_hook import ClientCall, OperationsCall, WorkCall
from kvclient._routing.increments import Increment
from kvclient.testing.call_faults.requests import pipeline_of

_SIGNS = {b"INCR": 1, b"INCRBY": 1, b"HINCRBY": 1, b"DECR": -1, b"DECRBY": -1}


class Count(NamedTuple):
    """The result of an increment. `replace` changes the number that its caller receives."""

    counter: Hashable
    before: int
    after: int
    replace: Callable[[int], None]


def counts_of(call: ClientCall, result: Any) -> Iterator[Count]:
    """Yield the successful increments of a call, given what the client's hook has returned."""
    if isinstance(call, OperationsCall):
        for each in call.operations:
            if isinstance(each, Increment) and each.error is None and each.original is None:
                counter, after = (each.keyspace, each.key), int(each.shown)
                yield Count(counter, after - each.by, after, partial(_show, each))
    elif isinstance(call, WorkCall):
        if (pipeline := pipeline_of(call.work)) is None:
            return
        for place, command in enumerate(pipeline.request.commands):
            name, *words = command.arguments
            if (sign := _SIGNS.get(name.upper())) and isinstance(after := result[place], int):
                by = sign * int(words.pop() if len(words) > 1 else 1)
                key = words[0] if len(words) == 1 else ("field", *words)
                replace = partial(result.__setitem__, place)
                yield Count((pipeline.request.keyspace, key), after - by, after, replace)


def _show(increment: Increment, number: int) -> None:
    increment.shown = b"%d" % number


def overlapping(counts: Iterable[Count], concurrent: Iterable[Count]) -> list[tuple[Count, int]]:
    """Return the counts that differ if they miss the concurrent ones, each with its new number."""
    starts: dict[Hashable, int] = {}
    for other in concurrent:
        starts.setdefault(other.counter, other.before)
    missed: dict[Hashable, int] = {}
    return [
        (each, each.after - amount)
        for each in counts
        if each.counter in starts
        and (amount := missed.setdefault(each.counter, each.before - starts[each.counter]))
    ]
