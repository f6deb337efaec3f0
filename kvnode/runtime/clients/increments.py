"""Makes the node a counter writer, on behalf of callers that only name an amount to add.

A counter stores a running total for each writer (kvproto.counter_writers). The Python client is a
writer itself. For all other callers the node keeps the total. It has one write in flight for each
counter, and combines the increments that arrive in the meantime into the next write.

Invariants:
- An increment is counted exactly once, or its caller learns that it may have been counted.
- An increment that is cancelled before it is sent adds nothing.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import NamedTuple

from kvnode.core.messages import ClientWrite, Failure, Outcome, PutResult, Result
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.writes.increment import Increment
from kvnode.runtime.clients.requests import Caller
from kvproto.counter_writers import CounterWriter, CounterWriters, PendingIncrement
from kvproto.traces import Trace

_COUNTERS = 65_536
"""The most counters whose total a node remembers. For any other, it starts as a new writer."""

Submit = Callable[[Sequence[ClientWrite], Hashable, Sequence[Trace]], asyncio.Future[list[Result]]]
"""Passes writes to the core, for a fair-queuing share and as a part of these traces."""


class _Waiter(NamedTuple):
    """One caller's increment."""

    write: ClientWrite
    caller: Caller
    result: asyncio.Future[Result]


class IncrementCombiner:
    """Combines the increments of one node's callers.

    Args:
        submit: Passes a combined write to the core.
        clock: Issues the timestamps of the combined writes.
        wall_ms: The wall clock.
        fail: Stops the node because of a bug.
    """

    def __init__(
        self,
        submit: Submit,
        clock: HybridClock,
        wall_ms: Callable[[], int],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._submit = submit
        self._clock = clock
        self._wall_ms = wall_ms
        self._fail = fail
        self._writers: CounterWriters[_Waiter] = CounterWriters(most=_COUNTERS)

    def add(self, write: ClientWrite, caller: Caller) -> asyncio.Future[Result]:
        """Queue a validated increment, whose value is the amount to add.

        Returns:
            The future result of the write that includes the increment. It may be cancelled.
        """
        waiter = _Waiter(write, caller, asyncio.get_running_loop().create_future())
        writer = self._writers.of(write.key)
        writer.waiting.append((int(write.operation.value), waiter))
        self._send_next(writer)
        return waiter.result

    def _send_next(self, writer: CounterWriter[_Waiter]) -> None:
        writer.waiting = [(by, waiter) for by, waiter in writer.waiting if not waiter.result.done()]
        if (combined := writer.next_write(self._wall_ms(), os.urandom)) is not None:
            self._send(writer, combined)

    def _send(self, writer: CounterWriter[_Waiter], combined: PendingIncrement[_Waiter]) -> None:
        waiters = combined.riders
        last = max(waiters, key=lambda waiter: waiter.write.deadline_us)
        expires_ms = max(waiter.write.operation.expires_ms for waiter in waiters)
        write = last.write._replace(
            write_id=combined.write_id,
            timestamp=self._clock.tick(self._wall_ms()),
            operation=Increment(combined.value, expires_ms),
        )
        traces = [waiter.caller.trace for waiter in waiters if waiter.caller.trace is not None]
        results = self._submit([write], last.caller.share, traces)
        results.add_done_callback(partial(self._on_done, writer))

    def _on_done(self, writer: CounterWriter[_Waiter], done: asyncio.Future[list[Result]]) -> None:
        try:
            self._on_result(writer, done.result()[0])
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._fail(exc)

    def _on_result(self, writer: CounterWriter[_Waiter], result: Result) -> None:
        if isinstance(result, PutResult) and result.latest:
            # The replicas have a later write under this writer id, so the total here is wrong.
            self._send(writer, writer.reissue(self._wall_ms(), os.urandom))
            return
        may_count = not isinstance(result, Failure) or result.outcome is Outcome.UNCERTAIN
        for waiter in writer.end(may_count=may_count):
            if not waiter.result.done():
                waiter.result.set_result(result)
        self._send_next(writer)
