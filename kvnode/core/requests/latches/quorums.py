"""Chooses the replicas at which a command takes its latches.

Any two majorities of a key's replicas intersect, so nodes need not agree on which are healthy.
While a partition moves or n changes, the choice has a majority of each list of replicas, and so
intersects the choices under the previous and the next topology. In a `local` keyspace only the
replicas in the node's region count, so commands are isolated within each region, unless they ask
for a global majority as well.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import NamedTuple

from kvnode.core.requests.node_order import best_first
from kvnode.core.ring.quorums import Quorum, Scope, quorums
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Consistency, Keyspace, Topology
from kvnode.core.ring.types import VACANT


class LatchQuorum(NamedTuple):
    """The nodes for the latches of one partition."""

    nodes: tuple[int, ...]
    lacks_majority: bool = False
    partner: int = 0
    """The other node, if the majority consists of this node and one peer."""


def choose_quorum(
    topology: Topology,
    keyspace: Keyspace,
    partition: int,
    own: int,
    reachable: Container[int],
    *,
    suspects: Container[int] = (),
    slow: Container[int] = (),
    in_use: Container[int] = (),
    is_global: bool = False,
) -> LatchQuorum:
    """Return a majority of a partition's replicas, or else all that are reachable.

    Args:
        topology: The current topology.
        keyspace: The keyspace of the keys.
        partition: The partition of the keys.
        own: This node. It is the only choice if no replica is reachable.
        reachable: This node, and the peers to which it has a link.
        suspects: The peers that the failure detector suspects.
        slow: The peers whose heartbeats keep being late.
        in_use: The nodes at which the command has a place in the queue, which it prefers to keep.
        is_global: Whether a `local` keyspace also needs a majority of all regions' replicas.
    """
    chosen: dict[int, None] = {}
    lacks_majority = False
    for owners, needed in _majorities(topology, keyspace, partition, own, is_global):
        # Preferring low numbers lets the keys of one command, and competing nodes, meet early.
        nodes = sorted(node for node in owners if node in reachable)
        nodes = best_first(topology, nodes, suspects=suspects, slow=slow, in_use=in_use, near=own)
        chosen |= dict.fromkeys(nodes[:needed])
        lacks_majority |= len(nodes) < needed
    peers = [node for node in chosen if node != own]
    is_pair = own in chosen and len(peers) == 1 and not lacks_majority
    return LatchQuorum(tuple(chosen) or (own,), lacks_majority, peers[0] if is_pair else 0)


def _majorities(
    topology: Topology, keyspace: Keyspace, partition: int, own: int, is_global: bool
) -> Iterator[Quorum]:
    transfer, region = topology.transfer(partition), node_scope(topology, own).region
    for nodes in (topology.owner_numbers[partition], *([transfer.owners] if transfer else ())):
        for settings in filter(None, (keyspace.numbers, keyspace.other)):
            owners, scope = nodes[: settings.n], Scope(region, settings.consistency)
            needed = majority_of(len(owners) - owners.count(VACANT))
            overall, *regional = quorums(topology, owners, scope, needed)
            yield from regional or [overall]  # The regions' majorities add up to an overall one.
            if is_global:
                yield from quorums(topology, owners, Scope(region, Consistency.GLOBAL), needed)


def majority_of(replicas: int) -> int:
    """Return the smallest number of replicas that is more than half."""
    return replicas // 2 + 1
