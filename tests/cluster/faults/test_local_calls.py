"""The calls in a `local` keyspace do without the other region, unless they need a condition."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from threading import Barrier

import pytest

import kvclient
from kvclient import Bounds
from kvclient import django as backend
from kvclient.django import KvnodeCache
from kvclient.testing import Cluster
from tests.support.call_table.plain_rows import PLAIN_ROWS
from tests.support.call_table.typed_rows import TYPED_ROWS
from tests.support.processes.nodes import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LOCAL = 'consistency = "local"\nresolve = "newest"\n'
SETTINGS = f"[keyspace.default]\n{LOCAL}[keyspace.scanned]\n{LOCAL}"
SETTINGS += f"[keyspace.fed]\n{LOCAL}feed = 600\n"
CONDITIONAL = (
    ".get_latest", ".put_if", ".delete_if", ".next_number", ".claim", ".lock", "Lease.",
    ".setdefault", ".keep_highest", ".keep_lowest", "SortedSet.incr", ".pop_min",
    ".pop_max", "RemoteSet.pop", "List.pop", "List.move", "List.remove", "List.put",
    "List.__setitem__", ".modify", "run_commands script",
)  # fmt: skip
"""Parts of the names of the rows that need a global majority, as docs/operate/regions.md says."""
SESSION = "django.contrib.sessions.cachecookie"


def django_cache(cluster, region):
    url = f"kvnode://{cluster.seeds}/site?region={region}&timeout=30"
    return KvnodeCache(url, {"OPTIONS": {"local": True}})


@pytest.fixture(scope="module")
def cluster():
    """Provide a cluster whose link is cut. Neither region has a majority, and `us` is no home."""
    with Cluster(regions={"eu": 2, "us": 2}, settings=SETTINGS) as cluster:
        with cluster.client(region="us", timeout=60) as db:
            django_cache(cluster, "eu").get("first")  # This creates the keyspace.
            db.keyspace("site").get("exists")
            cluster.cut_region("us")
            with pytest.raises(kvclient.KVError):  # The nodes notice the cut meanwhile.
                db.get_latest("k", timeout=5)
        yield cluster
        while backend._stores:
            backend._stores.popitem()[1]._client.close()


def at_once(work, subjects):
    barrier = Barrier(len(subjects))
    with ThreadPoolExecutor(len(subjects)) as pool:
        return list(pool.map(lambda each: (barrier.wait(), work(each))[1], subjects))


@pytest.mark.long
def test_every_call_without_a_condition_works_while_the_link_is_cut(cluster, caplog):
    numbers = count()

    def run(row):
        key, subject = f"row {next(numbers)}:", row.subject
        handle = subject.open(db, key)
        if row.before != subject.empty:
            subject.change(handle, key, subject.empty, row.before)
        assert row.returns == row.call(handle, key), row.name
        assert subject.read(handle, key) == row.state_after_call, row.name

    # The rows "in parts" store their value through the first node, which is in the other region.
    skipped = (*CONDITIONAL, "in parts")
    rows = [row for row in PLAIN_ROWS + TYPED_ROWS if not any(x in row.name for x in skipped)]
    with cluster.client(region="us", timeout=30) as db, ThreadPoolExecutor(4) as pool:
        list(pool.map(run, rows))
    assert "degraded" not in caplog.text


@pytest.mark.parametrize("region", ["eu", "us"])
def test_one_caller_in_each_region_computes_even_for_longer_than_its_lease(cluster, region):
    computed = []

    def compute():
        computed.append(region)
        time.sleep(4 if region == "us" and len(computed) == 1 else 0)
        return region

    def get(db):
        return db.as_text().get_or_set("page", compute, lease=3 if region == "us" else 60)

    with ExitStack() as stack:
        clients = [stack.enter_context(cluster.client(region=region, timeout=30)) for _ in range(3)]
        assert at_once(get, clients * 3) == [region] * 9
        assert computed == [region]
        clients[0].delete("page")
        clients[1].as_text().get_or_set("page", compute, wait=600)  # The lock has been released.
        assert computed == [region] * 2


@pytest.mark.parametrize("region", ["eu", "us"])
def test_djangos_cache_and_sessions_work_on_both_sides_of_a_cut(cluster, region):
    cache = django_cache(cluster, region)
    assert cache.add(SESSION, {}) and not cache.add(SESSION, {"user": "eve"})
    cache.set(SESSION, {"user": "ada"})
    assert cache.get(SESSION) == {"user": "ada"}
    assert (cache.touch(SESSION), cache.delete(SESSION)) == (True, True)
    assert (cache.touch(SESSION), cache.delete(SESSION), cache.get(SESSION)) == (False, False, None)

    for _ in range(2):  # The second round finds a deleted counter.
        with pytest.raises(ValueError, match="not found"):
            cache.incr("n")
        added = at_once(lambda _: (cache.add("n", 10, 1_000), cache.incr("n"))[0], range(8))
        assert (sum(added), cache.decr("n", 3)) == (1, 15)
        with cluster.client(region=region, timeout=30) as db:
            assert 900 < db.keyspace("site").ttl(f"django:{cache.make_key('n')}") < 1_002
        assert cache.delete("n")

    cache.set("n", 1, 0.05)
    until(lambda: cache.add("n", 5), what="the expiry")
    assert cache.incr("n") == 6
    assert cache.set_many({"n": "text", "m": [1]}) == []
    with pytest.raises(TypeError, match="64-bit"):
        cache.incr("n")
    assert cache.get_many("nm") == {"n": "text", "m": [1]}
    cache.clear()
    assert cache.get_many("nm") == {}


@pytest.mark.long
def test_a_feed_follows_its_client_to_another_region_and_back(cluster):
    def snapshot():
        values = {}
        for page in fed.watch("price:", snapshot=True):
            values |= {change.key: change.value for change in page.changes}
            if page.caught_up:
                return values, page.cursor
        return None

    cluster.heal()
    bounds = Bounds(failover_ms=3_000, failover_check_ms=100, failback_ms=500)
    with cluster.client(region="us", failover=["eu"], bounds=bounds, timeout=60) as db:
        fed = db.keyspace("fed").as_text()
        cursor = snapshot()[1]
        cluster.kill(*cluster.regions["us"])
        with pytest.raises(kvclient.CursorExpired):
            for _ in fed.watch("price:", cursor=cursor):
                pass
        fed.put("price:fig", "eu")
        values, cursor = snapshot()
        assert (db.region, values) == ("eu", {"price:fig": "eu"})

        cluster.start(*cluster.regions["us"])
        until(lambda: db.region == "us", what="the client's return")
        cluster.wait_linked()
        fed.put("price:fig", "us")
        pages = fed.watch("price:", cursor=cursor)
        assert "us" in (change.value for page in pages for change in page.changes)
