"""Step-by-step scenarios of anti-entropy, catching up and tombstone reaping in whole clusters."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.messages.events import NodeNumber, PeerMessage, ReplicaWrite, WriteKind
from kvnode.core.ring.topology import Durability, Keyspace
from kvnode.core.versions.dvvset import EMPTY
from tests.sim.checks.checker import FAILED, OK
from tests.sim.scenarios.clusters import (
    CONVERGE_US,
    KEY,
    NAME,
    REAP_US,
    SLOPPY,
    STRICT,
    cluster_of,
    converge,
    held,
    reaped_everywhere,
    values,
)
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

SECOND_US = 1_000_000


def repaired(cluster: Cluster) -> int:
    """Return the number of keys that anti-entropy has repaired so far."""
    incarnations = [host.incarnation for host in cluster.hosts.values()]
    return sum(
        incarnation.background.schedule.progress.repaired
        for incarnation in incarnations
        if incarnation is not None
    )


def reader(cluster: Cluster, number: int) -> Client:
    """Return a session that has seen nothing."""
    return Client(cluster, 100 + number)


def assert_gone(cluster: Cluster) -> None:
    """Assert that a read through each replica finds no value."""
    for at, node in enumerate(cluster.owners(NAME)):
        read = reader(cluster, at).get(KEY, at=node)
        assert (read.outcome, read.value) == (OK, None), cluster.seed


def is_repair(message: PeerMessage) -> bool:
    return isinstance(message, ReplicaWrite) and message.kind is WriteKind.REPAIR


# ---- convergence ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("what", ["value", "tombstone", "absent"])
def test_differing_replicas_converge_and_then_repairs_fall_to_zero(seed: int, what: str) -> None:
    cluster = cluster_of(seed, keyspace=STRICT)
    a, _, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    if what != "absent":
        client.put(KEY, b"old", at=a)
        cluster.run(50_000)
    cluster.isolate(c)
    cluster.run(2 * SECOND_US)
    write = client.delete(KEY, at=a) if what == "tombstone" else client.put(KEY, b"new", at=a)
    assert write.outcome == OK
    before = held(cluster, c)
    cluster.run(10_000)
    assert held(cluster, c) == before != held(cluster, a)
    cluster.heal()
    converge(cluster)
    if what == "tombstone":
        assert_gone(cluster)
    else:
        assert values(held(cluster, c)) == [b"new"]
    cluster.run(REAP_US)
    converge(cluster)
    settled = repaired(cluster)
    assert settled >= 1
    cluster.run(60 * SECOND_US)
    assert repaired(cluster) == settled


@pytest.mark.slow
def test_anti_entropy_under_load_repairs_and_deletes_nothing(seed: int) -> None:
    cluster = cluster_of(seed)
    clients = [Client(cluster, number) for number in range(4)]
    written: dict[bytes, bytes] = {}
    chance = cluster.chance("load")
    for count in range(600):
        key = b"k%d" % chance.randrange(12)
        write = clients[count % 4].put(key, b"v%d" % count)
        assert write.outcome == OK
        written[key] = b"v%d" % count
        cluster.run(chance.randrange(60_000))
    assert cluster.now_us > 20 * SECOND_US
    assert repaired(cluster) == 0
    for key, value in written.items():
        assert reader(cluster, 0).get(key).value == value
    cluster.run(30 * SECOND_US)
    converge(cluster)
    assert repaired(cluster) == 0


def test_delayed_anti_entropy_repair_does_not_undo_a_newer_write(seed: int) -> None:
    # A repair must be merged with the record, never overwrite it.
    cluster = cluster_of(seed, keyspace=STRICT)
    a, _, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    client.put(KEY, b"old", at=a)
    cluster.run(50_000)
    cluster.isolate(c)
    cluster.run(2 * SECOND_US)
    client.put(KEY, b"middle", at=a)
    for other in cluster.hosts:
        if other != c:
            cluster.network.links[other, c].holds = is_repair
    cluster.heal()
    cluster.run(20 * SECOND_US)
    assert values(held(cluster, c)) == [b"old"]
    client.put(KEY, b"new", at=a)
    cluster.run(50_000)
    for other in cluster.hosts:
        if other != c:
            cluster.network.release(other, c)
    cluster.run(50_000)
    assert values(held(cluster, c)) == [b"new"]
    converge(cluster)
    assert reader(cluster, 0).get(KEY, at=c).value == b"new"


# ---- deletes ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.long
def test_value_deleted_while_a_replica_was_down_stays_deleted_and_is_reaped(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    client.put(KEY, b"v", at=a)
    cluster.run(50_000)
    cluster.hosts[c].kill()
    cluster.run(2 * SECOND_US)
    assert client.delete(KEY, at=a).outcome == OK
    cluster.run(600 * SECOND_US)
    assert held(cluster, a) != EMPTY  # not reaped until the third replica has it
    cluster.hosts[c].start()
    converge(cluster)
    assert_gone(cluster)
    cluster.run(REAP_US)
    assert reaped_everywhere(cluster)
    assert_gone(cluster)
    for node in (a, b, c):
        assert cluster.hosts[node].engine.scan(Family.TOMBSTONES, b"", None, 9) == []


@pytest.mark.slow
def test_late_hinted_tombstone_does_not_delete_a_newer_value(seed: int) -> None:
    cluster = cluster_of(seed, keyspace=SLOPPY)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    client.put(KEY, b"v", at=a)
    cluster.run(50_000)
    cluster.isolate(c)
    cluster.run(2 * SECOND_US)
    assert client.delete(KEY, at=a).outcome == OK
    cluster.run(50_000)
    (fallback,) = [
        n
        for n, host in cluster.hosts.items()
        if host.incarnation and host.incarnation.hints.pending
    ]
    cluster.heal()
    cluster.isolate(fallback)
    cluster.run(REAP_US + CONVERGE_US, until=lambda: reaped_everywhere(cluster))
    assert reaped_everywhere(cluster)
    assert Client(cluster, 1).put(KEY, b"new", at=b).outcome == OK
    cluster.heal()
    cluster.run(30 * SECOND_US)
    converge(cluster)
    assert values(held(cluster, c)) == [b"new"]
    assert reader(cluster, 0).get(KEY, at=c).value == b"new"


def cut_off_fallback(cluster: Cluster) -> NodeNumber:
    """Store a hint for KEY on a fallback node, isolate that node, and return its number."""
    a, _, c = cluster.owners(NAME)
    cluster.isolate(c)
    cluster.run(2 * SECOND_US)
    assert Client(cluster, 0).put(KEY, b"v", at=a).outcome == OK
    cluster.run(50_000)
    (fallback,) = [
        n
        for n, host in cluster.hosts.items()
        if host.incarnation and host.incarnation.hints.pending
    ]
    cluster.heal()
    cluster.isolate(fallback)
    cluster.run(2 * SECOND_US)
    return fallback


@pytest.mark.slow
def test_hint_that_outlived_the_reaped_tombstone_resurrects_nothing(seed: int) -> None:
    cluster = cluster_of(seed, keyspace=SLOPPY)
    fallback = cut_off_fallback(cluster)
    a, _, _ = cluster.owners(NAME)
    deleter = Client(cluster, 1)
    assert deleter.get(KEY, at=a).value == b"v"
    assert deleter.delete(KEY, at=a).outcome == OK
    cluster.run(REAP_US + CONVERGE_US, until=lambda: reaped_everywhere(cluster))
    assert reaped_everywhere(cluster)  # despite the undelivered hint
    assert cluster.hosts[fallback].incarnation is not None
    cluster.heal()
    for _ in range(30):
        cluster.run(SECOND_US)
        assert_gone(cluster)
    cluster.run(60 * SECOND_US)
    converge(cluster)
    assert reaped_everywhere(cluster)


@pytest.mark.slow
def test_restored_disk_image_does_not_resurrect_a_reaped_value(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    client.put(KEY, b"v", at=a)
    cluster.run(50_000)
    image = cluster.hosts[c].disk.image()
    assert client.delete(KEY, at=a).outcome == OK
    cluster.run(REAP_US + CONVERGE_US, until=lambda: reaped_everywhere(cluster))
    assert reaped_everywhere(cluster)
    cluster.hosts[c].kill()
    cluster.hosts[c].restore(image)
    cluster.hosts[c].start()
    assert_gone(cluster)
    converge(cluster)
    assert reaped_everywhere(cluster)
    assert Client(cluster, 3).put(KEY, b"new", at=c).outcome == OK
    cluster.hosts[b].kill()
    cluster.run(2 * SECOND_US)
    assert reader(cluster, 4).get(KEY, at=a).value == b"new"  # c is proven and counts towards r


@pytest.mark.slow
def test_put_with_an_old_context_does_not_resurrect_a_reaped_value(seed: int) -> None:
    # Only the client's new value exists afterwards.
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    client, old = Client(cluster, 0), Client(cluster, 1)
    client.put(KEY, b"v", at=a)
    read = old.get(KEY, at=b)
    assert client.delete(KEY, at=a).outcome == OK
    cluster.run(REAP_US + CONVERGE_US, until=lambda: reaped_everywhere(cluster))
    assert reaped_everywhere(cluster)
    assert old.put(KEY, b"new", context=read, at=b).outcome == OK
    converge(cluster)
    for node in cluster.owners(NAME):
        assert values(held(cluster, node)) == [b"new"]


# ---- lost disks ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_wiped_node_does_not_count_towards_r_until_it_has_caught_up(seed: int) -> None:
    cluster = cluster_of(seed)
    client = Client(cluster, 0)
    names = [b"k%d" % number for number in range(60)]
    for name in names:
        assert client.put(name, b"v " + name).outcome == OK
    cluster.run(50_000)
    a, b, c = cluster.owners(NAME)
    cluster.hosts[b].kill()
    cluster.hosts[c].kill()
    cluster.hosts[c].wipe()
    cluster.hosts[c].start()
    cluster.run(20 * SECOND_US)
    host = cluster.hosts[c].incarnation
    assert host is not None
    partition = host.replica.trees.partition_of(NAME)
    assert not host.replica.proofs.is_proven(partition)  # b may hold writes that c acknowledged
    assert reader(cluster, 0).get(KEY, at=a).outcome == FAILED
    cluster.hosts[b].start()
    began = cluster.now_us
    converge(cluster)
    assert cluster.now_us - began < 120 * SECOND_US
    assert host.replica.is_proven
    cluster.hosts[a].kill()
    cluster.run(2 * SECOND_US)
    for at, name in enumerate(names):
        assert reader(cluster, at).get(name, at=c).value == b"v " + name


@pytest.mark.slow
def test_power_lost_everywhere_loses_no_write_and_needs_no_operator(
    seed: int,
) -> None:
    keyspace = Keyspace(name="default", durability=Durability.FSYNC)
    cluster = cluster_of(seed, keyspace=keyspace)
    client = Client(cluster, 0)
    names = [b"k%d" % number for number in range(40)]
    for name in names:
        assert client.put(name, b"v " + name).outcome == OK
    for host in cluster.hosts.values():
        host.kill(keeps=False)
        host.mark_unproven()  # as if it were unknown what their logs had lost
    for host in cluster.hosts.values():
        host.start()
    converge(cluster)
    for at, name in enumerate(names):
        assert reader(cluster, at).get(name).value == b"v " + name
