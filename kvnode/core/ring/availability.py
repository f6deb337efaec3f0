"""Finds the partitions that lack a quorum, given the nodes that serve and the links between them.

Only replicas count. A fallback node can accept a write, but it cannot serve a key's earlier value.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Set
from typing import NamedTuple

from kvnode.core.ring.member_status import Unproven
from kvnode.core.ring.quorums import (
    Quorum,
    Quorums,
    Scope,
    are_met,
    majority,
    read_quorums,
    write_quorums,
)
from kvnode.core.ring.topology import Keyspace, Topology


class LostQuorums(NamedTuple):
    """The partitions of one keyspace in which some requests cannot reach their quorum."""

    keyspace: str
    partitions: int
    replicas: frozenset[int]
    """The replicas of those partitions."""


def lost_quorums(
    topology: Topology,
    links: Mapping[int, Collection[int]],
    unproven: Unproven,
    full: Set[int] = frozenset(),
) -> list[LostQuorums]:
    """Return the keyspaces in which a partition cannot serve reads, writes or conditional calls.

    Args:
        topology: The cluster's topology.
        links: The peers that each serving node reaches. A link counts if it works both ways.
        unproven: The partitions in which each node does not count for reads.
        full: The nodes that do not count for writes, because they have no space.
    """
    linked = {
        node: {node, *(peer for peer in peers if node in links.get(peer, ()))}
        for node, peers in links.items()
    }
    # A region without a serving node receives no requests.
    scopes = [Scope(region) for region in sorted({topology.region_of[node] for node in links})]
    behind: dict[int, set[int]] = {}
    for node, partitions in unproven.items():
        for partition in partitions:
            behind.setdefault(partition, set()).add(node)
    found = []
    for keyspace in topology.keyspaces:
        lost = []
        for partition in range(topology.partitions):
            replicas = topology.holders(partition, keyspace.copies)
            sides = [linked[node] for node in replicas if node in linked]
            unread = behind.get(partition, set())
            needs = (_needs(topology, partition, keyspace, scope) for scope in scopes)
            if not (sides and all(_can_serve(sides, unread, full, *each) for each in needs)):
                lost.append(replicas)
        if lost:
            found.append(LostQuorums(keyspace.name, len(lost), frozenset[int]().union(*lost)))
    return found


def _needs(
    topology: Topology, partition: int, keyspace: Keyspace, scope: Scope
) -> tuple[Quorums, Quorums]:
    """Return the quorums that need proven replicas, and those in which any replica counts."""
    reads = read_quorums(topology, partition, keyspace, scope)
    if topology.has_conditional_writes:
        replicas = topology.current_replicas(partition, keyspace.n)
        reads += (Quorum(replicas, min(len(replicas), majority(keyspace.n))),)
    return reads, write_quorums(topology, partition, keyspace, scope)


def _can_serve(
    sides: list[set[int]], unread: Set[int], full: Set[int], reads: Quorums, writes: Quorums
) -> bool:
    return any(are_met(reads, side - unread) and are_met(writes, side - full) for side in sides)
