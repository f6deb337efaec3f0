"""The job queues of docs/redis/recipes.md lose no job in a deploy, a rolling restart or a hang.

A frozen node stays frozen until the test has ended. `python -m bench job-recovery` measures how
long the recoveries take.
"""

from __future__ import annotations

import json
import os
import signal
from contextlib import ExitStack, closing

import pytest
import redis

from tests.support.processes.nodes import Nodes, until
from tests.support.scale import scaled
from tests.support.workloads.job_queues import Programs
from tests.support.workloads.job_traffic import (
    SENDERS,
    Shop,
    stop_workers,
    workers_with_delayed_tasks,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

NEVER = {"celery": ("lost", "held", "worker_exits"), "rq": ("lost", "doubled")}
"""The outcomes that no timing can cause. If a command is in flight during a fault, Celery can run
its task twice, and rq can hold its job back or exit.
"""


def assert_none(counts, *names):
    assert [name for name in names if counts[name]] == [], counts


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def nodes(stack, tmp_path):
    nodes = stack.enter_context(closing(Nodes(tmp_path / "cluster", 3)))
    nodes.start()
    nodes.wait_linked()
    return nodes


@pytest.mark.parametrize("program", ["celery", pytest.param("rq", marks=pytest.mark.long)])
def test_jobs_and_results_resume_while_the_first_node_is_frozen(stack, nodes, tmp_path, program):
    shop = Shop(stack, nodes, tmp_path, program)
    shop.wait_for_more()
    os.kill(nodes.pid("n1"), signal.SIGSTOP)
    shop.wait_until_resumed()
    counts = shop.finish(nodes.node("n2").address)
    assert_none(counts, *NEVER[program])


@pytest.mark.long
def test_an_idle_celery_worker_runs_the_first_task_after_a_freeze(nodes, tmp_path):
    programs = Programs(nodes, tmp_path)
    order = programs.text("order.py").partition("\nlines")[0]
    with programs.worker("celery"):
        programs.run(order)
        os.kill(nodes.pid("n1"), signal.SIGSTOP)
        programs.run(order)


@pytest.mark.long
@pytest.mark.parametrize("program", SENDERS)
def test_no_job_is_lost_in_a_rolling_restart_and_a_deploy(stack, nodes, tmp_path, program):
    shop = Shop(stack, nodes, tmp_path, program)
    for name in nodes.ids * scaled(1, soak=5):
        shop.wait_for_more()
        nodes.stop(name)
        nodes.start(name)
        nodes.wait_linked()
    shop.wait_for_more()
    exits = shop.exits
    shop.worker.terminate()
    until(lambda: shop.numbers("ran") and shop.exits > exits, what="the next worker's start")
    shop.wait_for_more()
    counts = shop.finish(nodes.node("n2").address) | {"worker_exits": exits}
    assert_none(counts, *NEVER[program], "worker_exits")


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2])
def test_celery_workers_hand_back_their_delayed_tasks(stack, nodes, tmp_path, count):
    tasks = scaled(40, soak=500)
    workers = workers_with_delayed_tasks(stack, nodes, tmp_path, count, tasks)
    with redis.from_url(f"redis://{nodes.node('n2').address}", socket_timeout=60) as db:
        held = db.hlen("unacked")  # More than `tasks` if the producer has repeated a slow send.
        assert stop_workers(workers) == [0] * count
        queued = [int(json.loads(each)["headers"]["id"]) for each in db.lrange("celery", 0, -1)]
        assert (len(queued), db.hlen("unacked")) == (held, 0)
    assert set(queued) == set(range(tasks))
