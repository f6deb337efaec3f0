"""Unmodified programs that are built on Redis's data types run on three nodes.

The Celery and rq programs are those of docs/redis/recipes.md. tests/cluster/manual runs
Flask-Limiter as that page shows it, and tests/soak/celery_kills.py kills nodes.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import limits
import pytest
import redis

from tests.support.processes.nodes import until
from tests.support.scale import scaled
from tests.support.workloads.job_queues import Programs
from tests.support.workloads.spread_workers import check_celery_chords, check_rq_dependencies

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def clients(trio):
    """Provide a redis-py client for each node."""
    with ExitStack() as stack:
        urls = [f"redis://{address}" for address in trio.local.addresses]
        yield [stack.enter_context(redis.from_url(url, socket_timeout=120)) for url in urls]


def test_celery_runs_a_task_and_a_chord_and_answers_a_broadcast(trio, tmp_path):
    programs = Programs(trio, tmp_path)
    ping = "from tasks import app\nlen(app.control.ping(timeout=120, limit=1))  # 1\n"
    with programs.worker("celery"):
        programs.run(programs.text("order.py") + ping)


@pytest.mark.long
def test_rq_runs_dependent_retried_and_scheduled_jobs(trio, tmp_path):
    programs = Programs(trio, tmp_path)
    checks = """
import time
from rq import Worker

while queue.finished_job_registry.count < 4:
    time.sleep(0.1)
retried.return_value(refresh=True)  # "ordered"
queue.count, queue.failed_job_registry.count, queue.deferred_job_registry.count  # (0, 0, 0)
Worker.count(queue=queue)  # 1
"""
    with programs.worker("rq"):
        programs.run(programs.text("enqueue.py") + checks)


@pytest.mark.long
def test_celery_runs_each_chords_callback_once_with_a_worker_on_each_node(trio, tmp_path):
    check_celery_chords(trio.local.addresses, tmp_path, scaled(8, soak=200))


@pytest.mark.long
def test_rq_runs_each_dependent_job_once_with_a_worker_on_each_node(trio, tmp_path):
    check_rq_dependencies(trio.local.addresses, tmp_path, scaled(3, soak=100))


@pytest.mark.parametrize("strategy", limits.strategies.STRATEGIES)
def test_a_limit_admits_exactly_its_amount_through_three_nodes_at_once(trio, strategy):
    limit = limits.parse("10 per day")
    urls = [f"redis://{address}" for address in trio.local.addresses]
    stores = [limits.storage.RedisStorage(url, socket_timeout=120) for url in urls]
    limiters = [limits.strategies.STRATEGIES[strategy](store) for store in stores]

    with ThreadPoolExecutor(3) as threads:
        hits = threads.map(
            lambda limiter: [limiter.hit(limit, strategy) for _ in range(5)], limiters
        )
        assert sum(map(sum, hits)) == 10
    assert limiters[0].get_window_stats(limit, strategy).remaining == 0
    assert limiters[1].test(limit, "another user")
    limiters[2].clear(limit, strategy)
    assert limiters[0].hit(limit, strategy)
    for store in stores:
        store.storage.close()


def test_redis_pys_lock_has_one_holder_across_nodes(clients):
    def count_under_the_lock(client):
        for _ in range(5):
            with client.lock("programs:lock", timeout=300, sleep=0.01) as lock:
                lock.extend(10)
                client.set("programs:count", int(client.get("programs:count") or 0) + 1)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(count_under_the_lock, clients))
    assert clients[0].mget("programs:count", "programs:lock") == [b"15", None]


def test_large_items_reach_a_blocked_consumer_whichever_node_is_the_home(clients, rng):
    items = [rng.randbytes(300_000) for _ in range(3)]
    for consumer, producer in zip(clients, clients[1:] + clients[:1], strict=True):
        with ThreadPoolExecutor(1) as thread:
            popped = thread.submit(consumer.blmpop, 100, 1, "big", direction="LEFT")
            until(lambda consumer=consumer: consumer.info("clients")["blocked_clients"])
            assert producer.rpush("big", *items) == 3
            assert popped.result() == [b"big", items[:1]]
        assert producer.lpop("big", 5) == items[1:]
