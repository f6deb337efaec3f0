"""Sessions that have seen writes which the cluster has lost, as after a restore from backup.

A session gives up such writes only if no node has them. The simulated client checks that condition
in every plan.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from kvclient.bounds import BOUNDS
from kvnode.core.ring.changes import RemoveNode
from kvnode.core.ring.topology import Keyspace
from tests.sim.checks.checker import FAILED, OK
from tests.sim.checks.story import Broken
from tests.sim.scenarios.clusters import KEY, NAME, cluster_of
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

NEW = b"written since"


def put_all_back(cluster: Cluster, since: Callable[[], None]) -> None:
    """Back up every node, run `since`, and then restore all the backups."""
    images = {}
    for node, host in cluster.hosts.items():
        host.stop()
        cluster.run(1_000_000)
        images[node] = host.disk.image()
        host.start()
    cluster.run(5_000_000)
    since()
    cluster.run(100_000)
    for node, host in cluster.hosts.items():
        host.kill()
        host.restore(images[node])
    for host in cluster.hosts.values():
        host.start()
    cluster.run(10_000_000)


def test_session_keeps_reading_after_all_nodes_are_restored_from_backup(seed: int) -> None:
    cluster = cluster_of(seed)
    cluster.watch.is_unsafe = True
    client = Client(cluster, 0)
    assert client.put(KEY, b"1").outcome == OK

    def write() -> None:
        assert client.put(KEY, b"2").outcome == OK
        assert client.put(NEW, b"x").outcome == OK

    put_all_back(cluster, since=write)
    for key, value in ((KEY, b"1"), (NEW, None), (KEY, b"1")):
        began_us = cluster.now_us
        read = client.get(key)
        assert (read.outcome, read.value) == (OK, value)
        assert cluster.now_us - began_us < 500_000
    assert len(client.lost_us) == 2
    assert client.engine.session is not None
    assert client.engine.session.lost == 2
    assert client.put(NEW, b"y").outcome == OK
    assert client.get(NEW).value == b"y"


def test_session_keeps_reading_an_untracked_key_after_a_restore_from_backup(seed: int) -> None:
    cluster = cluster_of(seed)
    cluster.watch.is_unsafe = True
    client = Client(cluster, 0, bounds=replace(BOUNDS, session_keys=1))

    def write() -> None:
        assert client.put(NEW, b"x").outcome == OK
        assert client.put(KEY, b"1").outcome == OK  # reduces NEW to a watermark

    put_all_back(cluster, since=write)
    read = client.get(NEW)
    assert (read.outcome, read.value) == (OK, None)
    assert list(client.lost_us) == [read.key]
    assert client.engine.session is not None
    assert client.engine.session.lost == 0  # the missing write may belong to another key


def only_fallbacks_have_it(seed: int) -> Client:
    """Return a client whose last write survives only as hints on nodes that it cannot reach.

    The client reaches all replicas, but the only one that had the write has been wiped.
    """
    cluster = cluster_of(seed, keyspace=Keyspace(name="default", sloppy=True))
    cluster.watch.is_unsafe = True
    owner, *away = cluster.owners(NAME)
    others = [node for node in cluster.hosts if node not in (owner, *away)]
    client = Client(cluster, 0)
    assert client.put(KEY, b"1").outcome == OK
    cluster.run(100_000)
    for node in away:
        client.cut(node)
        for other in (owner, *others):
            cluster.cut(node, other)
    cluster.run(5_000_000)
    assert client.put(KEY, b"2", at=owner).outcome == OK
    cluster.hosts[owner].kill()
    cluster.hosts[owner].wipe()
    for other in others:
        cluster.cut(owner, other)
        client.cut(other)
    for node in away:
        client.reconnect(node)
        cluster.reconnect(node, owner)
    cluster.hosts[owner].start()
    cluster.run(100_000)
    incarnation = cluster.hosts[owner].incarnation
    assert incarnation is not None
    partition = cluster.partition_of(NAME)
    assert cluster.run(60_000_000, until=lambda: incarnation.replica.proofs.is_proven(partition))
    return client


def test_session_does_not_give_up_a_write_that_unreachable_fallbacks_may_hold(seed: int) -> None:
    client = only_fallbacks_have_it(seed)
    assert client.get(KEY).outcome == FAILED
    assert not client.lost_us
    client.cluster.heal()
    for node in client.cluster.hosts:
        client.reconnect(node)
    assert client.get(KEY).value == b"2"


def test_checker_detects_a_session_that_gives_up_a_write_still_held_as_a_hint(seed: int) -> None:
    client = only_fallbacks_have_it(seed)
    reported = client.engine.on_hints
    client.engine.on_hints = lambda now, *, has_hints: reported(now, has_hints=False)  # type: ignore[method-assign]
    with pytest.raises(Broken, match="gives up what node"):
        client.get(KEY)


def test_session_does_not_give_up_a_write_that_only_a_leaving_replica_has(seed: int) -> None:
    cluster = cluster_of(seed, keyspace=Keyspace(name="default", sloppy=False))
    client = Client(cluster, 0)
    leaves, stays, _ = cluster.owners(NAME)
    for other in {*cluster.hosts} - {leaves}:
        cluster.cut(leaves, other)
        cluster.cut(other, leaves)
    cluster.run(5_000_000)
    assert client.put(KEY, b"1", at=leaves, w=1).outcome == OK
    cluster.change(stays, b"leave", RemoveNode(f"n{leaves}"))

    def is_read_elsewhere() -> bool:
        return leaves not in cluster.rows(NAME, stays)[0]

    assert cluster.run(120_000_000, until=is_read_elsewhere)
    assert client.get(KEY, at=stays).outcome == FAILED
    assert not client.lost_us
    cluster.heal()
    assert client.get(KEY).value == b"1"
