"""Runs a workload's clients and workers, from the first operation to the final reads.

    prepare --> run the load --> (the caller heals the cluster) --> final reads

Invariants:
- Each worker has its own session, on one of a few shared clients.
- The workers of each workload are spread over the cluster's regions.
- Workers stop by themselves, within the timeout of their last operation.
- If a worker crashes, the run ends with its exception.
- The final reads cover every key in the history, use no session, and are retried while time
  remains.
"""

from __future__ import annotations

import asyncio
import gc
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack

from kvclient._api.async_client import AsyncClient
from kvclient._routing.regions import ANY_REGION
from kvclient.testing.checks import final_reads
from kvclient.testing.history import Recorder
from kvclient.testing.workloads import WORKLOADS, Load, Pace, Tally, Worker, Workload

READERS = 64
"""The number of concurrent readers that read back every key at the end of a run."""
READ_ALL_S = 120.0
"""The time limit, in seconds, for reading back every key at the end of a run. An unhealthy cluster
can take seconds to refuse each read.
"""
READER = 1_000_000
"""The worker number under which the history records the read-back of all keys at the end of a
run.
"""
_FINAL_RATE = 5_000.0
_AGAIN_S = 0.2
"""Seconds to pause after a failed read-back of a key, so that immediate errors cause no busy
loop.
"""
_FREEZE_S = 1.0


async def drive(
    seeds: str,
    load: Load,
    recorder: Recorder,
    tally: Tally,
    *,
    goes_on: Callable[[], bool] = lambda: False,
) -> None:
    """Run a load against a cluster for `load.seconds`. Failed operations are recorded, not raised.

    Args:
        seeds: The cluster's addresses.
        load: The workloads and their parameters.
        recorder: Records every operation.
        tally: Receives running totals.
        goes_on: Called once the time is over. The load continues while it returns True.

    Raises:
        KVError: A client could not connect.
    """
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:

        async def connect(region: str) -> AsyncClient:
            client = AsyncClient(seeds, timeout=load.timeout_s, region=region)
            return await stack.enter_async_context(client)

        first = await connect(ANY_REGION)
        others = [each.name for each in first.topology.regions if each.name != first.region]
        count = min(load.clients, load.workers)
        clients = [[first] + [await connect(first.region) for _ in range(count - 1)]]
        clients += [[await connect(region) for _ in range(count)] for region in others]
        workers = list(_workers(load, clients, recorder, tally))
        stack.push_async_callback(_end, loop.create_task(_freeze_garbage()))
        await _all(_prepare(workload, worker) for workload, worker in workers)
        end_s = loop.time() + load.seconds
        await _all(_work(workload, worker, end_s, goes_on) for workload, worker in workers)


async def _freeze_garbage() -> None:
    """Keep the garbage collector from scanning the history, which only grows.

    Scanning a million operations stalls all clients in this process for half a second or more,
    which would be reported as the cluster's latency.
    """
    is_ours = not gc.get_freeze_count()
    try:
        while True:
            gc.freeze()
            await asyncio.sleep(_FREEZE_S)
    finally:
        if is_ours:  # otherwise the application froze objects itself, and they must stay frozen
            gc.unfreeze()


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _workers(
    load: Load, by_region: list[list[AsyncClient]], recorder: Recorder, tally: Tally
) -> Iterator[tuple[Workload, Worker]]:
    """Yield each worker with its workload. Each worker has its own session."""
    pace = Pace(load.rate)
    chosen = [WORKLOADS[name] for name in load.workloads]
    for number in range(load.workers):
        place, kind = divmod(number, len(chosen))
        clients = by_region[place % len(by_region)]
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
            key_prefix=load.key_prefix,
        )
        yield chosen[kind], worker


async def _prepare(workload: Workload, worker: Worker) -> None:
    if workload.prepare is not None:
        await workload.prepare(worker)


async def _work(
    workload: Workload, worker: Worker, end_s: float, goes_on: Callable[[], bool]
) -> None:
    loop = asyncio.get_running_loop()
    while loop.time() < end_s or goes_on():
        await workload.step(worker)


async def read_all(
    seeds: str, load: Load, recorder: Recorder, tally: Tally, *, limit_s: float = READ_ALL_S
) -> None:
    """Read every key in the history, retrying failed reads until the time limit.

    Args:
        seeds: The cluster's addresses.
        load: Supplies the timeout of each read, and the prefix of the keys.
        recorder: Supplies the keys, and records the reads.
        tally: Receives running totals.
        limit_s: The time limit for all reads.

    Raises:
        KVError: The client could not connect.
    """
    loop = asyncio.get_running_loop()
    end_s = loop.time() + limit_s
    reads = final_reads(recorder.history)
    waiting = deque(reads)
    async with AsyncClient(
        seeds, timeout=load.timeout_s, session=False, region=ANY_REGION
    ) as client:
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
                    key_prefix=load.key_prefix,
                )
                if reads[keyspace, key] == "get_latest":
                    read = await worker.get_latest(key)
                elif reads[keyspace, key] == "get_cart":
                    read = await worker.get_cart(key)
                else:
                    read, _ = await worker.get(key)
                if read.end != "ok":
                    waiting.append((keyspace, key))
                    await asyncio.sleep(_AGAIN_S)

        await _all(reader() for _ in range(READERS))


async def _all(jobs: Iterable[object]) -> None:
    async with asyncio.TaskGroup() as tasks:
        for job in jobs:
            tasks.create_task(job)  # type: ignore[arg-type]
