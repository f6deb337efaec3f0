"""Schedules the operations of a run and measures their latency.

In a closed loop, each caller sends its next request as soon as it has a response, so a slow
response also delays the next request.

At a fixed rate, each operation has a scheduled start that does not depend on earlier operations.
Latency counts from that time even if all callers were busy, so a stall is charged to every
operation that was due during it. This avoids coordinated omission, as Gil Tene's wrk2 does. If a
timer fires early, by a millisecond or so, latency counts from the actual start.

Invariants:
- An operation that fails, or reads a wrong value, is counted by reason and has no latency.
- A run ends when its last operation has finished.
- At a fixed rate, every scheduled operation is either sent or counted as "not sent".
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable

from kvnode.bench.results import RunResults
from kvnode.bench.store import StoreDriver
from kvnode.bench.workload import Job, Step, Work

NOT_SENT = "not sent"
LATE_MAX_S = 10.0
"""If the store cannot keep up with the requested rate, a run continues for at most this many
seconds past its planned end.
"""
_NS = 1_000_000_000


class Run:
    """One load generator process's share of a benchmark run."""

    def __init__(
        self,
        store: StoreDriver,
        job: Job,
        *,
        clock: Callable[[], int],
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
    ) -> None:
        """Prepare a run. `clock` returns nanoseconds, and `sleep` takes seconds."""
        self.tally = RunResults()
        self._store, self._job = store, job
        self._clock, self._sleep = clock, sleep
        self._work = Work(job)
        self._steps = self._work.steps()
        self._asleep: dict[asyncio.Task[None], None] = {}
        self._began_ns = 0
        self._end_ns = 0.0
        self._instants = itertools.count()
        self._is_stopped = False

    async def run(self) -> float:
        """Send requests until the time is up or all keys are loaded, then wait for the responses.

        Returns:
            The elapsed seconds. The results are in `tally`.
        """
        job = self._job
        self._began_ns = self._clock()
        lasting_ns = math.inf if job.is_load else job.seconds * _NS
        self._end_ns = self._began_ns + lasting_ns
        call = self._call_closed if job.rate is None else self._call_at_rate
        async with asyncio.TaskGroup() as callers:
            for _ in range(job.in_flight):
                callers.create_task(call())
        self._count_unsent()
        return (self._clock() - self._began_ns) / _NS

    def stop(self) -> None:
        """Start no more operations. `run` returns once those in flight have finished."""
        self._is_stopped = True
        self._end_ns = 0
        for caller in self._asleep:
            caller.cancel()

    async def _call_closed(self) -> None:
        """Send requests back to back (closed loop). A single clock reading ends one operation and
        starts the next.
        """
        began_ns = self._clock()
        while began_ns < self._end_ns:
            step = next(self._steps, None)
            if step is None:
                return
            fault = await self._fault_of(step)
            ended_ns = self._clock()
            self.tally.record(step.kind, ended_ns - self._began_ns, ended_ns - began_ns, fault)
            began_ns = ended_ns

    async def _call_at_rate(self) -> None:
        """Run one fixed-rate caller, which claims the next start time, waits for it, and sends."""
        while (intended_ns := self._next_instant()) is not None:
            now_ns = self._clock()
            if now_ns < intended_ns:
                await self._nap((intended_ns - now_ns) / _NS)
                now_ns = self._clock()
            step = next(self._steps, None)
            if step is None:
                return
            self.tally.late.record(max(0, now_ns - intended_ns))
            fault = await self._fault_of(step)
            ended_ns = self._clock()
            since_ns = ended_ns - self._began_ns
            self.tally.record(step.kind, since_ns, ended_ns - min(intended_ns, now_ns), fault)

    def _next_instant(self) -> int | None:
        """Return the scheduled start of the next operation, or None if the run is over."""
        if self._clock() > self._end_ns + LATE_MAX_S * _NS:
            return None
        intended_ns = self._instant(next(self._instants))
        return intended_ns if intended_ns < self._end_ns else None

    def _instant(self, number: int) -> int:
        """Return the scheduled start of an operation. The schedules of the processes interleave."""
        job = self._job
        assert job.rate is not None
        turn = number + job.process / job.processes
        return self._began_ns + int(turn / job.rate * _NS)

    def _count_unsent(self) -> None:
        if self._job.rate is None or self._is_stopped or self._job.is_load:
            return
        while self._instant(next(self._instants)) < self._end_ns:
            self.tally.faults[NOT_SENT] += 1

    async def _nap(self, seconds: float) -> None:
        me = asyncio.current_task()
        assert me is not None
        self._asleep[me] = None
        try:
            await self._sleep(seconds)
        finally:
            del self._asleep[me]

    async def _fault_of(self, step: Step) -> str | None:
        """Execute one operation. Return the reason for its failure, or None if it succeeded."""
        store, kind = self._store, step.kind
        try:
            if kind == "read":
                return self._wrong(await store.get(step.key))
            if kind == "update":
                await store.put(step.key, step.value)
                return None
            if kind == "insert":
                if step.collection:
                    await store.insert(step.collection, step.key, step.value)
                else:
                    await store.put(step.key, step.value)
                if not self._job.is_load:
                    self._work.acknowledged(step)
                return None
            if kind == "modify":
                return None if await store.modify(step.key, step.value) else "absent"
            if kind == "update-many":
                await store.put_many(list(zip(step.more, step.values, strict=True)))
                return None
            if kind == "scan":
                found = await store.scan(step.collection, step.more)
                if len(found) < len(step.more):
                    return "absent"
            else:
                found = await store.get_many(step.more)
        except store.failures as error:
            return type(error).__name__
        return next(filter(None, map(self._wrong, found)), None)

    def _wrong(self, value: bytes | None) -> str | None:
        if value is None:
            return "absent"
        return None if len(value) == self._job.value_bytes else "wrong value"
