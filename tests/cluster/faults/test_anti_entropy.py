"""Anti-entropy, unproven partitions and tombstone reaping on real nodes.

tests/sim/scenarios/test_anti_entropy.py covers the same scenarios in the simulator.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvclient
from kvclient.testing import Cluster
from kvnode.core.base.batch import WriteBatch
from kvnode.core.replica.proofs import mark_all_unproven
from kvnode.storage.engine import open_engine
from tests.support.processes.journaled import journal_of, program
from tests.support.processes.nodes import NO_SUSPICION, Nodes, until
from tests.support.processes.powercut import cut_power
from tests.support.workloads.load import Writers

pytestmark = pytest.mark.slow

BRISK = NO_SUSPICION + "exchange_interval_ms = 500\nexchange_grace_ms = 300\nmax_skew_ms = 1000\n"
"""Writes bypass a suspected replica, and anti-entropy would then have keys to repair."""
CONVERGE_S = 60.0
"""The timeout for convergence. The requirement for a wiped node allows twice this."""
EXCHANGES = 20
"""The number of exchanges to wait for. In-flight writes trigger them."""


@pytest.fixture
def kit() -> Iterator[Cluster]:
    with Cluster(3, settings=BRISK, links=False) as cluster:
        yield cluster


def reads_at_each(cluster: Cluster, key: str) -> list[bytes | None]:
    """Return the value that a client without a session reads with each node as its seed."""
    found = []
    for name in cluster.ids:
        with kvclient.Client(cluster.node(name).address, session=False) as db:
            found.append(db.get(key, r=3))
    return found


def is_reaped(cluster: Cluster) -> bool:
    """Return whether a tombstone was reaped, and the nodes' latest counts show none left."""
    figures = [
        (cluster.metric(name, "reaped"), cluster.metric(name, "tombstones")) for name in cluster.ids
    ]
    return any(reaped for reaped, _ in figures) and not any(left for _, left in figures)


def total(cluster: Cluster, figure: str) -> float:
    return sum(cluster.metric(name, figure) for name in cluster.ids)


def test_delete_missed_by_a_dead_replica_is_not_resurrected_and_is_reaped(
    kit: Cluster,
) -> None:
    with kit.client() as db:
        db.put("k", b"v", w=3)
        kit.kill("n3")
        db.delete("k")
        kit.start("n3")
        kit.wait_linked()
        for _ in range(10):
            assert reads_at_each(kit, "k") == [None] * 3
        db.wait_converged(CONVERGE_S)
        # The first replica to reap may pass that on in an exchange before the others reap.
        until(lambda: is_reaped(kit), within_s=CONVERGE_S, what="reaping")
        assert reads_at_each(kit, "k") == [None] * 3
        assert db.get("k") is None  # This is the session that deleted it.
        db.put("k", b"new")
        assert reads_at_each(kit, "k") == [b"new"] * 3


@pytest.mark.long
def test_anti_entropy_under_load_repairs_nothing_and_deletes_nothing(kit: Cluster) -> None:
    # The nodes compare all data twice a second, under more than 500 operations a second.
    expected: dict[str, bytes] = {}
    enough = threading.Event()

    def work(worker: int) -> dict[str, bytes]:
        last: dict[str, bytes] = {}
        with kit.client() as db:
            for count in itertools.count():
                key, value = f"{worker}-{count % 25}", b"%d" % count
                db.put(key, value)
                last[key] = value
                if enough.is_set():
                    return last
        raise AssertionError

    with ThreadPoolExecutor(4) as pool:
        working = [pool.submit(work, worker) for worker in range(4)]
        try:
            until(lambda: total(kit, "exchanges") >= EXCHANGES, what="meeting writes under way")
        finally:
            enough.set()
        for each in working:
            expected |= each.result()
    # All three nodes replicate every key, so they differ only in writes that are in flight.
    assert total(kit, "exchange_keys_mended") == 0
    with kit.client() as db:
        assert db.get_many(expected) == list(expected.values())
        db.wait_converged(CONVERGE_S)
    assert total(kit, "exchange_keys_mended") == 0


def test_no_peer_request_stays_unanswered_after_an_outage_is_repaired(kit: Cluster) -> None:
    with kit.client() as db:
        kit.kill("n3")
        for turn in range(3):
            db.put_many({f"k{number}": b"%d" % turn for number in range(200)})
        kit.start("n3")
        db.wait_converged(CONVERGE_S)
    until(lambda: total(kit, "requests_unanswered") == 0, what="answering everything")


def test_wiped_node_is_unproven_until_it_has_caught_up(kit: Cluster) -> None:
    items = {f"k{number}": b"v%d" % number for number in range(500)}
    with kit.client() as db:
        db.put_many(items)
        kit.wipe("n3")
        kit.kill("n2")
        kit.start("n3")
        # Only n2 may hold a write that n3 acknowledged, so n1 alone cannot make n3 proven.
        with pytest.raises(kvclient.KVError):
            db.get("k0", timeout=1.0)
        assert kit.metric("n3", "partitions_unproven") > 0
        kit.start("n2")
        kit.wait_linked()
        db.wait_converged(CONVERGE_S)
        assert kit.metric("n3", "partitions_unproven") == 0
        kit.kill("n1")
        assert db.get_many(items) == list(items.values())


def put_in_doubt(store: Path) -> None:
    """Mark a store as a start after a power cut would, because the test cannot reboot."""
    engine = open_engine(store)
    batch = WriteBatch()
    mark_all_unproven(batch)
    engine.write(batch)
    engine.close()


def test_cluster_wide_power_cut_makes_all_partitions_unproven_until_they_converge(
    cluster: Callable[..., Nodes],
) -> None:
    # With a periodically synced keyspace, no node can know which writes its log has lost.
    settings = '\n[keyspace.lazy]\ndurability = "periodic"\n' + BRISK + "periodic_sync_ms = 60000\n"
    nodes = cluster(program=program("faithful"), settings=settings)
    with nodes.client(timeout=2.0) as client, Writers(client) as writers:
        writers.wait_for(300)
        nodes.kill()
    for name in nodes.ids:
        cut_power(nodes.store(name), journal_of(nodes.node(name).folder))
        put_in_doubt(nodes.store(name))
    nodes.start()
    nodes.wait_linked()
    for name in nodes.ids:
        assert f"partitions_in_doubt count={nodes.partitions}" in nodes.log(name)
    with nodes.client() as client:
        client.wait_converged(CONVERGE_S)
        found = client.get_many(writers.acked)
    assert found == [write.value for write in writers.acked.values()]
