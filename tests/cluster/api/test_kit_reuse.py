"""Tests of the test kit's reset, time, routes and awaitable methods, on one reused cluster."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvclient import AsyncClient, Client, ExpiresAt, KVError, LockLost, Uncertain
from kvclient.merges import fields_of, merge_maps, set_fields
from kvclient.testing import Cluster, KitError
from kvclient.testing.process import until
from tests.support.tiers import long_except

slow = pytest.mark.slow


@pytest.fixture(scope="module")
def started():
    with Cluster(4, settings="[keyspace.carts]\n[keyspace.pair]\nn = 2") as cluster:
        yield cluster


@pytest.fixture
def kit(started):
    started.reset()
    return started


@pytest.fixture(scope="module")
def db(started):
    with Client(started.url, timeout=20) as client:
        yield client


@slow
@pytest.mark.parametrize(
    "options",
    long_except(
        [{"is_secured": True}, {"memory": True, "newcomers": 1}, {"regions": {"eu": 3, "us": 1}}],
        {"is_secured": True},
    ),
    ids=["tls", "memory", "regions"],
)
def test_other_kinds_of_cluster_can_be_reused(options):
    async def scenario():
        async with Cluster(**options) as cluster, AsyncClient(cluster.url, timeout=20) as client:
            await client.put("k", b"v")
            await cluster.async_kill("n1", "n2")
            await cluster.async_reset(20)
            assert await client.get("k") is None
            await client.put("k", b"v", ttl=100)
            with redis.Redis.from_url(cluster.route().redis_url()) as cache:
                assert cache.get("k") == b"v"
                await cluster.async_advance(100)
                assert cache.get("k") is None

    asyncio.run(scenario())


def fill_empty(space):
    """Check that no kind of data is left from an earlier call, and store each kind again."""
    assert space.get("plain") is None
    assert space.get("large") is None
    assert space.count() == 0
    assert space.incr("counter", 2) == 2
    assert space.next_number("sequence") == 1
    assert space.run_commands([("RPUSH", "list", 1), ("HINCRBY", "h", "f", 1)]) == [1, 1]
    assert space.run_commands([("INCR", "n")]) == [1]
    space.put_if("conditional", b"v", absent=True)
    space.put("plain", b"v")
    space.put("large", bytes(1 << 20))
    queue = space.collection("queue")
    assert queue.claim() is None
    queue.put_many(dict.fromkeys("abc", b"job"))
    assert queue.claim().key == b"a"
    assert space.get("plain", r=3) == b"v"
    return space.lock("lock", ttl=600, wait=0).acquire()


def test_reset_deletes_every_kind_of_data_under_an_open_client(kit, db):
    for _ in range(3):
        leases = [fill_empty(db), fill_empty(db.keyspace("carts"))]
        kit.reset()
        for lease in leases:
            assert lease.remaining == 0
            with pytest.raises(LockLost):
                lease.release()


@slow
@pytest.mark.long
def test_writes_through_all_nodes_right_after_emptying_are_kept(kit, db):
    with ThreadPoolExecutor() as pool:
        for _ in range(10):
            kit.empty()
            list(pool.map(lambda name: kit.via(name).put(name, b"v"), kit.ids))
            list(pool.map(db.incr, ["counter"] * 8))
            assert db.get_many(kit.ids) == [b"v"] * 4
            assert db.get_count("counter") == 8


@slow
@pytest.mark.parametrize("seconds", long_except([40, 86_400], 86_400))
def test_reset_turns_the_time_back(kit, db, seconds):
    kit.advance(seconds)
    fill_empty(db)
    kit.reset()
    db.put("absolute", b"v", ttl=ExpiresAt(int(1_000 * (time.time() + 30))))
    assert 0 < db.ttl("absolute") < 31
    db.delete("absolute")
    fill_empty(db).release()
    assert db.get_or_set("cached", lambda: b"v", ttl=20) == db.get("cached")
    assert db.touch("plain", ttl=20)
    db.run_commands([("EXPIRE", "h", 20), ("DEL", "list"), ("RPUSH", "list", 2)])
    kit.advance(21)
    assert db.get_many(["plain", "cached"]) == [None, None]
    assert db.run_commands([("HLEN", "h"), ("LLEN", "list")]) == [0, 1]


@slow
def test_the_next_node_can_die_as_soon_as_a_wiped_one_has_started(kit, db):
    db.put_many(dict.fromkeys("abcdefgh", b"v"), w=3)
    kit.wipe("n3")
    kit.start("n3")
    kit.kill("n1")
    assert db.get_many([*"abcdefgh"]) == [b"v"] * 8


FAULTS = {
    "processes": lambda kit: (kit.kill("n1"), kit.pause("n2"), kit.wipe("n3")),
    "outage": lambda kit: kit.kill(*kit.ids),
    "two disks": lambda kit: kit.wipe("n1", "n2"),
    "all disks": lambda kit: kit.wipe(*kit.ids),
    "network": lambda kit: (kit.partition("halves"), kit.slow("n1", 60_000), kit.route().cut()),
    "latency": lambda kit: (kit.slow("n1", 60_000), kit.route().slow(60_000)),
    "machines": lambda kit: (kit.stall_disk("n1"), kit.skew("n2", 1e7), kit.skew("n3", 30_000)),
}


@slow
@pytest.mark.parametrize("fault", long_except(FAULTS, "processes", "network"))
def test_reset_undoes_faults(kit, db, fault):
    fill_empty(db)
    FAULTS[fault](kit)
    with pytest.raises(KVError):
        for number in range(10_000):
            db.put(str(number), b"v", w=3, timeout=0.3)
    kit.reset(20)
    assert kit.running == kit.ids
    fill_empty(db)


@slow
def test_writes_from_one_side_of_a_partition_do_not_outlive_a_reset(kit, db):
    keys = [str(number) for number in range(200)]
    kit.partition("halves")
    kit.route().reach("n1", "n2")
    db.put_many(dict.fromkeys(keys, b"old"))
    kit.reset()
    assert db.get_many(keys) == [None] * len(keys)
    db.wait_converged()
    assert db.count() == 0


@slow
def test_reset_reports_a_crash_once(kit):
    os.kill(kit.pid("n2"), signal.SIGKILL)
    until(lambda: kit.pid("n2") is None, 10, "n2 is running")
    with pytest.warns(RuntimeWarning, match="n2 died"):
        kit.reset()
    kit.reset()


def test_replicas_of_names_the_nodes_that_store_a_key(kit, db):
    for key in "abcdef":
        assert {*kit.replicas_of(key)} == {*db.put(key, b"v", w=3).acked_by}
        assert {*kit.replicas_of(key, "pair")} == {*db.keyspace("pair").put(key, b"v").acked_by}
    with pytest.raises(KitError, match="unknown keyspace"):
        kit.replicas_of("a", "absent")


@pytest.mark.parametrize("seconds", [30, pytest.param(30 * 86_400, marks=slow)])
def test_advance_ends_ttls_and_leases_on_every_node(kit, db, seconds):
    db.put("short", b"v", ttl=seconds)
    db.put("long", b"v", ttl=seconds + 100)
    db.incr("window", ttl=seconds)
    db.incr("total")
    lease = db.lock("lock", ttl=30).acquire()
    kit.advance(seconds)
    assert lease.remaining == 0
    assert [kit.via(name).get("short") for name in kit.ids] == [None] * 4
    db.put("new", b"v", ttl=20)
    assert 10 < db.ttl("new") < 21
    assert 80 < db.ttl("long") < 101
    assert (db.incr("window"), db.incr("total")) == (1, 2)
    with db.lock("lock", ttl=30, wait=0) as successor:
        assert successor.token > lease.token
    with pytest.raises(LockLost):
        lease.release()


@slow
@pytest.mark.long
def test_advance_reaches_stopped_and_isolated_nodes(kit, db):
    db.put("k", b"v", ttl=600, w=3)
    kit.kill("n1")
    kit.isolate("n2")
    kit.advance(600)
    kit.undo_faults()
    kit.wait_linked()
    assert [kit.via(name).get("k") for name in kit.ids] == [None] * 4


def test_invalid_arguments_are_refused(kit):
    with pytest.raises(ValueError, match="forward"):
        kit.advance(-1)
    with pytest.raises(ValueError, match="delay_ms"):
        kit.route().slow(-1)
    with pytest.raises(KitError, match="unknown node"):
        kit.route().reach("n9")
    with pytest.raises(KitError, match="is a node"):
        kit.route("n1")


@slow
@pytest.mark.long
def test_a_cart_keeps_the_items_from_both_sides_of_a_partition(kit, db):
    sides = {"figs": ["n1", "n2"], "limes": ["n3", "n4"]}
    with ExitStack() as stack:
        tabs = {
            item: stack.enter_context(Client(kit.route(item).url, timeout=20)) for item in sides
        }
        kit.partition([*sides.values()])
        for item, side in sides.items():
            kit.route(item).reach(*side)
            tabs[item].as_json().update("cart", set_fields({item: 1}), merge=merge_maps, r=0)
            assert {*tabs[item].put("probe", b"v").acked_by} <= {*side}
        kit.heal()
        db.wait_converged()
        for tab in tabs.values():
            assert sorted(fields_of(tab.as_json().get("cart", merge=merge_maps))) == [*sides]


def test_a_write_whose_reply_is_dropped_is_uncertain_and_applied(kit, db):
    db.put("k", b"old")
    kit.route().drop_replies()
    with pytest.raises(Uncertain):
        db.put("k", b"new", timeout=0.5)
    until(lambda: kit.via("n1").get("k") == b"new", 10, "the write is missing")
    kit.route().heal()
    assert db.get("k") == b"new"


@slow
def test_no_kind_of_call_bypasses_a_cut_route(kit, db):
    kit.route().cut()
    for call in (
        lambda **how: db.get("k", **how),
        lambda **how: db.run_commands([("GET", "k")], **how),
        db.count,
        db.ping,
    ):
        with pytest.raises(KVError):
            call(timeout=0.4)


APPLICATION = """
import sys, kvclient
with kvclient.Client() as db:
    for line in sys.stdin:
        try:
            db.put("k", b"v", ttl=60, timeout=float(line))
            print(db.incr("calls", ttl=60), flush=True)
        except kvclient.KVError:
            print("failed", flush=True)
"""


@slow
@pytest.mark.long
def test_an_application_in_a_subprocess_follows_cuts_resets_and_time(kit, db):
    with subprocess.Popen(
        [sys.executable, "-c", APPLICATION],
        env=os.environ | {"KVNODE_URL": kit.route("worker").url},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as application:

        def call(timeout=20):
            print(timeout, file=application.stdin, flush=True)
            return application.stdout.readline().strip()

        assert (call(), call()) == ("1", "2")
        kit.route("worker").cut()
        assert call(0.5) == "failed"
        assert db.get_count("calls") == 2
        for step in (kit.reset, kit.empty, lambda: kit.advance(3_600)):
            step()
            assert call() == "1"
            assert db.get("k") == b"v"


@slow
def test_a_route_delays_a_redis_client_and_drops_its_replies(kit, db):
    route = kit.route("redis")
    options = {"socket_timeout": 1, "retry": Retry(NoBackoff(), 0)}
    with redis.Redis.from_url(route.redis_url("n2"), **options) as cache:
        cache.ping()
        route.slow(50)
        began = time.monotonic()
        cache.ping()
        assert time.monotonic() - began >= 0.1
        route.drop_replies()
        with pytest.raises(redis.TimeoutError):
            cache.set("k", "v")
        assert db.get("k") == b"v"
        route.heal()
        route.slow(0)
        pool = [cache.connection_pool.get_connection() for _ in range(100)]
        for connection in pool:
            connection.send_command("GET", "k")
            assert connection.read_response() == b"v"


def test_a_route_can_be_slow_for_one_node(kit):
    route = kit.route("one")
    route.slow(60_000, "n2")
    options = {"retry": Retry(NoBackoff(), 0)}
    with redis.Redis.from_url(route.redis_url("n1"), socket_timeout=20, **options) as fast:
        assert fast.ping()
    delayed = redis.Redis.from_url(route.redis_url("n2"), socket_timeout=0.2, **options)
    with delayed, pytest.raises(redis.TimeoutError):
        delayed.ping()
    with pytest.raises(KitError, match="unknown node"):
        route.slow(1, "n9")


@slow
def test_tasks_keep_running_during_an_awaited_restart(kit):
    async def scenario():
        async with AsyncClient(kit.url, timeout=20) as client:
            restart, count = asyncio.create_task(kit.async_restart("n1")), 0
            while not restart.done():
                await client.incr("calls")
                count += 1
            await restart
            assert await client.get_count("calls") == count > 2
            await kit.async_reset()
            assert await client.incr("calls") == 1
            kit.empty()
            assert await client.incr("calls") == 1

    asyncio.run(scenario())
