"""Finds the partitions that lack a quorum, given the nodes that serve and the links between them.

Only replicas count. A fallback node can accept a write, but it cannot serve a key's earlier value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Set
from typing import NamedTuple

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.member_status import Unproven
from kvnode.core.ring.quorums import (
    Quorum,
    Quorums,
    Scope,
    are_met,
    majority,
    quorums,
    read_quorums,
    write_quorums,
)
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.ring.types import Consistency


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


def served_partitions(topology: Topology, node: int, linked: Set[int]) -> int:
    """Return the number of partitions in which a node reaches the quorums of ordinary requests.

    The quorums are those of the default keyspace, or those of a `local` keyspace if it fares
    better. No more than a majority of the replicas is required. A stricter quorum, such as w = n
    or `each`, fails on all nodes alike, so it cannot show which nodes clients should avoid.

    Args:
        topology: The cluster's topology.
        node: The number of the node that coordinates the requests.
        linked: The nodes that it reaches, including itself.
    """
    needs = {
        (
            each.n,
            Consistency.LOCAL if is_local else Consistency.GLOBAL,
            min(max(each.r, each.w), majority(each.n)),
        )
        for each in topology.keyspaces
        if (is_local := topology.is_multi_region and each.consistency is Consistency.LOCAL)
        or each.name == DEFAULT_KEYSPACE
    }
    region, lists = node_scope(topology, node).region, Counter(topology.owner_numbers)
    served = (
        sum(
            partitions
            for replicas, partitions in lists.items()
            if are_met(quorums(topology, replicas[:n], Scope(region, level), needed), linked)
        )
        for n, level, needed in sorted(needs)
    )
    return max(served, default=topology.partitions)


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
