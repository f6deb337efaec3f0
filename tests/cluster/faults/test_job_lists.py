"""A key that serves as a job queue loses and doubles no job while nodes are killed and frozen."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvclient.testing import Cluster
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until
from tests.support.scale import scaled
from tests.support.tiers import long_except
from tests.support.workloads.single_faults import kill_and_freeze, working

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]

POP_IN_DOUBT_S = 30


@pytest.mark.long
@pytest.mark.parametrize("jobs", [200, 20_000])
def test_four_producers_and_four_consumers_pass_each_acknowledged_job_once(jobs):
    numbers, acknowledged, consumed = itertools.count(), [], []

    def produce(queue):
        queue.append(job := next(numbers))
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
        faults=faults,
        delivered_late=len(missing),
    )
    assert sorted(consumed) == sorted(acknowledged)


@pytest.mark.long
@pytest.mark.parametrize("backlog", [1_000, 100_000])
def test_python_and_redis_producers_keep_their_order_while_the_home_fails(backlog):
    pushed = {name: [] for name in ("old", "append", "extend", "rpush", "script")}

    def produce(name, count, push):
        jobs = [f"{name} {len(pushed[name]) + at}" for at in range(count)]
        push(jobs)
        pushed[name] += jobs

    with Cluster(3) as cluster, ExitStack() as stack:
        first, second = (stack.enter_context(cluster.client(timeout=60)) for _ in range(2))
        home, _, other = cluster.replicas_of("jobs")
        host, port = next(x.address for x in first.topology.members if x.id == other).split(":")
        stock = redis.Redis(host, int(port), socket_timeout=60, retry=Retry(NoBackoff(), 0))
        stack.enter_context(stock)
        queue, same = (db.as_text().list("jobs") for db in (first, second))
        script = stock.register_script("return redis.call('RPUSH', KEYS[1], unpack(ARGV))")
        produce("old", backlog, queue.extend)
        steps = [
            partial(produce, "append", 1, lambda jobs: queue.append(*jobs)),
            partial(produce, "extend", 3, same.extend),
            partial(produce, "rpush", 2, lambda jobs: stock.rpush("jobs", *jobs)),
            partial(produce, "script", 2, lambda jobs: script(["jobs"], jobs)),
        ]
        with working(steps) as raise_errors:
            kill_and_freeze(cluster, [home], lambda: raise_errors() or len(pushed["rpush"]), 0)
        until(lambda: len(queue) == sum(map(len, pushed.values())), within_s=600, what="a count")
        stored = list(queue)
    assert {name: [x for x in stored if x.startswith(name)] for name in pushed} == pushed


def by_move(db, worker):
    job = db.list("jobs").move(own := f"jobs:{worker}", wait=0.2)
    return job, own


QUEUES = {
    "move": (lambda db, job: db.list("jobs").append(job), by_move),
    "set": (lambda db, job: db.set("jobs").add(job), lambda db, _: (db.set("jobs").pop(), None)),
    "sorted set": (
        lambda db, job: db.sorted_set("jobs").put(job, int(job)),
        lambda db, _: (db.sorted_set("jobs").pop_min(wait=0.2)[0], None),
    ),
}
"""For each kind of queue, how a job is added, and how one is taken and where it then is."""


@pytest.mark.parametrize("kind", long_except([*QUEUES], "move"))
def test_no_worker_fails_and_each_job_goes_to_one_of_them(kind):
    (add, take), numbers = QUEUES[kind], itertools.count()
    acknowledged, taken = [], []

    def produce(db):
        add(db, job := str(next(numbers)))
        acknowledged.append(job)
        time.sleep(0.01)  # The workers then often wait at an empty queue.

    def work(db, worker):
        with suppress(LookupError):
            taken.append(take(db, worker))

    with Cluster(3) as cluster, ExitStack() as stack:
        db, *others = [stack.enter_context(cluster.client(timeout=60)).as_text() for _ in range(5)]
        with working([partial(work, each, n) for n, each in enumerate(others)]) as raise_errors:
            with working([partial(produce, db)]):
                kill_and_freeze(
                    cluster, cluster.replicas_of("jobs"), lambda: raise_errors() or len(taken),
                    scaled(100, soak=5_000),
                )  # fmt: skip
            until(lambda: raise_errors() or "jobs" not in db, within_s=600, what="an empty queue")
        cluster.advance(POP_IN_DOUBT_S + 1)
        with pytest.raises(LookupError):
            take(db, "late")
        held = [(job, own) for own in {own for _, own in taken if own} for job in db.list(own)]

    jobs = Counter(job for job, _ in taken)
    assert set(acknowledged) - set(jobs) == set()
    assert [job for job, times in jobs.items() if times > 1] == []
    assert sorted(held) == sorted(each for each in taken if each[1])


@pytest.mark.long
def test_pops_of_a_field_that_others_increment_lose_no_unit():
    added, taken = [], []

    def add(till):
        till.incr("units")
        added.append(1)

    def take(till):
        taken.append(int(till.pop("units", 0)))

    with Cluster(3) as cluster, ExitStack() as stack:
        tills = [stack.enter_context(cluster.client(timeout=60)).hash("till") for _ in range(6)]
        steps = [partial(add if n < 4 else take, till) for n, till in enumerate(tills)]
        with working(steps) as raise_errors:
            kill_and_freeze(
                cluster, cluster.replicas_of("till"), lambda: raise_errors() or len(taken),
                scaled(1_000, soak=10_000),
            )  # fmt: skip
        assert sum(taken) + int(tills[0].get("units", 0)) == len(added)
