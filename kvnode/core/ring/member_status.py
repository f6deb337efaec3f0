"""What members have told of themselves while copies move, and what follows for one partition.

    filling       ends once every newcomer is there and proven in this term
    handing over  ends once no read by the old row can succeed: of no keyspace may r of its owners
                  still be in an epoch older than the stage

Tests: tests/unit/core/ring/test_member_status.py. Left out: the steps that are due then
(kvnode.core.rebalance.steps).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvnode.core.constants import MIN_FREE_BYTES
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, Member


class MemberStatus(NamedTuple):
    """What a member has told last."""

    epoch: int
    """In force there."""
    proven: frozenset[int] = frozenset()
    """Of the partitions that `to_prove` names, those in which it has all that it is to have."""
    bytes: int = 0
    """On its disk."""
    free_bytes: int = 0
    keeps: bool = False
    """Whether it has hints, copies of what it no longer owns, or a conflict log to hand on."""
    voter: int = 0
    """The life of its store, as kvnode.core.ring.topology.Member has it."""

    @property
    def id(self) -> int:
        """Return 0: there is no answer."""
        return 0


@dataclass(frozen=True, slots=True)
class ClusterView:
    """All members, as one of them sees them."""

    standings: Mapping[int, MemberStatus]
    """By number, its own among them; who has told nothing yet is missing."""
    up: Collection[int]
    """Who can be reached, itself among them."""
    min_free_bytes: int = MIN_FREE_BYTES
    copy_s: float = 0.0
    """What one copy takes at least, however small its records: so fast are they compared."""

    def is_here(self, number: int) -> bool:
        """Say whether a member can be reached and has told how it stands."""
        return number in self.up and number in self.standings

    def reaches_most(self, members: Iterable[Member]) -> bool:
        """Say whether more than half of the voters among these can be reached."""
        voters = [member.number for member in members if member.votes]
        return 2 * sum(number in self.up for number in voters) > len(voters)

    def copy_bytes(self, topology: Topology) -> int:
        """Return what one copy of a partition takes, on average."""
        copies = dict.fromkeys(self.standings, 0)
        for row in topology.owner_numbers:
            for number in row:
                if number in copies:
                    copies[number] += 1
        told = sum(each.bytes for number, each in self.standings.items() if copies[number])
        return told // max(1, sum(copies.values()))

    def unproven(self, topology: Topology, partition: int) -> tuple[int, ...]:
        """Return the newcomers that a partition waits for."""
        return tuple(
            number
            for number in topology.newcomers(partition)
            if not (self.is_here(number) and self._is_proven(topology, partition, number))
        )

    def late(self, topology: Topology, partition: int) -> tuple[int, ...]:
        """Return the old owners that are too many in an older epoch: reads of the row that is
        handed over may still succeed."""
        transfer = topology.transfer(partition)
        assert transfer is not None
        behind = {
            number: None
            for number in transfer.row
            if number != NOBODY and self._epoch(number) < transfer.since
        }
        for keyspace in topology.keyspaces:
            late = tuple(number for number in transfer.row[: keyspace.n] if number in behind)
            if len(late) >= keyspace.r:
                return late
        return ()

    def is_empty_handed(self, topology: Topology, number: int) -> bool:
        """Say whether a member owns nothing, and has told in this epoch that it keeps nothing: a
        copy that it still holds is none of what it keeps."""
        told = self.standings.get(number)
        is_told = told is not None and told.epoch >= topology.epoch and not told.keeps
        return is_told and not topology.partitions_of(number)

    def _epoch(self, number: int) -> int:
        told = self.standings.get(number)
        return told.epoch if told else 0

    def _is_proven(self, topology: Topology, partition: int, number: int) -> bool:
        told = self.standings[number]
        return told.epoch >= topology.term(partition, number) and partition in told.proven


def to_prove(topology: Topology, number: int) -> tuple[int, ...]:
    """Return the partitions that wait until this member is proven in them, and while a keyspace
    gets other numbers, all that it holds."""
    if topology.altering:
        return topology.partitions_of(number)
    moving = (transfer.partition for transfer in topology.transfers)
    return tuple(partition for partition in moving if number in topology.newcomers(partition))
