"""Unary increments: here the node is the writer, for callers that know of none
(kvproto.counter_writers).

Calls that come for one counter while an increment of it is under way leave together, as the next.

Laws: an increment counts once, or its caller is told that it may have; a call that is given up
before it has left adds nothing. Tests: tests/unit/runtime/clients/test_increments.py.
Source: docs/other-languages.md. Left out: the calls themselves (kvnode.runtime.clients.unary).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvnode.core.messages import ClientWrite, Failure, Outcome, PutResult, Result
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.writes.increment import Increment
from kvproto.counter_writers import CounterWriter, CounterWriters, PendingIncrement
from kvproto.traces import Trace

_COUNTERS = 65_536
"""Of which a node remembers what it has added; to others it is a new writer."""


class Caller(NamedTuple):
    """One call that waits."""

    put: ClientWrite
    """An increment by what it adds, checked."""
    share: object
    """Whose turn it takes."""
    trace: Trace | None
    result: asyncio.Future[Result]


Begin = Callable[[ClientWrite, object, Sequence[Trace]], asyncio.Future[Result]]
"""Hands a write to the core, in the turn of a share and as a part of these traces."""


class Increments:
    """The increments of one node's callers."""

    def __init__(
        self,
        begin: Begin,
        clock: HybridClock,
        wall_ms: Callable[[], int],
        fail: Callable[[BaseException], None],
    ) -> None:
        """`fail`: end the node, which has a bug."""
        self._begin = begin
        self._clock = clock
        self._wall_ms = wall_ms
        self._fail = fail
        self._tallies: CounterWriters[Caller] = CounterWriters(most=_COUNTERS)

    async def add(
        self, put: ClientWrite, by: int, share: object, trace: Trace | None = None
    ) -> Result:
        """Add to a counter: return the result of the write with which it left."""
        caller = Caller(put, share, trace, asyncio.get_running_loop().create_future())
        tally = self._tallies.of(put.key)
        tally.waiting.append((by, caller))
        self._leave(tally)
        return await caller.result

    def _leave(self, tally: CounterWriter[Caller]) -> None:
        tally.waiting = [each for each in tally.waiting if not each[1].result.done()]
        if (leaving := tally.leave(self._wall_ms(), os.urandom)) is not None:
            self._send(tally, leaving)

    def _send(self, tally: CounterWriter[Caller], leaving: PendingIncrement[Caller]) -> None:
        last = max(leaving.riders, key=lambda caller: caller.put.deadline_us)
        expires_ms = max(caller.put.operation.expires_ms for caller in leaving.riders)
        put = last.put._replace(
            operation=Increment(leaving.value, expires_ms),
            write_id=leaving.write_id,
            timestamp=self._clock.tick(self._wall_ms()),
        )
        traces = [caller.trace for caller in leaving.riders if caller.trace is not None]
        self._begin(put, last.share, traces).add_done_callback(partial(self._on_done, tally))

    def _on_done(self, tally: CounterWriter[Caller], done: asyncio.Future[Result]) -> None:
        try:
            self._on_over(tally, done.result())
        except Exception as exc:  # noqa: BLE001 (handed on: it ends the node)
            self._fail(exc)

    def _on_over(self, tally: CounterWriter[Caller], result: Result) -> None:
        if isinstance(result, PutResult) and result.latest:
            self._send(tally, tally.leave_anew(self._wall_ms(), os.urandom))
            return
        may_count = not isinstance(result, Failure) or result.outcome is Outcome.UNCERTAIN
        for caller in tally.end(may_count=may_count):
            if not caller.result.done():
                caller.result.set_result(result)
        self._leave(tally)
