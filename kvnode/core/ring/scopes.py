"""Applies the consistency levels to the work that a node does on its own or its clients' behalf."""

from __future__ import annotations

from kvnode.core.ring.quorums import Scope, read_quorums
from kvnode.core.ring.topology import Keyspace, Topology


def node_scope(topology: Topology, number: int) -> Scope:
    """Return the keyspace's level in a node's region. A non-member takes the first member's."""
    return Scope(topology.region_of.get(number) or topology.members[0].region)


def reads_within(topology: Topology, keyspace: Keyspace, region: str) -> bool:
    """Return whether a region is one of several, and reads a keyspace without the others."""
    if not topology.is_multi_region:
        return False
    nodes = read_quorums(topology, 0, keyspace, Scope(region))[0].nodes
    return nodes != topology.current_replicas(0, keyspace.n)


def reads_see_all_writes(topology: Topology, keyspace: Keyspace) -> bool:
    """Return whether a keyspace's read and write quorums overlap, whichever regions use them."""
    is_regional = any(reads_within(topology, keyspace, each.name) for each in topology.regions)
    return keyspace.r + keyspace.w > keyspace.n and not is_regional
