"""A list that serves as a job queue loses and doubles no job while nodes are killed and frozen."""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from kvclient import Uncertain
from kvclient.testing import Cluster
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until
from tests.support.tiers import long_except
from tests.support.workloads.single_faults import kill_and_freeze, working

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]

POP_IN_DOUBT_S = 30


@pytest.mark.parametrize("jobs", long_except([200, 20_000], 200))
def test_four_producers_and_four_consumers_pass_each_acknowledged_job_once(jobs):
    numbers, acknowledged, uncertain, consumed = itertools.count(), [], [], []

    def produce(queue):
        job = next(numbers)
        try:
            queue.append(job)
        except Uncertain:
            uncertain.append(job)
        else:
            acknowledged.append(job)

    def consume(queue):
        with suppress(IndexError):
            consumed.append(queue.popleft(wait=0.2))

    def progress():
        raise_errors()
        return min(len(acknowledged), len(consumed))

    with Cluster(3) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(cluster.client(timeout=60)) for _ in range(8)]
        queues = [db.as_json().list("jobs") for db in clients]
        with working([partial(consume, queue) for queue in queues[:4]]) as raise_errors:
            with working([partial(produce, queue) for queue in queues[4:]]):
                faults = kill_and_freeze(cluster, cluster.replicas_of("jobs"), progress, jobs)
            until(lambda: raise_errors() or not queues[0], within_s=600, what="an empty queue")
        # No job may be missing now, and none may return once unconfirmed pops are in doubt.
        missing = set(acknowledged) - set(consumed)
        clients[0].wait_converged()
        cluster.advance(POP_IN_DOUBT_S + 1)
        with suppress(IndexError):
            while True:
                consumed.append(queues[0].popleft(wait=2))

    report_measurements(
        "jobs through a list",
        acknowledged=len(acknowledged),
        uncertain=len(uncertain),
        faults=faults,
        delivered_late=len(missing),
    )
    assert set(acknowledged) - set(consumed) == set()
    assert [job for job, times in Counter(consumed).items() if times > 1] == []
    assert set(consumed) <= {*acknowledged, *uncertain}
