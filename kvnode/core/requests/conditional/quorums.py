"""The quorums of a Paxos round.

A quorum is the largest of r, w and a majority of the preference list. It therefore intersects every
other Paxos quorum, and the replicas from which a replica catches up after it has lost data.
Fallback nodes never count. The quorum spans all regions, whatever the keyspace's level.

PREPARE needs a quorum of the preference list that reads use. While the partition moves, or the
keyspace's n, r or w changes, ACCEPT needs a quorum of both the old and the new list.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from kvnode.core.keys import Partition
from kvnode.core.ring.quorums import Quorum, Quorums, Scope, majority, quorums, write_quorums
from kvnode.core.ring.topology import Consistency, Keyspace, ReplicationSettings, Topology
from kvnode.core.ring.types import PreferenceList

_GLOBAL = Scope("", Consistency.GLOBAL)


def quorums_of(topology: Topology, partition: Partition, keyspace: Keyspace) -> Quorums:
    """Return the quorums that ACCEPT needs. The first is the one that PREPARE needs."""
    transfer = topology.transfer(partition)
    lists = [topology.owner_numbers[partition], *([transfer.owners] if transfer else ())]
    settings = [keyspace.numbers, *([keyspace.other] if keyspace.other else ())]
    return tuple(_quorum(topology, nodes, numbers) for nodes in lists for numbers in settings)


def plain_quorums(
    topology: Topology,
    partition: Partition,
    keyspace: Keyspace,
    levels: Iterable[Consistency | None],
    usable: Container[int],
) -> Quorums:
    """Return every region's quorums for plain requests, as far as `usable` replicas can meet them.

    They are those of the keyspace's level and of `levels`. A round that also waits for them sees
    all `local` writes, and `local` reads see its result. Paxos does not need them, so a region
    without a majority never stops a round.
    """
    found = [
        quorum
        for level in dict.fromkeys((None, *levels))
        for region in topology.regions
        for quorum in write_quorums(topology, partition, keyspace, Scope(region.name, level))
    ]
    return tuple([each for each in dict.fromkeys(found) if each.count(usable) >= each.needed])


def _quorum(topology: Topology, preference: PreferenceList, numbers: ReplicationSettings) -> Quorum:
    positions = preference[: numbers.n]
    size = max(numbers.r, numbers.w, majority(len(positions)))
    ((nodes, needed),) = quorums(topology, positions, _GLOBAL, size)
    # If the list has too few replicas, all of them together still intersect any other quorum.
    return Quorum(nodes, min(len(nodes), needed))
