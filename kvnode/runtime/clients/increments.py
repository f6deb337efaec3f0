"""Makes the node a counter writer, on behalf of callers that only name an amount to add.

A counter stores a running total for each writer (kvproto.policy.counter_writers). The Python client
is a writer itself. For all other callers the node keeps the total. It has one write in flight for
each counter, and combines the increments that arrive in the meantime into the next write.

Invariants:
- An increment is counted exactly once, or its caller learns that it may have been counted.
- An increment that is cancelled before it is sent adds nothing.
- While no node fails, one replica coordinates all nodes' increments of a counter.
- Combined increments get the numbers that they would have got one after the other.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from kvnode.core.base.moment import Moment
from kvnode.core.messages.events import ClientWrite, Failure, Outcome, PutResult, Result
from kvnode.core.writes.increment import Increment
from kvnode.runtime.clients.batches import Submitter
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.clock import now_us
from kvproto.formats.amounts import Amount
from kvproto.formats.traces import Trace
from kvproto.policy.counter_writers import CounterWriter, CounterWriters, PendingIncrement

_COUNTERS = 65_536
"""The most counters whose total a node remembers. For any other, it starts as a new writer."""


class Requester(Protocol):
    """The batch of requests to which an increment belongs."""

    caller: Caller
    is_cancelled: bool

    def on_results(self, results: Sequence[Result]) -> None:
        """Receive results, each with the id of its own increment."""


class _Waiter(NamedTuple):
    """One caller's increment."""

    write: ClientWrite
    amount: Amount
    requester: Requester


_Writer = CounterWriter[_Waiter]


class IncrementCombiner:
    """Combines the increments of one node's callers.

    Args:
        submitter: Passes the combined writes to the core.
        wall_ms: The wall clock.
    """

    def __init__(self, submitter: Submitter, wall_ms: Callable[[], int]) -> None:
        self._submitter = submitter
        self._wall_ms = wall_ms
        self._writers: CounterWriters[_Waiter] = CounterWriters(most=_COUNTERS)

    def add(self, writes: Sequence[ClientWrite], requester: Requester) -> None:
        """Queue validated increments, whose values are the amounts to add."""
        writers = []
        for write in writes:
            # Each scope has its own writer, so a local increment never waits for a global one.
            assert isinstance(write.operation, Increment)
            writer, amount = self._writers.of((write.key, write.scope)), write.operation.amount
            writer.waiting.append((amount, _Waiter(write, amount, requester)))
            writers.append(writer)
        self._send(self._next_writes(writers))

    def _next_writes(self, writers: Iterable[_Writer]) -> list[_Writer]:
        """Begin the next write of each writer that has increments waiting. Return those writers."""
        now_ms, now, ready = self._wall_ms(), now_us(), []
        for writer in writers:
            if writer.in_flight is None and writer.waiting:
                waiting, writer.waiting, deadline_us = writer.waiting, [], 0
                for one in waiting:
                    if not one[1].requester.is_cancelled:
                        writer.waiting.append(one)
                        deadline_us = max(deadline_us, one[1].write.deadline_us)
                if writer.next_write(now_ms, os.urandom, (deadline_us - now) / 1000) is not None:
                    ready.append(writer)
        return ready

    def _send(self, writers: Sequence[_Writer]) -> None:
        """Submit the writers' current writes, in one batch for each caller."""
        if not writers:
            return
        batches: dict[int, tuple[Caller, list[ClientWrite], list[Trace]]] = {}
        for op_id, writer in enumerate(writers, 1):
            assert writer.in_flight is not None
            write, caller = _combined(op_id, writer.in_flight)
            _, writes, traces = batches.setdefault(id(caller), (caller, [], []))
            writes.append(write)
            for waiter in writer.in_flight.riders:
                if (trace := waiter.requester.caller.trace) is not None:
                    traces.append(trace)
        for caller, writes, traces in batches.values():
            self._submitter.submit(writes, caller, traces, partial(self._on_results, writers))

    def _on_results(self, writers: Sequence[_Writer], results: Sequence[Result]) -> None:
        reissued, finished = [], []
        for result in results:
            writer = writers[result.id - 1]
            if _needs_new_id(writer, result):
                writer.reissue(self._wall_ms(), os.urandom)
                reissued.append(writer)
                continue
            may_count = not isinstance(result, Failure) or result.outcome is Outcome.UNCERTAIN
            _answer(writer.end(may_count=may_count), result)
            finished.append(writer)
        self._send(reissued + self._next_writes(finished))


def _combined(op_id: int, pending: PendingIncrement[_Waiter]) -> tuple[ClientWrite, Caller]:
    """Return the write for some increments, and the caller that can wait longest for it."""
    last = pending.riders[0]
    expires_ms, w, moment = last.write.operation.expires_ms, last.write.w, last.write.moment
    timestamp = last.write.timestamp
    for waiter in pending.riders[1:]:
        if waiter.write.deadline_us > last.write.deadline_us:
            last = waiter
        expires_ms = max(expires_ms, waiter.write.operation.expires_ms)
        w, timestamp = max(w, waiter.write.w), max(timestamp, waiter.write.timestamp)
        if (other := waiter.write.moment) != moment:  # The later time counts, and 0 is the latest.
            at_ms = moment.at_ms and other.at_ms and max(moment.at_ms, other.at_ms)
            moment = Moment(at_ms, moment.is_admitted or other.is_admitted)
    increment = Increment(pending.value, expires_ms, prefers_first_replica=True)
    write = last.write._replace(
        id=op_id, w=w, write_id=pending.write_id, timestamp=timestamp, operation=increment,
        remote=None, moment=moment,
    )  # fmt: skip
    return write, last.requester.caller


def _needs_new_id(writer: _Writer, result: Result) -> bool:
    """Return whether a write was not counted because of its writer id."""
    if isinstance(result, Failure):
        return result.outcome is not Outcome.UNCERTAIN and writer.has_ended_early(result.reason)
    # If the replicas have a later write under this writer id, the total here is wrong.
    return isinstance(result, PutResult) and bool(result.latest)


def _answer(waiters: Sequence[_Waiter], result: Result) -> None:
    """Give each of the increments that were written together its own result."""
    if not isinstance(result, PutResult):
        for waiter in waiters:
            waiter.requester.on_results((result._replace(id=waiter.write.id),))
        return
    _, context, acked, newer, latest, total, is_weak = result
    number = int(total) - sum([waiter.amount for waiter in waiters])
    for waiter in waiters:
        number += waiter.amount
        own = PutResult(
            waiter.write.id, context, acked, newer, latest, b"%d" % int(number), is_weak
        )
        waiter.requester.on_results((own,))
