"""Finds the replicas that are missing although there are nodes that could hold them.

A lost member's position in a preference list stays vacant if no other node can take it at once.
Rebalancing fills it later, with a new node or with an owner from further down the list. The
position stays vacant if that rebalancing is cancelled.
"""

from __future__ import annotations

from collections import Counter

from kvnode.core.ring.region_layout import placed_regions
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, Keyspace, PreferenceList, TransferStage


def vacancies_last(owners: PreferenceList) -> PreferenceList:
    """Return a preference list with its vacant positions moved to the end."""
    return tuple(sorted(owners, key=lambda number: number == VACANT))


def _possible_replicas(topology: Topology) -> int:
    """Return the number of a partition's positions for which there are nodes."""
    owners = Counter(member.region for member in topology.members if member.owns)
    return sum(min(owners[name], replicas) for name, replicas, _ in placed_regions(topology))


def _wanted_n(keyspace: Keyspace) -> int:
    """Return the n that a keyspace is being raised to, or else its current n."""
    return keyspace.copies if keyspace.stage is TransferStage.FILLING else keyspace.n


def under_replicated(topology: Topology) -> list[int]:
    """Return the partitions in which a keyspace has fewer replicas than the members could hold.

    While a keyspace's n is being raised, the replicas that it has yet to gain count as missing.
    """
    possible = _possible_replicas(topology)
    sizes = sorted({(each.n, min(possible, _wanted_n(each))) for each in topology.keyspaces})
    return [
        partition
        for partition in range(topology.partitions)
        if any(len(topology.current_replicas(partition, n)) < wanted for n, wanted in sizes)
    ]
