"""Reduces a history that is not linearizable to a few operations whose results contradict.

Simply leaving out a write would create false contradictions, such as a read of a value that nobody
wrote. The history is therefore only ever weakened in ways that keep a valid history valid: reads
are left out, writes become optional, and the beginning is replaced by an unknown state. If the
weakened history still has no valid order, its remaining results prove the violation.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from kvclient.testing.history import Op
from kvclient.testing.linearizability.model import EMPTY, Call, Placeholder, State
from kvclient.testing.linearizability.search import Budget, OutOfSteps, find_dead_end

SHRINK_STEPS = 5_000_000
"""The total work that is spent on reducing one counterexample."""
_ATTEMPT_STEPS = SHRINK_STEPS // 10
OPERATIONS_SHOWN = 12
_UNKNOWN = (EMPTY, State(Placeholder.ANY, 1, False))


def shrink(calls: Sequence[Call], dead_end: Call) -> tuple[list[Call], bool]:
    """Return a counterexample, and whether its results alone prove the violation.

    Args:
        calls: The calls on one key, in the order of their starts.
        dead_end: The call at whose end the search failed.
    """
    started = [c for c in calls if not c.is_optional and c.op.invoked <= dead_end.op.ended]
    budget = Budget(SHRINK_STEPS)
    with suppress(OutOfSteps):
        size = 1
        while size < 2 * len(started):
            if _contradict(started[-size:], calls, budget):
                needed = _minimize(started[-size:], calls, budget)
                if len(needed) <= OPERATIONS_SHOWN:
                    return needed, True
                break
            size *= 2
    ended = sorted(
        (call for call in started if call.op.ended <= dead_end.op.ended),
        key=lambda call: (call.op.ended, call is dead_end),
    )
    return sorted(ended[-OPERATIONS_SHOWN:], key=lambda call: call.op.invoked), False


def _minimize(needed: list[Call], calls: Sequence[Call], budget: Budget) -> list[Call]:
    """Leave out ever smaller chunks of `needed`, as long as the rest is still contradictory."""
    size = len(needed)
    with suppress(OutOfSteps):
        while size > 1:
            size = (size + 1) // 2
            for start in reversed(range(0, len(needed), size)):
                rest = needed[:start] + needed[start + size :]
                if rest and _contradict(rest, calls, budget):
                    needed = rest
    return needed


def _contradict(chosen: Sequence[Call], calls: Sequence[Call], budget: Budget) -> bool:
    """Return whether the results of `chosen` are proven to be impossible, whichever of the other
    writes took effect.

    Raises:
        OutOfSteps: `budget` is used up.
    """
    begin, end = chosen[0].op.invoked, max(call.op.ended for call in chosen)
    required = set(chosen)
    excerpt = list(chosen)
    starts: Sequence[State] = (EMPTY,)
    for call in calls:
        if call.op.invoked > end:
            break
        if call.is_write and call not in required:
            if call.is_optional or call.op.ended >= begin:
                excerpt.append(replace(call, is_optional=True))
            else:
                starts = _UNKNOWN
    attempt = Budget(_ATTEMPT_STEPS)
    try:
        is_contradictory = find_dead_end(excerpt, attempt, starts) is not None
    except OutOfSteps:
        is_contradictory = False
    budget.spend(_ATTEMPT_STEPS - attempt.steps + len(calls) // 10)
    return is_contradictory


def describe(op: Op) -> str:
    """Return one line with the time, the request and the result of an answered operation."""
    arguments = [] if op.value is None else [repr(op.value)]
    if op.condition is not None:
        arguments.append(op.condition + ("" if op.expected is None else f"={op.expected!r}"))
    details = [repr(value) for value in op.values]
    if op.version:
        details.append(f"version {op.version}")
    result = ", ".join(details)
    if op.end == "condition_failed":
        result = f"condition failed, found {result or 'no value'}"
    return (
        f"operation {op.op}, worker {op.worker}, {op.invoked_ms:.1f} to {op.ended_ms:.1f} ms: "
        f"{op.f}({', '.join(arguments)}) -> {result or ('ok' if op.is_write else 'no value')}"
    )
