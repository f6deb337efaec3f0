"""The status that members report during rebalancing, and the conditions derived from it.

A partition's FILLING stage ends once every pending replica is reachable and has caught up since it
became an owner. The following HANDING_OVER stage ends once no read of the old preference list can
succeed: in every keyspace, fewer than r of the old owners may still have an earlier epoch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvnode.core.constants import MIN_FREE_BYTES
from kvnode.core.ring.counting import late_in_a_region
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, JournalEnd, Member

Unproven = Mapping[int, Collection[int]]
"""The partitions in which each member may be missing acknowledged writes, by node number."""


class MemberStatus(NamedTuple):
    """A member's latest status report: its epoch, the partitions it has caught up on, its disk
    usage.
    """

    epoch: int
    """The epoch of the member's current topology."""
    proven: frozenset[int] = frozenset()
    """The partitions on which the member has caught up, among those for which a transfer waits on
    it (see `partitions_to_catch_up`).
    """
    bytes: int = 0
    """The number of bytes that the member's data uses on disk."""
    free_bytes: int = 0
    keeps: bool = False
    """Whether the member still has data to hand over: hints, copies of partitions that it no longer
    owns, a conflict log, or a journal that consumers of the change feed may still be reading.
    """
    voter: int = 0
    """The id of the member's data directory (its store id); see
    kvnode.core.ring.topology.Member.voter.
    """
    journal_end: JournalEnd | None = None
    """The end of the member's journal, if the member is leaving a cluster with a change feed."""
    absent: frozenset[int] = frozenset()
    """The peers in memory that the member has not reached for so long that they may be expelled."""
    unproven: frozenset[int] = frozenset()
    """The partitions in which the member may be missing acknowledged writes."""

    @property
    def id(self) -> int:
        """Return 0, because this message has no response."""
        return 0


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The status and reachability of all members, as one of them sees them."""

    statuses: Mapping[int, MemberStatus]
    """The latest status report of each member, including this one, by node number. A member that
    has not reported yet is missing.
    """
    up: Collection[int]
    """The reachable members, including this one."""
    min_free_bytes: int = MIN_FREE_BYTES
    transfer_bytes_per_s: float = float("inf")
    """The configured limit on the rate at which a node receives partitions."""
    copy_s: float = 0.0
    """The minimum time in seconds to transfer one partition, estimated from its number of
    records.
    """

    @property
    def unproven_partitions(self) -> Unproven:
        """The unproven partitions that each member has last reported."""
        return {number: status.unproven for number, status in self.statuses.items()}

    def is_reporting(self, number: int) -> bool:
        """Return whether a member is reachable and has reported its status."""
        return number in self.up and number in self.statuses

    def is_behind(self, number: int, epoch: int) -> bool:
        """Return whether a member is reachable, but has not reported this epoch or a later one."""
        return number in self.up and self._epoch(number) < epoch

    def reaches_majority(self, members: Iterable[Member]) -> bool:
        """Return whether a majority of the voters among these members is reachable."""
        voters = [member.number for member in members if member.votes]
        return 2 * sum(number in self.up for number in voters) > len(voters)

    def copy_bytes(self, topology: Topology) -> int:
        """Return the average size in bytes of one replica of a partition."""
        copies = dict.fromkeys(self.statuses, 0)
        for owners in topology.owner_numbers:
            for number in owners:
                if number in copies:
                    copies[number] += 1
        status = sum(each.bytes for number, each in self.statuses.items() if copies[number])
        return status // max(1, sum(copies.values()))

    def unproven(self, topology: Topology, partition: int) -> tuple[int, ...]:
        """Return the pending replicas that have not caught up on a partition yet."""
        return tuple(
            number
            for number in topology.pending_replicas(partition)
            if not (self.is_reporting(number) and self._is_proven(topology, partition, number))
        )

    def late(self, topology: Topology, partition: int) -> tuple[int, ...]:
        """Return old owners of a moved partition on which a read could still succeed, or ().

        These are at least r nodes of the old preference list that have not reported the epoch in
        which reads switched to the new list, or a majority in a region whose replicas change.
        """
        transfer = topology.transfer(partition)
        assert transfer is not None
        behind = {
            number: None
            for number in transfer.owners
            if number != VACANT and self._epoch(number) < transfer.since
        }
        for keyspace in topology.keyspaces:
            late = tuple(number for number in transfer.owners[: keyspace.n] if number in behind)
            if len(late) >= keyspace.r:
                return late
        kept = topology.owner_numbers[partition]
        return late_in_a_region(topology, transfer.owners, behind, kept=kept)

    def is_drained(self, topology: Topology, number: int) -> bool:
        """Return whether a member owns no partitions and has reported, in the current epoch, that
        it has no data left to hand over.
        """
        status = self.statuses.get(number)
        is_drained = status is not None and status.epoch >= topology.epoch and not status.keeps
        return is_drained and not topology.partitions_of(number)

    def _epoch(self, number: int) -> int:
        status = self.statuses.get(number)
        return status.epoch if status else 0

    def _is_proven(self, topology: Topology, partition: int, number: int) -> bool:
        status = self.statuses[number]
        return status.epoch >= topology.term(partition, number) and partition in status.proven


def partitions_to_catch_up(topology: Topology, number: int) -> tuple[int, ...]:
    """Return the partitions on which this member must catch up before their transfers can advance.

    While a keyspace's n, r or w is changing, these are all of the member's partitions.
    """
    if topology.altering:
        return topology.partitions_of(number)
    moving = (transfer.partition for transfer in topology.transfers)
    return tuple(
        partition for partition in moving if number in topology.pending_replicas(partition)
    )


def has_left_partitions(topology: Topology, number: int) -> bool:
    """Return whether a member is leaving, and owns no partition any more. Costs O(partitions)."""
    member = topology.by_number(number)
    return member is not None and not member.stays and not topology.partitions_of(number)
