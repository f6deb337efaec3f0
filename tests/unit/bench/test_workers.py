"""Tests of the load generator's worker processes, with an in-memory store."""

from __future__ import annotations

import asyncio
import os
import threading
from typing import Any

import pytest

from kvnode.bench import worker, workers
from kvnode.bench.results import RunResults
from kvnode.bench.workers import Generator, WorkerDied
from tests.unit.bench.builders import a_job
from tests.unit.bench.memory import Memory

pytestmark = pytest.mark.slow

IN_MEMORY = "tests.unit.bench.memory:connect"


def generator(where: str = "here", processes: int = 1) -> Generator:
    return Generator(where=where, adapter=IN_MEMORY, processes=processes, loop="asyncio")


def test_worker_reports_its_results_and_the_clients_counters() -> None:
    reported: list[dict[str, Any]] = []
    store = Memory()
    store.asked = 3

    async def carried_out() -> None:
        job = a_job(is_load=True, seconds=0.0)
        await worker.run_job(store, job, asyncio.Queue(), reported.append)

    asyncio.run(carried_out())
    (last,) = reported
    done = last["done"]
    assert RunResults.from_json(done["tally"]).operations == 50
    assert done["client"] == {"asked": 50}
    assert done["cpu_s"] > 0


def test_end_of_input_stops_a_run_and_stays_in_the_queue() -> None:
    async def stopped() -> bool:
        commands: worker.Commands = asyncio.Queue()
        commands.put_nowait(None)
        await worker.run_job(Memory(), a_job("put", seconds=3600.0), commands, lambda _: None)
        return commands.get_nowait() is None

    assert asyncio.run(asyncio.wait_for(stopped(), timeout=30))


def test_load_is_divided_among_processes_and_their_results_are_merged() -> None:
    with workers.working(generator(processes=2)) as load:
        pids = load.pids
        figures = load.run(a_job(is_load=True, keys=301))
        assert load.run(a_job(in_flight=1, is_load=True)).tally.operations == 50
    assert len(set(pids)) == 2
    assert figures.tally.operations == 301
    assert figures.client == {"asked": 301}
    assert figures.is_whole
    assert not any(os.path.exists(f"/proc/{pid}") for pid in pids)  # noqa: PTH110


def test_stopped_workers_return_their_results_so_far() -> None:
    with workers.working(generator(processes=2)) as load:
        seconds: list[tuple[int, int]] = []
        stopping = threading.Timer(1.5, load.stop)
        stopping.start()
        figures = load.run(
            a_job("put", seconds=3600.0, rate=200.0), lambda *reported: seconds.append(reported)
        )
        assert not figures.is_whole
        assert load.run(a_job(is_load=True)).is_whole
    assert 0 < figures.tally.operations < 3600 * 200
    assert seconds
    assert seconds[0][0] > 0


def test_worker_that_cannot_connect_raises_worker_died() -> None:
    with pytest.raises(WorkerDied), workers.working(generator("nowhere")):
        raise AssertionError


def test_worker_that_exits_raises_worker_died() -> None:
    with pytest.raises(WorkerDied), workers.working(generator()) as load:
        threading.Timer(0.5, lambda: os.kill(load.pids[0], 9)).start()
        load.run(a_job("put", seconds=3600.0, rate=10.0))
