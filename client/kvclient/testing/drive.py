"""Drives a load: its clients and workers, from the first operation to the last reads.

    prepare --> load, for its seconds --> (whoever drives heals the cluster) --> final reads

Laws: each worker has a session of its own, over one of a few connections; workers end by
themselves, within the time-out of their last operation; a worker that crashes ends the run with its
error; the final reads read every key of the history, as somebody who has seen nothing, and ask
again where they got no answer, as far as their time allows.
Tests: tests/unit/client/test_testing_drive.py, tests/cluster/test_kit.py.
Left out: faults (kvclient/testing/nemesis.py).
"""

from __future__ import annotations

import asyncio
import gc
import random
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack

from kvclient._api.async_client import AsyncClient
from kvclient.testing.history import Recorder
from kvclient.testing.workloads import WORKLOADS, Load, Pace, Tally, Worker, Workload

READERS = 64
"""Final reads at once."""
READ_ALL_S = 120.0
"""A cluster that is not well may take seconds to refuse each read."""
READER = 1_000_000
"""The number of the worker that reads at the end: no other has it."""
_FINAL_RATE = 5_000.0
_AGAIN_S = 0.2
"""A reader who got no answer waits for so long: some are refused at once, for all of READ_ALL_S."""
_FREEZE_S = 1.0


async def drive(seeds: str, load: Load, recorder: Recorder, tally: Tally) -> None:
    """Put a load on a cluster until its time is over."""
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(seeds, timeout=load.timeout_s))
            for _ in range(min(load.clients, load.workers))
        ]
        staff = list(_staff(load, clients, recorder, tally))
        stack.push_async_callback(_end, loop.create_task(_keep_out_of_the_way()))
        await _all(_prepare(workload, worker) for workload, worker in staff)
        end_s = loop.time() + load.seconds
        await _all(_work(workload, worker, end_s) for workload, worker in staff)


async def _keep_out_of_the_way() -> None:
    """Keep the collector of garbage off the history, which only grows.

    Each time that it went through a million operations all clients of this process stood still for
    half a second, and on busy processors for more than one, which then was the cluster's fault.
    """
    is_ours = not gc.get_freeze_count()
    try:
        while True:
            gc.freeze()
            await asyncio.sleep(_FREEZE_S)
    finally:
        if is_ours:  # else whoever froze something wants it to stay so
            gc.unfreeze()


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _staff(
    load: Load, clients: list[AsyncClient], recorder: Recorder, tally: Tally
) -> Iterator[tuple[Workload, Worker]]:
    """Yield each worker with what it does; each is a user of its own."""
    pace = Pace(load.rate)
    chosen = [WORKLOADS[name] for name in load.workloads]
    for number in range(load.workers):
        place, kind = divmod(number, len(chosen))
        worker = Worker(
            number,
            clients[number % len(clients)].start_session(),
            recorder,
            chance=random.Random(f"{load.seed} {number}"),
            pace=pace,
            tally=tally,
            keyspace=load.keyspace_of(chosen[kind]),
            place=place,
            peers=len(range(kind, load.workers, len(chosen))),
        )
        yield chosen[kind], worker


async def _prepare(workload: Workload, worker: Worker) -> None:
    if workload.prepare is not None:
        await workload.prepare(worker)


async def _work(workload: Workload, worker: Worker, end_s: float) -> None:
    loop = asyncio.get_running_loop()
    while loop.time() < end_s:
        await workload.step(worker)


async def read_all(
    seeds: str, load: Load, recorder: Recorder, tally: Tally, *, limit_s: float = READ_ALL_S
) -> None:
    """Read every key of the history until it was answered, or the limit is reached."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + limit_s
    waiting = deque(dict.fromkeys((op.keyspace, op.key) for op in recorder.history.ops))
    async with AsyncClient(seeds, timeout=load.timeout_s, session=False) as client:
        pace = Pace(_FINAL_RATE)

        async def reader() -> None:
            while waiting and loop.time() < end_s:
                keyspace, key = waiting.popleft()
                worker = Worker(
                    READER,
                    client,
                    recorder,
                    chance=random.Random(0),
                    pace=pace,
                    tally=tally,
                    keyspace=keyspace,
                )
                read, _ = await worker.get(key)
                if read.end != "ok":
                    waiting.append((keyspace, key))
                    await asyncio.sleep(_AGAIN_S)

        await _all(reader() for _ in range(READERS))


async def _all(jobs: Iterable[object]) -> None:
    async with asyncio.TaskGroup() as tasks:
        for job in jobs:
            tasks.create_task(job)  # type: ignore[arg-type]
