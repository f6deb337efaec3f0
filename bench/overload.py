"""Measures puts on three nodes that may run for only a part of every 100 ms, as under a CPU quota.

A quiet client holds locks meanwhile, and counts those that it loses.
"""

from __future__ import annotations

import asyncio
import os
import signal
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
