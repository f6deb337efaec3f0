"""Tests of closed-loop and fixed-rate scheduling, with an in-memory store on a simulated clock."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvclient
from kvnode.bench.histogram import Histogram
from kvnode.bench.loops import LATE_MAX_S, NOT_SENT, Run
from tests.unit.bench.builders import a_job
from tests.unit.bench.memory import ANSWER_NS, Slow


def run_over(store: Slow, **changes: Any) -> Run:
    return Run(store, a_job(**changes), clock=store.clock, sleep=store.sleep)


def loaded(store: Slow, **job: Any) -> Slow:
    asyncio.run(run_over(store, is_load=True, **job).run())
    store.now_ns = 0
    return store


def test_closed_loop_keeps_the_requested_number_of_operations_in_flight() -> None:
    store = Slow()
    run = run_over(store, workload="put", in_flight=4, seconds=1.0)
    assert asyncio.run(run.run()) == 1.0
    assert store.most_waiting == 4
    assert run.tally.latency["update"] == Histogram([ANSWER_NS] * (4 * 20))
    assert not run.tally.faults


def test_run_waits_for_the_last_response() -> None:
    store = Slow()
    run = run_over(store, workload="put", in_flight=1, seconds=0.07)
    assert asyncio.run(run.run()) == 0.1
    assert run.tally.operations == 2


def test_load_phase_writes_every_key_once_without_a_time_limit() -> None:
    store = Slow()
    run = run_over(store, is_load=True, in_flight=4, seconds=0.0)
    asyncio.run(run.run())
    assert len(store.values) == store.asked == run.tally.latency["insert"].total == 50


def test_failures_are_counted_by_reason_and_not_timed() -> None:
    store = Slow()
    store.fault = kvclient.Unavailable("nobody there")
    run = run_over(store, workload="put", in_flight=2, seconds=0.1)
    asyncio.run(run.run())
    assert run.tally.faults == {"Unavailable": 4}
    assert not run.tally.operations


def test_unexpected_exception_aborts_the_run() -> None:
    store = Slow()
    store.fault = ZeroDivisionError()
    with pytest.raises(ExceptionGroup):
        asyncio.run(run_over(store, workload="put").run())


@pytest.mark.parametrize("workload", ["get", "f", "e"])
def test_reading_a_missing_key_counts_as_a_failure(workload: str) -> None:
    run = run_over(Slow(), workload=workload, in_flight=1, seconds=0.1)
    asyncio.run(run.run())
    assert set(run.tally.faults) == {"absent"}


@pytest.mark.parametrize("workload", ["get", "get-many"])
def test_reading_a_wrong_value_counts_as_a_failure(workload: str) -> None:
    store = loaded(Slow())
    store.values = dict.fromkeys(store.values, b"short")
    run = run_over(store, workload=workload, in_flight=1, seconds=0.1)
    asyncio.run(run.run())
    assert set(run.tally.faults) == {"wrong value"}


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["a", "b", "c", "d", "e", "f", "put", "get"])
def test_every_workload_reads_only_keys_that_exist(workload: str) -> None:
    store = loaded(Slow(), workload=workload)
    run = run_over(store, workload=workload, in_flight=8, seconds=10.0)
    asyncio.run(run.run())
    assert not run.tally.faults
    assert run.tally.operations > 500


# ---- Fixed-rate runs ----


def test_fixed_rate_operations_start_on_schedule() -> None:
    store = Slow()
    run = run_over(store, workload="put", in_flight=100, rate=100.0, seconds=1.0)
    assert asyncio.run(run.run()) == pytest.approx(0.99 + ANSWER_NS / 1e9)
    assert run.tally.latency["update"] == Histogram([ANSWER_NS] * 100)
    assert run.tally.late == Histogram([0] * 100)
    assert store.most_waiting == 6  # Five are waiting, and a sixth finishes at the same instant.


def test_latency_counts_from_the_actual_start_if_the_timer_fires_early() -> None:
    store = Slow()

    async def sleep_short(seconds: float) -> None:
        await store.sleep(seconds - 0.001)

    job = a_job(workload="put", in_flight=100, rate=100.0, seconds=1.0)
    run = Run(store, job, clock=store.clock, sleep=sleep_short)
    asyncio.run(run.run())
    assert run.tally.latency["update"] == Histogram([ANSWER_NS] * 100)


def test_stall_is_charged_to_every_operation_that_was_due_during_it() -> None:
    store = Slow()
    store.frozen_ns = 500_000_000
    run = run_over(store, workload="put", in_flight=100, rate=100.0, seconds=1.0)
    asyncio.run(run.run())
    stalled = [ANSWER_NS + 500_000_000 - number * 10_000_000 for number in range(50)]
    assert run.tally.latency["update"] == Histogram([*stalled, *[ANSWER_NS] * 50])


def test_latency_counts_from_the_scheduled_start_even_if_all_callers_are_busy() -> None:
    store = Slow()
    run = run_over(store, workload="put", in_flight=1, rate=40.0, seconds=0.2)
    asyncio.run(run.run())
    # An operation is due every 25 ms, but the only caller needs 50 ms for each.
    took = [ANSWER_NS + number * 25_000_000 for number in range(8)]
    assert run.tally.latency["update"] == Histogram(took)
    assert run.tally.late == Histogram(number * 25_000_000 for number in range(8))


def test_operations_that_an_overloaded_run_never_starts_count_as_not_sent() -> None:
    store = Slow()
    run = run_over(store, workload="put", in_flight=1, rate=1000.0, seconds=1.0)
    assert asyncio.run(run.run()) == pytest.approx(1.0 + LATE_MAX_S, abs=0.2)
    assert run.tally.operations + run.tally.faults[NOT_SENT] == 1000
    assert run.tally.operations == pytest.approx(11.0 * 20, abs=3)


def test_schedules_of_several_processes_interleave() -> None:
    parts = [
        a_job(workload="put", in_flight=8, rate=100.0, seconds=0.1).part(number, 2)
        for number in (0, 1)
    ]
    instants = []
    for part in parts:
        run = Run(Slow(), part, clock=lambda: 0)
        instants += [run._instant(number) for number in range(5)]
    assert sorted(instants) == [number * 10_000_000 for number in range(10)]
    assert [part.in_flight for part in parts] == [4, 4]


@pytest.mark.parametrize("rate", [None, 10.0])
def test_stopped_run_keeps_its_results_and_starts_no_more_operations(
    rate: float | None,
) -> None:
    store = Slow()
    run = run_over(store, workload="put", in_flight=4, rate=rate, seconds=1000.0)

    async def stopped() -> float:
        running = asyncio.create_task(run.run())
        await store.sleep(0.325)
        run.stop()
        return await running

    assert asyncio.run(stopped()) < 0.5
    assert 0 < run.tally.operations < 40
    assert not run.tally.faults
