"""Nodes in memory purge without a member that stays away, and that member returns empty."""

import pytest

import kvclient
from kvclient.testing import Cluster
from kvnode.cli.main import main
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import is_soak, scaled

pytestmark = pytest.mark.slow

SETTINGS = """[limits]
memory_store_bytes = 2_000_000
max_skew_ms = 2_000
cleanup_grace_ms = 1_000
exchange_interval_ms = 1_000
"""
PLAIN = [b"plain:%d" % number for number in range(20)]
COUNTERS = [b"counter:%d" % number for number in range(3)]
WITHIN_S = scaled(90, soak=400)
FAULTS = {
    "frozen": (Cluster.pause, Cluster.resume),
    "killed": (Cluster.kill, Cluster.start),
    "cut off": (Cluster.isolate, lambda cluster, _: cluster.heal()),
}
CASES = [(size, fault) for size in (3, 5) for fault in FAULTS] if is_soak() else [(3, "frozen")]


def store_every_kind(cache, value):
    cache.put_many(dict.fromkeys(PLAIN, value))
    for number in range(3):
        cache.hash(b"hash:%d" % number).update({b"field": value, value: b"v"})
        cache.delete(b"computed:%d" % number)
        assert cache.get_or_set(b"computed:%d" % number, lambda: value) == value
        cache.incr(COUNTERS[number], timeout=20)  # The timeout lengthens its writer's life.


def churn(cache, name):
    """Write four times the cache's limit."""
    for batch in range(8):
        cache.put_many({b"%b:%d:%d" % (name, batch, each): bytes(1_000) for each in range(100)})


def assert_nothing_old(cache):
    assert cache.get_many([*PLAIN, *COUNTERS]) == [None] * (len(PLAIN) + len(COUNTERS))
    for number in range(3):
        assert cache.get(b"computed:%d" % number) is None
        assert not dict(cache.hash(b"hash:%d" % number).items())


@pytest.mark.timeout(4 * WITHIN_S)
@pytest.mark.parametrize(("size", "fault"), CASES)
def test_a_cache_purges_during_an_outage_and_no_old_value_returns(size, fault, capsys):
    def total(metric):
        return sum(nodes.metric(name, metric) for name in present)

    def is_expelled():
        assert main(["status", "--seeds", ",".join(seeds)]) == 0
        return "expelled (n1)" in capsys.readouterr().err

    begin_outage, end_outage = FAULTS[fault]
    with Cluster(size, links=fault == "cut off", settings=SETTINGS) as nodes:
        present = nodes.ids[1:]
        seeds = [nodes.node(name).address for name in present]
        with kvclient.Client(seeds, timeout=60, session=False) as db:
            db.create_keyspace("cache", max_bytes=200_000, evict="lru")
            wait_for_topology(db)
            cache = db.keyspace("cache")
            store_every_kind(cache, b"old")
            begin_outage(nodes, "n1")
            until(lambda: total("peers_up") == (size - 1) * (size - 2), what="the outage")
            store_every_kind(cache, b"new")
            churn(cache, b"first")
            until(lambda: all("member_expelled" in nodes.log(x) for x in present), within_s=60)
            assert is_expelled()
            churn(cache, b"second")
            peak = total("store_bytes")

            cache.delete_many([*cache.keys()])
            # A deleted counter stays for over two minutes, and a hash's header for 15 s.
            lasting = 0 if is_soak() else 3 * (len(COUNTERS) + 3)
            until(
                lambda: (
                    total("records") <= lasting
                    and total("hints_pending") == total("reaped_remembered") == 0
                ),
                within_s=WITHIN_S,
                what="the purge of all tombstones, traces and hints",
            )
            report_measurements(f"{size} {fault}", peak=peak, purged=total("store_bytes"))
            cache.put(b"kept", b"v")

            end_outage(nodes, "n1")
            own = [nodes.node("n1").address, *seeds]
            with kvclient.Client(own, timeout=60, session=False) as fresh:

                def has_returned():
                    assert_nothing_old(fresh.keyspace("cache"))
                    return "member_readmitted" in nodes.log("n2")

                until(has_returned, within_s=60, what="the readmission")
                fresh.wait_converged(timeout=60)
                assert_nothing_old(fresh.keyspace("cache"))
                assert fresh.keyspace("cache").get(b"kept", r=3) == b"v"
            assert not is_expelled()
