"""Tests of how the job benchmarks count and publish, with an application that misbehaves."""

from __future__ import annotations

import time
from collections import Counter
from contextlib import nullcontext
from importlib.metadata import version

import pytest

from bench import headlines
from bench.job_libraries import comparison
from bench.job_libraries.libraries import LIBRARIES
from bench.target import BenchError
from tests.support.workloads.job_queues import PAGE
from tests.tooling.bench.results import page_of

pytestmark = pytest.mark.slow


class FaultyApplication:
    """Of four jobs, it recovers one, doubles one and loses one. It hands over at most 1,000."""

    exits, working, errors = 0, nullcontext, Counter

    def __init__(self):
        self._ran = [0, 1]

    def call(self, function, jobs=0):
        if function == "expire":
            self._ran += [1, 2]
        if jobs > 1_000:
            raise BenchError("redis.exceptions.TimeoutError: Timeout reading from socket")
        return {"jobs": jobs, "seconds": 2.0}

    def wait(self, jobs, quiet_s):
        pass

    def runs(self):
        return {number: [time.time()] * count for number, count in Counter(self._ran).items()}


@pytest.fixture(autouse=True)
def faulty_application(monkeypatch):
    monkeypatch.setattr(comparison, "_started", lambda *_: nullcontext((FaultyApplication(), None)))


def test_recovered_lost_and_doubled_jobs_are_counted_and_a_loss_fails_the_run(tmp_path):
    words = ["job-libraries", "--libraries", "arq", "--settings", "kvnode", "--jobs", "4"]
    assert "| kvnode | 4 | 1 | 1 | 1 | 0 | 2.0 |" in page_of(words, tmp_path, status=1)


def test_the_largest_backlog_is_the_last_size_before_a_failure(tmp_path):
    text = page_of(["job-backlogs", "--libraries", "huey"], tmp_path)
    assert "| 1000 | 2.0 | 2000: TimeoutError |" in text


def test_the_recipes_get_each_librarys_cost_on_healthy_nodes():
    rows = "".join(
        f"| {name} | {library.version} | {setting} | {cost} |\n"
        for name, library in LIBRARIES.items()
        for setting, cost in (("kvnode", 12345.6), ("redis", 1))
    )
    head = "Data: `job-libraries.json.gz`.\n| library | version | setting | ms per job |\n|---|\n"
    text = headlines.updated_recipes(PAGE.read_text("utf-8"), head + rows)
    assert text.count("| 12345.6 |") == len(LIBRARIES)


@pytest.mark.parametrize("name", ["huey", "celery", "rq"])
def test_the_benchmark_pins_the_versions_that_the_tests_run(name):
    library = LIBRARIES[name]
    assert (library.version, library.redis_py) == (version(name), version("redis"))
