"""The plain data types that a topology consists of: members, keyspaces and transfers."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, NewType

from kvnode.core.keys import stored_name

NodeId = NewType("NodeId", str)

PreferenceList = tuple[int, ...]
"""A preference list: the numbers of a partition's owners, in order."""
VACANT: Final = 0
"""The placeholder in a preference list for a lost replica that no node is available to replace."""
DEFAULT_REGION: Final = "default"
"""The region of a member that names none."""


def moved_up(old: PreferenceList, new: PreferenceList) -> PreferenceList:
    """Return the owners with an earlier position in `new`, if it only reorders `old`."""
    if old == new or {*old} != {*new}:
        return ()
    return tuple(each for at, each in enumerate(new) if each != VACANT and at < old.index(each))


class Consistency(StrEnum):
    """The replicas for which a request waits. With one region, all levels are the same."""

    LOCAL = "local"
    """A majority of the replicas in the request's region."""
    GLOBAL = "global"
    """r or w of all replicas."""
    EACH = "each"
    """A majority of the replicas in every region."""


class RegionState(StrEnum):
    """A region's state between being added and being removed."""

    JOINING = "joining"
    """The region is receiving its replicas, and cannot form a local quorum yet."""
    JOINED = "joined"
    LEAVING = "leaving"
    """The region is handing its writes over to the other regions."""


class Region(NamedTuple):
    """A group of nodes that holds its own replicas of every key."""

    name: str
    replicas: int
    """The region's replicas of each key. In a cluster's only region, keyspaces choose their n."""
    state: RegionState = RegionState.JOINED


class Resolve(StrEnum):
    """The rule by which a keyspace resolves concurrent versions."""

    MAJORITY = "majority"
    NEWEST = "newest"
    SIBLINGS = "siblings"


class Durability(StrEnum):
    """What an acknowledgement promises about a replica's disk."""

    FSYNC = "fsync"
    """The log is synced before the acknowledgement, so the write survives a power cut."""
    PERIODIC = "periodic"
    """The write-ahead log is synced shortly after the acknowledgement. The write survives a process
    crash, but may be lost in a power cut.
    """


class Evict(StrEnum):
    """What a keyspace does when it has reached its `max_bytes`."""

    NONE = "none"
    """Further writes are refused."""
    LRU = "lru"
    """The least recently used keys are deleted."""


class MemberState(StrEnum):
    """A member's state between joining and leaving the cluster."""

    JOINING = "joining"
    """The member is receiving its partitions. Until it has them it does not vote on topology
    changes, so its failure cannot block them.
    """
    JOINED = "joined"
    LEAVING = "leaving"
    """The member is handing its data over. It still votes on topology changes until it is
    removed.
    """
    WITHDRAWING = "withdrawing"
    """The member is leaving before it had finished joining, so it never votes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A node of the cluster. Its id and number stay the same when its address changes."""

    id: NodeId
    number: int
    """The node number: a small positive integer that is never reused. Preference lists, votes and
    stored data identify the member by it.
    """
    address: str
    """The node's host:port, with an IPv6 host in brackets."""
    region: str = DEFAULT_REGION
    """The member's region, which never changes. Racks are counted within it."""
    rack: str = ""
    weight: float = 1.0
    """The member's share of the partitions, relative to the other members' weights. A member with
    weight 0 owns no partitions and serves only as a fallback node.
    """
    state: MemberState = MemberState.JOINED
    voter: int = 0
    """The id of the data directory (store id) with which this member may vote in Paxos.

    It changes when the member may have lost its Paxos state, for example with its disk; see
    kvnode.core.membership.paxos. 0 stands for the data directory that it had when the cluster was
    created.
    """
    is_expelled: bool = False
    """Whether this member's data is void, because it runs in memory and was away for too long
    (kvnode.core.jobs.rebalance.expulsion). It keeps its partitions and its vote.
    """

    @property
    def votes(self) -> bool:
        """Whether this member votes on the next topology."""
        return self.state in (MemberState.JOINED, MemberState.LEAVING)

    @property
    def stays(self) -> bool:
        """Whether this member is staying in the cluster, as opposed to leaving it."""
        return self.state in (MemberState.JOINED, MemberState.JOINING)

    @property
    def owns(self) -> bool:
        """Whether this member should have a share of the partitions."""
        return self.stays and self.weight > 0


class TransferStage(StrEnum):
    """The stage of a partition's transfer, or of a change of a keyspace's n, r or w.

    The values are part of the wire format.
    """

    FILLING = "filling"
    """The new replicas are receiving the data. Until they have caught up, reads use the old
    preference list and writes go to both. The two lists are equal if the new replicas have replaced
    lost ones.
    """
    HANDING_OVER = "handing over"
    """Reads have switched to the new preference list. Writes still go to both lists, until no read
    of the old list can succeed.
    """


class ReplicationSettings(NamedTuple):
    """A keyspace's replication factor, read quorum, write quorum and consistency level."""

    n: int
    r: int
    w: int
    consistency: Consistency = Consistency.GLOBAL


@dataclass(frozen=True, slots=True, kw_only=True)
class Keyspace:
    """A namespace of keys with its own replication, conflict and expiry settings."""

    name: str
    n: int = 3
    r: int = 2
    w: int = 2
    consistency: Consistency = Consistency.GLOBAL
    """The default level of requests. It changes in the same stages as n, r and w."""
    home: str = ""
    """The region in which conditional calls are proposed, or "" for the first region."""
    sloppy: bool = True
    resolve: Resolve = Resolve.MAJORITY
    ttl_s: int | None = None
    durability: Durability = Durability.FSYNC
    isolate_commands: bool = True
    """Whether Redis commands take latches at their keys' replicas (kvnode.core.requests.latches).
    """
    feed_s: int = 0
    """The seconds for which the change feed retains changes, or 0 if there is no feed."""
    feed_since: int = 0
    """The epoch that last turned the feed on, or 0 if it is off or as old as the cluster."""
    notify_keyspace_events: str = ""
    """The flags that select Redis's keyspace notifications."""
    max_bytes: int = 0
    """The limit on the live keys and values that each node holds, or 0 if there is none."""
    evict: Evict = Evict.NONE
    """The eviction policy, which has no effect without `max_bytes`."""
    generation: int = 0
    """The keyspace's generation: the epoch that created or last flushed it, or 0 if it is as old as
    the cluster. Storage keys include it, so a later generation never reads this one's data.
    """
    flushed: bool = False
    """Whether a flush began this generation. The earlier ones are not listed anywhere
    (kvnode.core.replica.dropped).
    """
    other: ReplicationSettings | None = None
    """While n, r or w is changing, the set of values that reads do not use; otherwise None.

    It is the new set in the FILLING stage and the old set in the HANDING_OVER stage. Writes must
    satisfy both sets.
    """
    stage: TransferStage | None = None
    """The stage of the change of n, r or w, if one is in progress."""
    since: int = 0
    """The epoch in which n, r or w last changed or, during a change, in which the current stage
    began. It is 0 if they have never changed.
    """

    @property
    def numbers(self) -> ReplicationSettings:
        """The n, r, w and level that reads currently use."""
        return ReplicationSettings(self.n, self.r, self.w, self.consistency)

    def r_for(self, requested: int, before: Keyspace) -> int:
        """Return the r to use now for a read that chose `requested` under the settings `before`.

        A read that used the old default gets the new default. Any other r is capped at the new n.
        """
        return self.r if requested == before.r else min(requested, self.n)

    def w_for(self, requested: int, before: Keyspace) -> int:
        """Return the w to use now for a write that chose `requested` under the settings `before`.

        A write that used the old default gets the new default. Any other w is capped at the new n.
        """
        return self.w if requested == before.w else min(requested, self.n)

    @property
    def copies(self) -> int:
        """The number of owners that store this keyspace's records: n or, while n changes, the
        larger of the old and the new n.
        """
        return self.n if self.other is None else max(self.n, self.other.n)

    @property
    def stored(self) -> str:
        """The keyspace's name in storage keys, which includes its generation (kvnode.core.keys)."""
        return stored_name(self.name, self.generation)

    def __post_init__(self) -> None:
        assert 1 <= self.r <= self.n, self
        assert 1 <= self.w <= self.n, self
        assert self.ttl_s is None or self.ttl_s > 0, self
        assert (self.other is None) is (self.stage is None), self


KEYSPACE_SETTINGS: Final = (
    "n", "r", "w", "sloppy", "resolve", "ttl_s", "durability", "isolate_commands", "feed_s",
    "notify_keyspace_events", "max_bytes", "evict", "consistency", "home",
)  # fmt: skip
"""The fields of `Keyspace` that an operator sets."""


class DroppedKeyspace(NamedTuple):
    """A keyspace that has been dropped."""

    stored: str
    """The keyspace's name in storage keys, which includes its generation."""
    n: int
    epoch: int
    """The epoch that dropped it."""
    flushed: bool = False
    """Whether it had been flushed, so that this entry also stands for earlier generations."""


class Transfer(NamedTuple):
    """A partition that is moving, and therefore has two preference lists."""

    partition: int
    owners: PreferenceList
    """The preference list that reads do not use: the new list in the FILLING stage, and the old
    list in the HANDING_OVER stage.
    """
    stage: TransferStage
    since: int = 0
    """The epoch in which the current stage began."""


class OwnerTerm(NamedTuple):
    """The epoch since which a node has owned a partition without interruption."""

    partition: int
    owner: int
    epoch: int


class TargetReplicas(NamedTuple):
    """The preference list to which a partition has yet to move."""

    partition: int
    owners: PreferenceList


class JournalEnd(NamedTuple):
    """The end of a member's journal. A consumer that has read this far has missed none of it."""

    number: int
    """The member's number."""
    journal_id: int
    position: int


class AppliedChange(NamedTuple):
    """A topology change that has been applied, recorded so that a retry gets the same result."""

    id: bytes
    epoch: int
    """The epoch that the change created."""
