"""What a topology is made of: members, keyspaces, and rows of owners on their way; plain data.

Tests: tests/unit/core/ring/test_types.py. Left out: what holds among them
(kvnode.core.ring.topology).
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, NewType

from kvnode.core.keys import stored_name

NodeId = NewType("NodeId", str)

Row = tuple[int, ...]
"""The numbers of a partition's owners, in order."""
NOBODY: Final = 0
"""In a row: the place of a copy that was lost, while there are too few nodes to take it."""


class Resolve(StrEnum):
    """How a keyspace decides between concurrent versions."""

    MAJORITY = "majority"
    NEWEST = "newest"
    SIBLINGS = "siblings"


class Durability(StrEnum):
    """What an acknowledgement promises about a replica's disk."""

    FSYNC = "fsync"
    """The log is synced first: an acknowledged write outlives a power cut."""
    PERIODIC = "periodic"
    """The log is synced soon: an acknowledged write outlives the process, not the power."""


class MemberState(StrEnum):
    """Where a member stands between joining and leaving."""

    JOINING = "joining"
    """It has no vote until it has its partitions: newcomers that die stop nobody."""
    JOINED = "joined"
    LEAVING = "leaving"
    """It votes until it holds nothing any more; then it is no member."""
    WITHDRAWING = "withdrawing"
    """It leaves before it had joined, so it never votes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """One node as all others know it. Its id and number stay when its address changes."""

    id: NodeId
    number: int
    """From 1, small, never reused: owners, votes and files name the member by it."""
    address: str
    """host:port, an IPv6 host in brackets."""
    rack: str = ""
    weight: float = 1.0
    """Its share of partitions, relative to the others'. 0: it owns nothing, and stands in."""
    state: MemberState = MemberState.JOINED
    voter: int = 0
    """Which life of its store has its vote on the next topology (kvnode.core.paxos); 0: that
    with which the cluster was founded."""

    @property
    def votes(self) -> bool:
        """Whether it has a vote on the next topology."""
        return self.state in (MemberState.JOINED, MemberState.LEAVING)

    @property
    def stays(self) -> bool:
        """Whether it is to be a member for good."""
        return self.state in (MemberState.JOINED, MemberState.JOINING)

    @property
    def owns(self) -> bool:
        """Whether it is to have a share of the partitions."""
        return self.stays and self.weight > 0


class TransferStage(StrEnum):
    """How far a partition's copies have moved, or a keyspace's numbers. The names are part of the
    wire."""

    FILLING = "filling"
    """The old row is read, both are written. Ends once who is new in the other one is proven. Both
    are the same where newcomers took the places of copies that are lost: they are in doubt."""
    HANDING_OVER = "handing over"
    """The new row is read, both are written. Ends once no read of the old one can succeed."""


class ReplicationSettings(NamedTuple):
    """How many owners a keyspace has, how many must answer a read, and how many take a write."""

    n: int
    r: int
    w: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Keyspace:
    """A separate space of keys and the rules that hold in it."""

    name: str
    n: int = 3
    r: int = 2
    w: int = 2
    sloppy: bool = True
    resolve: Resolve = Resolve.MAJORITY
    ttl_s: int | None = None
    durability: Durability = Durability.FSYNC
    life: int = 0
    """The epoch that made it; 0: it is as old as the cluster. What is stored carries it, so nothing
    of a keyspace that was dropped is ever read in a later one of the same name."""
    other: ReplicationSettings | None = None
    """Beside n, r and w, by which reads go, while these change: the new ones while it is filling,
    the old ones while it is handed over. A write has to satisfy both."""
    stage: TransferStage | None = None
    """How far that is."""
    since: int = 0
    """The epoch that changed n, r or w last, or began a stage of that; 0: none did."""

    @property
    def numbers(self) -> ReplicationSettings:
        """Return those by which reads go."""
        return ReplicationSettings(self.n, self.r, self.w)

    def r_for(self, asked: int, before: Keyspace) -> int:
        """Return the r of a read that asked for so many when the keyspace had other numbers: what
        was usual then is what is usual now."""
        return self.r if asked == before.r else min(asked, self.n)

    def w_for(self, asked: int, before: Keyspace) -> int:
        """Return the w of a write, as `r_for` does for reads."""
        return self.w if asked == before.w else min(asked, self.n)

    @property
    def copies(self) -> int:
        """How many of a row's owners hold its records."""
        return self.n if self.other is None else max(self.n, self.other.n)

    @property
    def stored(self) -> str:
        """What its records are stored under (kvnode.core.keys)."""
        return stored_name(self.name, self.life)

    def __post_init__(self) -> None:
        assert 1 <= self.r <= self.n, self
        assert 1 <= self.w <= self.n, self
        assert self.ttl_s is None or self.ttl_s > 0, self
        assert (self.other is None) is (self.stage is None), self


class DroppedKeyspace(NamedTuple):
    """A keyspace that is no more."""

    stored: str
    """What its records were stored under."""
    n: int
    epoch: int
    """The one that dropped it."""


class Transfer(NamedTuple):
    """A partition whose copies move: it has two rows of owners for a while."""

    partition: int
    row: Row
    """Beside the row that is read (`Topology.owner_numbers`): the new one while it is filling, the
    old one while it is handed over."""
    stage: TransferStage
    since: int = 0
    """The epoch that began the stage."""


class OwnerTerm(NamedTuple):
    """Since when an owner has been one of a partition without a break."""

    partition: int
    owner: int
    epoch: int


class TargetReplicas(NamedTuple):
    """The row that a partition still has to get."""

    partition: int
    row: Row


class AppliedChange(NamedTuple):
    """A change of the topology, which whoever asks for it again is told of."""

    id: bytes
    epoch: int
    """The one that it made."""
