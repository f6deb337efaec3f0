"""Chooses the replicas at which a command takes its latches.

Any two majorities of a key's replicas intersect, so nodes need not agree on which are healthy.
While a partition moves or n changes, the choice has a majority of each list of replicas, and so
intersects the choices under the previous and the next topology.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import NamedTuple

from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.ring.types import VACANT


class LatchQuorum(NamedTuple):
    """The nodes for the latches of one partition."""

    nodes: tuple[int, ...]
    lacks_majority: bool = False


def choose_quorum(
    topology: Topology,
    keyspace: Keyspace,
    partition: int,
    own: int,
    is_suspect: Mapping[int, bool],
    in_use: Container[int],
) -> LatchQuorum:
    """Return a majority of a partition's replicas, or else all that are reachable.

    Args:
        topology: The current topology.
        keyspace: The keyspace of the keys.
        partition: The partition of the keys.
        own: This node. It is the only choice if no replica is reachable.
        is_suspect: For each reachable node, whether the failure detector suspects it.
        in_use: The nodes at which the command has a place in the queue, which it prefers to keep.
    """
    transfer = topology.transfer(partition)
    lists = [topology.owner_numbers[partition], *([transfer.owners] if transfer else ())]
    sizes = [keyspace.n, *([keyspace.other.n] if keyspace.other else ())]
    chosen: dict[int, None] = {}
    lacks_majority = False
    for owners in (each[:n] for each in lists for n in sizes):
        needed = majority_of(len(owners) - owners.count(VACANT))
        # Preferring low numbers lets the keys of one command, and competing nodes, meet early.
        reachable = sorted(
            (node for node in owners if node in is_suspect),
            key=lambda node: (is_suspect[node], node not in in_use, node != own, node),
        )
        chosen |= dict.fromkeys(reachable[:needed])
        lacks_majority |= len(reachable) < needed
    return LatchQuorum(tuple(chosen) or (own,), lacks_majority)


def majority_of(replicas: int) -> int:
    """Return the smallest number of replicas that is more than half."""
    return replicas // 2 + 1
