"""Load generators that can overload a cluster, and that count the outcomes.

Invariants:
- Every operation that was offered is counted once, under the name of its outcome.
- A get of a key that was written earlier must find it, or it counts as lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import grpc

import kvclient
from kvproto import kv_pb2
from tests.support.clients import wire

KEYS = 500
_STEP_S = 0.01
_FRAME = 400
_TIMEOUT_S = 5.0


class Tally:
    """The outcomes and latencies of operations."""

    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter()
        """Counts by the error's name, with `ok` for successes."""
        self.took_s: dict[str, list[float]] = {}
        self.unhelpful = 0
        """The number of overload errors without a retry-after time."""

    @property
    def total(self) -> int:
        """The number of operations that have finished."""
        return self.outcomes.total()

    @property
    def good(self) -> int:
        """The number of operations that succeeded."""
        return self.outcomes["ok"]

    def percentile(self, outcome: str, part: float) -> float:
        """Return a latency percentile in seconds for one outcome, or 0 if it never occurred."""
        took = sorted(self.took_s.get(outcome, ()))
        return took[min(len(took) - 1, int(part * len(took)))] if took else 0.0


class Pressure:
    """A client workload of half puts and half gets, on a few hundred keys."""

    def __init__(self, client: kvclient.AsyncClient) -> None:
        self._client = client
        self._number = 0

    async def prepare(self) -> None:
        """Write every key once, in batches small enough for nodes with the lowest limits."""
        for first in range(0, KEYS, 20):
            keys = map(_key, range(first, first + 20))
            await self._client.put_many(dict.fromkeys(keys, b"v" * 100))

    async def closed(self, callers: int, seconds: float) -> Tally:
        """Run a closed loop: each caller sends its next request when the previous one finishes."""
        tally = Tally()
        end = time.monotonic() + seconds

        async def call() -> None:
            while time.monotonic() < end:
                await self._one(tally)

        await asyncio.gather(*(call() for _ in range(callers)))
        return tally

    async def open(self, per_s: float, seconds: float) -> Tally:
        """Run an open loop of `per_s` requests a second. Use it for loads within capacity."""
        tally = Tally()
        began = time.monotonic()
        running: set[asyncio.Task[None]] = set()
        offered = 0
        while (elapsed := time.monotonic() - began) < seconds:
            while offered < per_s * elapsed:
                task = asyncio.create_task(self._one(tally))
                running.add(task)
                task.add_done_callback(running.discard)
                offered += 1
            await asyncio.sleep(_STEP_S)
        await asyncio.gather(*running)
        return tally

    async def burst(self, count: int) -> Tally:
        """Send `count` requests at once."""
        tally = Tally()
        await asyncio.gather(*(self._one(tally) for _ in range(count)))
        return tally

    async def _one(self, tally: Tally) -> None:
        self._number += 1
        key, is_put = _key(self._number % KEYS), self._number % 2
        began = time.monotonic()
        outcome = "ok"
        try:
            if is_put:
                await self._client.put(key, b"v" * 100)
            elif await self._client.get(key) is None:
                outcome = "lost"
        except kvclient.Overloaded as error:
            outcome = "Overloaded"
            tally.unhelpful += error.retry_after <= 0
        except kvclient.KVError as error:
            outcome = type(error).__name__
        tally.outcomes[outcome] += 1
        tally.took_s.setdefault(outcome, []).append(time.monotonic() - began)


class Flood:
    """An open-loop load of raw pipeline frames to one node, without a client.

    It needs a tenth of a client's CPU time, so one process can overload the nodes.
    """

    def __init__(self, address: str) -> None:
        self.tally = Tally()
        self.offered = 0
        self._channel = grpc.aio.insecure_channel(
            address, options=[("grpc.use_local_subchannel_pool", 1)]
        )
        self._sent_at: dict[int, float] = {}
        self._is_over = False
        self._all_answered = asyncio.Event()

    async def run(self, per_s: float, seconds: float) -> None:
        """Offer the load, then wait for the last responses. Unanswered requests count as `lost`."""
        began = time.monotonic()
        while time.monotonic() - began < seconds:
            # A node closes its streams after a long pause, and their pending requests are lost.
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await self._run_once(per_s, began, seconds)
        self.tally.outcomes["lost"] += self.offered - self.tally.total
        await self._channel.close()

    async def _run_once(self, per_s: float, began: float, seconds: float) -> None:
        opened: Any = self._channel.stream_stream("/kvnode.v1.KV/Pipeline")
        call = opened()
        reader = asyncio.create_task(self._read(call))
        try:
            while (elapsed := time.monotonic() - began) < seconds:
                if self.offered < per_s * elapsed:
                    await call.write(self._frame())
                else:
                    await asyncio.sleep(_FRAME / per_s / 2)
            self._is_over = True
            if self.tally.total >= self.offered:
                self._all_answered.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2 * _TIMEOUT_S):
                    await self._all_answered.wait()
        finally:
            call.cancel()
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)

    def _frame(self) -> bytes:
        """Return a frame of half reads and half writes."""
        first, half = self.offered, _FRAME // 2
        self._sent_at[first // _FRAME] = time.monotonic()
        self.offered += _FRAME
        keys = [_key((first + place) % KEYS).encode() for place in range(half)]
        frame = wire.puts(dict.fromkeys(keys, b"v" * 100), timestamp=wire.hlc())
        frame.puts.ClearField("id")
        frame.puts.id.extend(range(first + half, first + _FRAME))
        frame.gets.id.extend(range(first, first + half))
        frame.gets.key.extend(keys)
        frame.gets.timeout_ms.extend([int(1_000 * _TIMEOUT_S)] * half)
        frame.sent_ms = int(1_000 * time.monotonic())
        return frame.SerializeToString()

    async def _read(self, call: Any) -> None:
        while (data := await call.read()) is not grpc.aio.EOF:
            answer, now = kv_pb2.PipelineResponse.FromString(data), time.monotonic()
            for op_id in (*answer.gets.id, *answer.puts.id):
                self._count("ok", op_id, now)
            for failure in answer.failures:
                self._count(kv_pb2.ErrorCode.Name(failure.code), failure.id, now)
                is_load = failure.code == kv_pb2.OVERLOADED
                self.tally.unhelpful += is_load and failure.retry_after_ms == 0
            if self._is_over and self.tally.total >= self.offered:
                self._all_answered.set()

    def _count(self, outcome: str, op_id: int, now: float) -> None:
        self.tally.outcomes[outcome] += 1
        self.tally.took_s.setdefault(outcome, []).append(now - self._sent_at[op_id // _FRAME])


def _key(number: int) -> str:
    return f"k{number}"


def pin(pids: Iterable[int], cpu: int) -> None:
    """Pin processes, with all their threads, to one CPU."""
    for pid in pids:
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(ProcessLookupError):  # The thread may have exited.
                os.sched_setaffinity(int(task.name), {cpu})


def resident_mib(pid: int) -> float:
    """Return the resident memory of a process in MiB."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


def worked_s(pids: Iterable[int]) -> float:
    """Return the total CPU time of these processes in seconds."""
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    ticks = sum(int(own) + int(systems) for *_, own, systems in (each[:13] for each in fields))
    return ticks / os.sysconf("SC_CLK_TCK")
