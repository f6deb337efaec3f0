"""Lists as queues on real nodes: with their home killed, in a backup, and after long use.

`python -m tests.soak "used queue"` sends 200,000 items through one queue, or fewer with `--share`.
"""

from __future__ import annotations

import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import median
from threading import Event

import pytest

from kvclient.testing import Cluster
from tests.support.clients.resp import Error, RespClient
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until
from tests.support.scale import is_soak, lasting, scaled, soak_bound
from tests.support.tiers import long_except

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_000)]

IN_DOUBT_S = 2
WORKERS = 6
STUCK_S = 300
BATCH = 100
COMPACTION_S = 90
GROWTH_BYTES = 2 << 20
"""A node does not compact in order to free a mebibyte or so."""
QUICK_CLEANUP = """max_skew_ms = 5000
cleanup_grace_ms = 1000
exchange_interval_ms = 3000
exchange_grace_ms = 300
"""


@pytest.fixture(scope="module")
def _shared(module_cluster):
    settings = f"\n[limits]\npop_in_doubt_ms = {1_000 * IN_DOUBT_S}\n"
    return module_cluster(3, settings=settings, start=False)


@pytest.fixture
def nodes(_shared):
    _shared.start()
    _shared.wait_linked()
    return _shared


def connect(nodes, name):
    return RespClient(nodes.local.addresses[nodes.ids.index(name)], timeout=STUCK_S)


def home_of(nodes, key):
    """Return the node that proposes the claims of a list, which must be empty."""
    with connect(nodes, nodes.ids[0]) as redis:
        before = {name: nodes.metric(name, "conditional_accepts") for name in nodes.ids}
        for _ in range(5):
            until(lambda: isinstance(redis("RPUSH", key, "probe"), int), what="a push")
            until(lambda: redis("LPOP", key, 100) is None, what="an empty list")
    return max(nodes.ids, key=lambda name: nodes.metric(name, "conditional_accepts") - before[name])


@pytest.mark.parametrize("command", long_except(["BRPOP", "BLMOVE"], "BLMOVE"))
def test_every_job_reaches_one_worker_while_the_home_is_killed(nodes, command):
    key, count, done = f"jobs:{command}", scaled(60, soak=4_000), Event()
    home = home_of(nodes, key)
    others = [name for name in nodes.ids if name != home]
    arguments = (key, 0.2) if command == "BRPOP" else (key, "running", "RIGHT", "LEFT", 0.2)
    deliveries, errors, pushed = defaultdict(list), [], set()

    def work(name):
        with connect(nodes, name) as redis:
            while not done.is_set():
                sent = time.time()
                if isinstance(reply := redis(command, *arguments), Error):
                    errors.append(reply.text)
                elif reply is not None:
                    job = reply[1] if command == "BRPOP" else reply
                    deliveries[job].append((sent, time.time()))

    def push(numbers):
        jobs = [b"%d" % number for number in numbers]
        replies = redis.pipeline([("LPUSH", key, job) for job in jobs])
        pushed.update(job for job, each in zip(jobs, replies, strict=True) if type(each) is int)

    def remaining():
        moved = redis("LRANGE", "running", 0, -1) if command == "BLMOVE" else [*deliveries]
        return pushed if isinstance(moved, Error) else pushed - {*moved}

    with ThreadPoolExecutor(WORKERS) as pool, connect(nodes, others[0]) as redis:
        try:
            push(range(count))
            workers = [pool.submit(work, others[number % 2]) for number in range(WORKERS)]
            until(
                lambda: len(deliveries) >= len(pushed) // 4, within_s=STUCK_S, what="the first jobs"
            )
            nodes.kill(home)
            push(range(count, count + count // 2))
            until(lambda: len(deliveries) >= len(pushed) // 2, within_s=STUCK_S, what="more jobs")
            nodes.start(home)
            push(range(2 * count, 2 * count + count // 2))
            until(lambda: not remaining(), within_s=STUCK_S, what="all jobs")
        finally:
            done.set()
        for worker in workers:
            worker.result()
        if command == "BLMOVE":
            moved = until(
                lambda: type(found := redis("LRANGE", "running", 0, -1)) is list and found
            )
            assert len(moved) == len({*moved})
    twice = [times for times in deliveries.values() if len(times) > 1]
    report_measurements(
        f"{command} with the home killed", jobs=len(pushed), twice=len(twice), errors=len(errors)
    )
    assert len(pushed) >= count // 2
    assert {text.split()[0] for text in errors} <= {
        "UNCERTAIN",
        "NOREPLICAS",
        "TRYAGAIN",
        "NOTAPPLIED",
    }
    for times in twice:  # Only a claim in doubt leads to a second delivery.
        assert max(end for _, end in times) - min(sent for sent, _ in times) >= 0.9 * IN_DOUBT_S
    soak_bound("jobs that were delivered twice", len(twice), at_most=WORKERS)


@pytest.mark.long
def test_a_move_takes_one_item_although_its_home_freezes_and_resumes():
    keys = [f"frozen:{number}" for number in range(60)]
    with Cluster(3) as cluster, ThreadPoolExecutor(len(keys)) as threads:

        def run(*command):
            with RespClient(cluster.node("n2").address, timeout=STUCK_S) as redis:
                return redis(*command)

        def contents():
            return [[run("LRANGE", x, 0, -1) for x in (key, f"{key}:to")] for key in keys]

        for key in keys:
            run("RPUSH", key, "a", "b", "c")
        cluster.slow("n1", 25)
        moves = []
        for key in keys:  # The freeze finds a move at each of its steps.
            moves.append(threads.submit(run, "LMOVE", key, f"{key}:to", "LEFT", "RIGHT"))
            time.sleep(0.005)
        cluster.pause("n1")
        cluster.slow("n1", 0)
        replies = [each.result() for each in moves]  # They come from the next home.
        cluster.resume("n1")
        cluster.wait_linked()
        assert replies == [b"a"] * len(keys)
        time.sleep(1)  # The first runs of the moves go on.
        until(lambda: contents() == [[[b"b", b"c"], [b"a"]]] * len(keys), what="one moved item")


def test_a_restored_list_has_its_order_and_can_be_popped(nodes, tmp_path):
    def run(*words):
        status, printed = nodes.run(*words)
        assert status == 0, printed

    large = b"\0" * 300_000
    with connect(nodes, "n1") as redis:
        until(lambda: redis("FLUSHDB") == b"OK", what="a flush")
        commands = ["RPUSH k b d", "LPUSH k a", "LINSERT k AFTER b c", ("RPUSH", "k", large)]
        assert redis.pipeline([*commands, "EXPIRE k 9000"]) == [2, 3, 4, 5, 1]
        run("backup", str(tmp_path / "backup"))
        until(lambda: redis("FLUSHDB") == b"OK", what="a flush")
        assert redis("LLEN", "k") == 0
        run("restore", str(tmp_path / "backup"))
        items = [b"a", b"b", b"c", b"d", large]
        until(lambda: redis("LRANGE", "k", 0, -1) == items, what="the restored items")
        assert redis("TTL", "k") > 0
        assert until(lambda: type(found := redis("LPOP", "k")) is bytes and found) in items


def carry(nodes, key, count, lanes=4):
    """Push and pop `count` items through all nodes. Return the number that were popped."""

    def lane(number):
        popped = 0
        with connect(nodes, nodes.ids[number % len(nodes.ids)]) as redis:
            for _ in range(number, count // BATCH, lanes):
                redis.pipeline([("LPUSH", key, b"x" * 100)] * BATCH)
                popped += len(reply) if type(reply := redis("RPOP", key, BATCH)) is list else 0
        return popped

    with ThreadPoolExecutor(lanes) as pool:
        popped = sum(pool.map(lane, range(lanes)))
    with connect(nodes, nodes.ids[0]) as redis:
        while type(rest := redis("RPOP", key, BATCH)) is list:  # A pop above may have failed.
            popped += len(rest)
    return popped


def median_ms(connections, rounds):
    """Time the same commands on each key in turn, so that background work affects all alike."""
    lines = {
        "push": "LPUSH {} x", "range": "LRANGE {} 0 10", "exists": "EXISTS {}", "pop": "RPOP {}",
        "idle_pop": "RPOP {}",
    }  # fmt: skip
    times = defaultdict(list)
    for _ in range(rounds):
        for key, redis in connections.items():
            for name, line in lines.items():
                began = time.perf_counter()
                redis(*line.format(key).split())
                times[name, key].append(time.perf_counter() - began)
    return {name: round(1e3 * median(each), 2) for name, each in times.items()}


def test_a_used_queue_is_as_fast_as_a_new_one_and_leaves_nothing_behind(cluster):
    if not is_soak():
        pytest.skip("runs only in a soak; unit tests check which entries the commands read")
    nodes, count = cluster(3, settings=f"\n[limits]\n{QUICK_CLEANUP}"), lasting(400, soak_s=200_000)

    def most(metric):
        return round(max(nodes.metric(name, metric) for name in nodes.ids))

    homes = {key: home_of(nodes, key) for key in ("new", "used")}
    empty_bytes, began = most("store_bytes"), time.monotonic()
    assert carry(nodes, "used", count) == count // BATCH * BATCH
    took_s, records, full_bytes = time.monotonic() - began, most("records"), most("store_bytes")
    with ExitStack() as stack:
        connections = {key: stack.enter_context(connect(nodes, homes[key])) for key in homes}
        ms = median_ms(connections, rounds=lasting(5, soak_s=500))
    until(lambda: most("records") == 0, within_s=STUCK_S, what="purging all records")
    ends = time.monotonic() + COMPACTION_S
    until(
        lambda: most("store_bytes") <= empty_bytes + GROWTH_BYTES or time.monotonic() > ends,
        within_s=STUCK_S,
    )
    commands = [*dict.fromkeys(name for name, _ in ms)]
    report_measurements(
        "used queue",
        items=count,
        per_second=round(count / took_s),
        records_after_the_last_pop=records,
        store_bytes=f"{empty_bytes} -> {full_bytes} -> {most('store_bytes')}",
        **{f"{name}_ms_new_and_used": (ms[name, "new"], ms[name, "used"]) for name in commands},
    )
    for name in commands:
        soak_bound(
            f"{name} on a used queue, in ms", ms[name, "used"], at_most=1.5 * ms[name, "new"]
        )
    soak_bound("bytes on disk", most("store_bytes"), at_most=empty_bytes + GROWTH_BYTES)
