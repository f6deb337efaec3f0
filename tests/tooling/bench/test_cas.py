"""Tests of the compare-and-set benchmark, with a store in memory."""

import asyncio

import pytest

from bench import cas, page
from bench.peers.adapter import Versioned
from bench.target import BenchError
from kvnode.bench.histogram import Histogram
from tests.tooling.bench.results import MACHINE

pytestmark = pytest.mark.slow


class Memory:
    failures = (TimeoutError,)

    def __init__(self, *, checks=True, timeouts=0):
        self.checks, self.timeouts, self.reads = checks, timeouts, 0

    async def create(self, _key, value):
        self.state = Versioned(value, 1)

    async def read(self, _key):
        self.reads += 1
        return self.state

    async def swap(self, _key, expected, value):
        await asyncio.sleep(0)
        if self.checks and expected != self.state:
            return False, self.state
        self.state = Versioned(value, self.state.version + 1)
        if self.timeouts:
            self.timeouts -= 1
            raise TimeoutError
        return True, self.state


def one_update_each(store, method=cas.CAS, callers=3):
    run = cas.Run(store, b"key", method)
    asyncio.run(run.run(callers, seconds=0))
    return run


@pytest.mark.parametrize(("method", "reads"), [(cas.CAS, 0), (cas.READ_AND_CAS, 3)])
def test_retries_use_the_value_of_the_failed_condition_instead_of_a_read(method, reads):
    store = Memory()
    run = one_update_each(store, method)
    assert (run.latency_ns.total, run.attempts) == (3, 3 + 2 + 1)
    assert store.reads == reads + 2  # The run reads the counter at its start and at its end.


def test_updates_that_end_after_the_run_are_timed_but_not_counted_in_the_rate():
    run = one_update_each(Memory())
    assert (run.timely, run.latency_ns.total) == (0, 3)


def test_attempt_with_an_unknown_outcome_is_counted_as_an_error_and_repeated():
    run = one_update_each(Memory(timeouts=2), callers=1)
    assert (run.latency_ns.total, run.errors) == (1, {"TimeoutError": 2})


def test_update_that_keeps_failing_after_the_run_is_given_up(monkeypatch):
    monkeypatch.setattr(cas, "DRAIN_S", 0)
    run = one_update_each(Memory(timeouts=100), callers=1)
    assert (run.latency_ns.total, run.errors) == (0, {"TimeoutError": 1, cas.UNFINISHED: 1})


def test_store_that_loses_updates_fails_the_run():
    with pytest.raises(BenchError, match="the counter is 1 after 3 successful updates"):
        one_update_each(Memory(checks=False))


def test_page_shows_the_medians_over_the_rounds_and_all_errors():
    runs = [
        {
            "system": "etcd",
            "method": cas.CAS,
            "callers": 50,
            "updates_per_s": rate,
            "attempts": 8,
            "errors": {"TimeoutError": 1},
            "latency_ns": Histogram([1_000_000, 3_000_000]).to_json(),
            "others_cpus": 0.0,
        }
        for rate in (10, 20, 90)
    ]
    document = cas.document(machine=MACHINE, settings={}, notes={"etcd": ()}, runs=runs)
    text, _ = page.render([("cas.json", document)])
    assert "| 50 | CAS | etcd | 20 | 4.0 | 1.00 | 3.00 | 3.00 | 3 | 0.00 |" in text
