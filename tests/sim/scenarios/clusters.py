"""Ready-made clusters for the scenarios, and functions that inspect them or wait for a state."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.messages.events import (
    NodeNumber,
)
from kvnode.core.replica.hints import split_hint_key
from kvnode.core.requests.quorum.replication import Replication
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.topology import Keyspace, Resolve, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.record import decode
from tests.sim.checks.checker import OK, UNCERTAIN
from tests.sim.world.client import DEADLINE_US, Client
from tests.sim.world.cluster import Cluster

MS = 1_000
S = 1_000_000
KEY = b"k"
NAME = encode_key("default", KEY)
SIBLINGS = Keyspace(name="default", sloppy=False, resolve=Resolve.SIBLINGS)
STRICT = Keyspace(name="default", sloppy=False)
SLOPPY = Keyspace(name="default", sloppy=True)
CONVERGE_US = 120 * S
"""The time within which a wiped node must have caught up."""
REAP_US = 100 * S
LATEST_US = 200 * S


def peer_states(cluster: Cluster) -> dict[tuple[NodeNumber, NodeNumber], PeerState]:
    """Return each running node's view of each peer."""
    return {
        (here, there): host.links.peer_state(there)
        for here, host in cluster.hosts.items()
        for there in cluster.hosts
        if here != there and host.links is not None
    }


def idle_cluster_of(seed: int, *, sloppy: bool = True) -> Cluster:
    """Return a cluster of five nodes that have been up and idle for a while."""
    cluster = Cluster(seed, keyspace=Keyspace(name="default", sloppy=sloppy))
    cluster.run(5 * S)
    assert all(peer_state is PeerState.UP for peer_state in peer_states(cluster).values())
    return cluster


def cluster_of(
    seed: int, *, keyspace: Keyspace | None = None, limits: Limits | None = None
) -> Cluster:
    """Return a cluster of five linked nodes."""
    cluster = Cluster(seed, keyspace=keyspace, limits=limits)
    cluster.run(10_000)
    return cluster


def relink(cluster: Cluster) -> None:
    """Restore all links, which resets their connections, and wait until running nodes relink."""
    cluster.heal()
    cluster.run(10_000)
    incarnations = [
        host.incarnation for host in cluster.hosts.values() if host.incarnation is not None
    ]
    others = len(incarnations) - 1
    assert cluster.run(
        5_000_000,
        until=lambda: all(
            len(incarnation.coordinator.reachable) == others for incarnation in incarnations
        ),
    )


def held(cluster: Cluster, node: NodeNumber, key: StorageKey = NAME) -> Record:
    """Return a node's stored record of a key."""
    (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [key])
    assert data is None or isinstance(data, bytes)
    return decode(key, data) if data else EMPTY


def values(record: Record) -> list[bytes]:
    return sorted(version.value for version in record.versions)


def holds(cluster: Cluster, node: NodeNumber, value: bytes) -> bool:
    """Return whether a node's record of KEY contains this value."""
    (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [NAME])
    return isinstance(data, bytes) and value in [v.value for v in decode(NAME, data).versions]


def conflicted(seed: int, *, limits: Limits | None = None) -> tuple[Cluster, list[NodeNumber]]:
    """Return a cluster with A on two replicas and a concurrent B only on the third."""
    cluster = cluster_of(seed, limits=limits)
    a, b, c = cluster.owners(NAME)
    for other in (a, b):
        cluster.network.links[other, c].holds = lambda _: True
    assert Client(cluster, 90).put(KEY, b"A", at=a).outcome == OK
    for other in (a, b):
        cluster.network.forget(other, c)
        cluster.network.links[c, other].holds = lambda _: True
    blind = Client(cluster, 91, restamps=False)
    blind.prefers = c
    write = blind.put(KEY, b"B", wait=False)
    cluster.run(2 * DEADLINE_US)
    assert write.outcome == UNCERTAIN
    for other in (a, b):
        cluster.network.forget(c, other)
    return cluster, [a, b, c]


def converge(cluster: Cluster) -> None:
    """Run until all replicas are equal, and check their hash trees."""
    cluster.run(CONVERGE_US, until=cluster.are_owners_equal)
    assert cluster.are_owners_equal(), f"seed {cluster.seed}: owners stay different"
    for host in cluster.hosts.values():
        host.check_trees()


def reaped_everywhere(cluster: Cluster) -> bool:
    return all(held(cluster, node) == EMPTY for node in cluster.owners(NAME))


def sloppy_cluster_of(seed: int, *, keyspace: Keyspace = SLOPPY, nodes: int = 5) -> Cluster:
    """Return a cluster of linked nodes."""
    cluster = Cluster(seed, keyspace=keyspace, nodes=nodes)
    cluster.run(10_000)
    return cluster


def places(cluster: Cluster) -> tuple[list[NodeNumber], list[NodeNumber]]:
    """Return the key's replicas and its fallback nodes."""
    owners = list(cluster.owners(NAME))
    return owners, [node for node in cluster.hosts if node not in owners]


def kept_for(cluster: Cluster, node: NodeNumber) -> list[tuple[NodeNumber, StorageKey]]:
    """Return the hints in a node's store."""
    pairs = cluster.hosts[node].engine.scan(Family.HINTS, b"", None, 100)
    return [split_hint_key(name) for name, _ in pairs]


def pending(cluster: Cluster) -> int:
    return sum(len(kept_for(cluster, node)) for node in cluster.hosts)


def deliver_hints(cluster: Cluster) -> None:
    cluster.heal()
    assert cluster.run(30 * S, until=lambda: pending(cluster) == 0)


def answer(cluster: Cluster, *, at: NodeNumber | None = None) -> bytes | None:
    """Return the value of a read from all replicas, which must succeed."""
    read = Client(cluster, 80).get(KEY, at=at, r=3)
    assert read.outcome == OK
    return read.value


def logged(cluster: Cluster) -> dict[NodeNumber, list[bytes]]:
    """Return the values in each replica's conflict log."""
    return {
        node: sorted({entry.loser.versions[0].value for entry in cluster.hosts[node].entries()})
        for node in cluster.owners(NAME)
    }


def epochs(cluster: Cluster) -> set[int]:
    return {host.local.topology.epoch for host in cluster.hosts.values() if host.local}


def is_still(topology: Topology) -> bool:
    return not (topology.transfers or topology.goals)


def until(cluster: Cluster, holds: Callable[[], bool]) -> None:
    """Run until a condition holds."""
    message = f"seed {cluster.seed}: {cluster.topology.transfers[:2]}, {cluster.topology.goals[:2]}"
    assert cluster.run(LATEST_US, until=holds), message


def sizes_of_bundles(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that collects the size of every write batch sent from now on."""
    sizes: list[int] = []
    start = Replication.start

    def noted(self: Replication, op: WriteOp) -> None:
        sizes.append(len(op.writes))
        start(self, op)

    monkeypatch.setattr(Replication, "start", noted)
    return sizes
