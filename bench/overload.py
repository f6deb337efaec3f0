"""Measures three nodes that get more calls than they can serve.

- `throttled`: puts on nodes that may run for only a part of every 100 ms, as under a CPU quota. A
  quiet client holds locks meanwhile, and counts those that it loses.
- `busy-key`: increments of one sorted set, which the nodes run one at a time.
"""

from __future__ import annotations

import asyncio
import os
import signal
import statistics
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from multiprocessing import get_context
from multiprocessing.synchronize import Event
from pathlib import Path

import uvloop

import kvclient
from bench import cluster
from bench.target import Wanted

_PERIOD_S = 0.1
_LOCKS, _LOCK_TTL_S = 6, 5
_VALUE = b"v" * 100


def _throttle(pids: Sequence[int], run_s: float, begun: Event, over: Event) -> None:
    begun.set()
    while not over.wait(run_s):
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            time.sleep(_PERIOD_S - run_s)
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)


@contextmanager
def throttled(pids: Sequence[int], run_ms: float) -> Iterator[None]:
    """Stop and continue processes from a process of its own, whose timing no load disturbs."""
    context = get_context("spawn")
    begun, over = context.Event(), context.Event()
    process = context.Process(target=_throttle, args=(pids, run_ms / 1_000, begun, over))
    process.start()
    try:
        begun.wait()
        yield
    finally:
        over.set()
        process.join()


async def _write(db: kvclient.AsyncClient, until: float, counts: Counter[str]) -> None:
    while time.monotonic() < until:
        try:
            await db.put(os.urandom(8), _VALUE)
            counts["acknowledged"] += 1
        except kvclient.KVError as error:
            counts[str(error.outcome)] += 1
            await asyncio.sleep(max(_PERIOD_S, getattr(error, "retry_after", 0)))


async def _hold(db: kvclient.AsyncClient, taken: asyncio.Barrier, over: asyncio.Event) -> bool:
    with suppress(kvclient.LockLost):
        async with db.lock(os.urandom(8), ttl=_LOCK_TTL_S):
            await taken.wait()
            await over.wait()
        return True
    return False


async def _burst(
    where: str, pids: Sequence[int], run_ms: float, writers: int, clients: int, seconds: float
) -> dict[str, int]:
    counts, taken, over = Counter[str](), asyncio.Barrier(_LOCKS + 1), asyncio.Event()
    async with AsyncExitStack() as stack:
        quiet, *busy = [
            await stack.enter_async_context(kvclient.AsyncClient(where)) for _ in range(1 + clients)
        ]
        holding = asyncio.gather(*(_hold(quiet, taken, over) for _ in range(_LOCKS)))
        await taken.wait()
        with throttled(pids, run_ms):
            until = time.monotonic() + seconds
            writing = asyncio.gather(
                *(_write(busy[number % clients], until, counts) for number in range(writers))
            )
            await asyncio.sleep(seconds)
            rate = counts["acknowledged"] / seconds
        await writing
        over.set()
        return {
            "writers": writers, "puts/s": round(rate), "not applied": counts["not applied"],
            "uncertain": counts["uncertain"], "locks lost": (await holding).count(False),
        }  # fmt: skip


async def _increment(
    db: kvclient.AsyncClient, key: bytes, member: str, counts: Counter[str]
) -> None:
    while True:
        try:
            await db.sorted_set(key).incr(member, 1)
            counts["acknowledged"] += 1
        except kvclient.KVError as error:
            counts[type(error).__name__] += 1
            await asyncio.sleep(_PERIOD_S)


async def _crowd(
    where: str, callers: int, clients: int, seconds: float
) -> tuple[Counter[str], float]:
    """Return the outcomes of some callers, and how long a write takes once they have left."""
    key, counts = os.urandom(8), Counter[str]()
    async with AsyncExitStack() as stack:
        quiet, *busy = [
            await stack.enter_async_context(kvclient.AsyncClient(where)) for _ in range(1 + clients)
        ]
        calls = (_increment(busy[at % clients], key, str(at % 50), counts) for at in range(callers))
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*calls), seconds)
        left_at = time.monotonic()
        await quiet.sorted_set(key).incr("last", 1, timeout=300)
        return counts, time.monotonic() - left_at


def busy_key(
    callers: Sequence[int], *, clients: int, seconds: float, rounds: int, parent: Path | None
) -> list[dict[str, float]]:
    """Return a row for each number of concurrent callers, who share `clients` clients."""
    with cluster.started(Wanted(nodes=3, parent=parent)) as target:
        runs = [
            [uvloop.run(_crowd(target.where, count, clients, seconds)) for count in callers]
            for _ in range(rounds)
        ]
    rows: list[dict[str, float]] = []
    for count, own in zip(callers, zip(*runs, strict=True), strict=True):
        total = sum((counts for counts, _ in own), Counter[str]())
        del total["acknowledged"]
        rate = statistics.median(counts["acknowledged"] for counts, _ in own) / seconds
        rows.append({
            "callers": count, "increments/s": round(rate), "Overloaded": total.pop("Overloaded", 0),
            "Uncertain": total.pop("Uncertain", 0), "other errors": total.total(),
            "usable after s": round(max(usable_s for _, usable_s in own), 2),
        })  # fmt: skip
    return rows


def measure(
    run_ms: float, writers: Sequence[int], *, clients: int, seconds: float, parent: Path | None
) -> list[dict[str, int]]:
    """Return a row for each number of concurrent writers, who share `clients` clients."""
    with cluster.started(Wanted(nodes=3, parent=parent)) as target:
        pids = [*target.pids.values()]
        return [
            uvloop.run(_burst(target.where, pids, run_ms, count, clients, seconds))
            for count in writers
        ]
