"""The result types that the client returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from kvproto.formats.timestamps import ms_of_hlc
from kvproto.policy.usage import Usage

T = TypeVar("T")
KeyT = TypeVar("KeyT")


class Confidence(StrEnum):
    """How a read chose its result."""

    AGREED = "agreed"
    """r replicas agreed, or one version supersedes all the others."""
    VOTED = "voted"
    """There were concurrent versions, and the one that most replicas accepted (voted for) won."""
    PROVISIONAL = "provisional"
    """There were concurrent versions, and too few replicas responded to be sure which one most
    replicas accepted.
    """
    NEWEST = "newest"
    """There were concurrent versions, and the keyspace picks the newest timestamp."""
    SIBLINGS = "siblings"
    """There were concurrent versions, and the keyspace leaves merging them to the caller."""
    STAND_INS = "stand_ins"
    """All responses agreed, but fewer than r came from primary replicas. Fallback nodes completed
    the quorum.
    """


@dataclass(frozen=True, slots=True)
class Sibling:
    """A version of a key that no other version supersedes.

    Attributes:
        dot: The version's unique id, as "actor:counter".
        value: The value. It is None for a tombstone, and for a value that did not fit in the
            response; the latter never happens in a keyspace with `resolve = "siblings"`.
        timestamp: The hybrid logical clock of the write.
        is_tombstone: Whether the version is a deletion or an expired value.
        expires_ms: The expiry time in milliseconds since 1970, or 0 if there is none.
        has_won: Whether this is the version that the read returned. The others have lost only if
            the keyspace's `resolve` is not "siblings" and no sibling `awaits_merge`.
        awaits_merge: Whether `update` wrote this version and it has not expired. All siblings are
            then kept until a client merges them.
    """

    dot: str
    value: bytes | None
    timestamp: int
    is_tombstone: bool
    expires_ms: int
    has_won: bool
    awaits_merge: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """One replica's part in an explained read.

    Attributes:
        node: The node's id.
        answer: Its response, such as `record`, `absent`, `abstained`, `unreached` or `pending`.
        latency_ms: The time that it took to respond.
        versions: The dots of the versions that it holds.
        vote: The dot of the version that it voted for, or empty.
        is_proven: Whether it has caught up on the partition, so that its response counts towards r.
        is_primary: Whether it is a primary replica rather than a fallback node.
        checksum: The result of verifying its record: `ok`, `failed` or `unknown`.
    """

    node: str
    answer: str
    latency_ms: float
    versions: tuple[str, ...]
    vote: str
    is_proven: bool
    is_primary: bool
    checksum: str


@dataclass(frozen=True, slots=True)
class Explain:
    """How a read with `explain=True` reached its result.

    Attributes:
        rule: The rule that chose the result.
        replicas: What each replica responded.
        repaired: The ids of the nodes that were read-repaired.
    """

    rule: str
    replicas: tuple[ReplicaReport, ...]
    repaired: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Record:
    """A key's value with its causal context and its siblings.

    Attributes:
        value: The winning value. It is None only for an absent key that was read with `explain`.
        context: Covers the winning version and its ancestors. A put with this context replaces
            exactly those, and leaves the other siblings.
        timestamp: The hybrid logical clock of the winning version.
        siblings: All concurrent versions, if there are several or the read was explained.
        votes: For each replica, the dot of the newest version that it voted for.
        confidence: How the winning version was chosen.
        explain: The details of the read, if it was made with `explain=True`.
        repair_failed: Whether a stale replica could not be repaired in time.
        merged: A context that also covers all of `siblings`, for putting their merged value. It
            equals `context` if a sibling was too large to be returned.
    """

    value: bytes | None
    context: bytes
    timestamp: int
    siblings: tuple[Sibling, ...] = ()
    votes: dict[str, str] = field(default_factory=dict)
    confidence: Confidence = Confidence.AGREED
    explain: Explain | None = None
    repair_failed: bool = False
    merged: bytes = b""

    @property
    def written_ms(self) -> int:
        """When the winning version was written, in milliseconds since 1970."""
        return ms_of_hlc(self.timestamp)


class Latest(NamedTuple, Generic[T]):
    """The result of `get_latest`.

    Attributes:
        value: The key's value. A typed view decodes it.
        version: The value's version, to pass to `put_if` or `delete_if`.
        expires_ms: The expiry time in milliseconds since 1970, or 0 if there is none.
    """

    value: T
    version: int
    expires_ms: int


class Claimed(NamedTuple, Generic[KeyT, T]):
    """An entry that `claim` has removed from a collection.

    Attributes:
        key: The entry's key: bytes, or str in a typed view.
        value: The entry's value. A typed view decodes it.
    """

    key: KeyT
    value: T


@dataclass(frozen=True, slots=True)
class Page(Generic[T]):
    """One page of a scan, of a collection or of a table's query.

    Attributes:
        items: The rows, as a loop would return them.
        next: The token to pass as `after=` for the next page, or None if this is the last. It is
            safe in a URL, and works in any process.
    """

    items: list[T]
    next: str | None

    if not TYPE_CHECKING:

        def __bool__(self) -> bool:
            raise TypeError("testing a page is ambiguous: test page.items or page.next")


@dataclass(frozen=True, slots=True)
class BuildProgress:
    """How far one call of a table's `build_indexes` has come.

    Attributes:
        records: The records that it has checked.
        indexed: Those of them that lacked an entry, and have got it.
        removed: The stale entries that it has removed.
        cursor: Pass this to `build_indexes` to continue here. It is "" once the build has ended.
    """

    records: int
    indexed: int
    removed: int
    cursor: str


class Row(NamedTuple):
    """A key with its value and expiry time, as `rows` returns it.

    Attributes:
        key: The key.
        value: The value.
        expires_ms: The expiry time in milliseconds since 1970, or 0 if there is none.
    """

    key: bytes
    value: bytes
    expires_ms: int


@dataclass(frozen=True, slots=True)
class WriteResult:
    """The result of an acknowledged write.

    Attributes:
        context: The causal context that covers this write and the versions that it replaced.
        acked_by: The ids of the nodes that acknowledged the write. They have it on disk, or will
            within `periodic_sync_ms` if the keyspace's durability is `periodic`.
        timestamp: The hybrid logical clock of the write.
        is_weak: Whether too few replicas could respond, so that the quorum needed a fallback node
            or a replica that is catching up. Reads can miss the write while that outage lasts.
    """

    context: bytes
    acked_by: tuple[str, ...]
    timestamp: int
    is_weak: bool = False


@dataclass(frozen=True, slots=True)
class Status:
    """The status that one node reports.

    Attributes:
        node: The node's id.
        cluster: The name of its cluster.
        address: Its address, as "host:port".
        epoch: The epoch of its topology.
        state: Its state, such as `up`, `starting`, `stopping`, `refusing` or `unproven`.
        incarnation: A number that identifies this run of the node's process.
        pid: Its process id.
        version: Its kvnode version.
        records: The number of records that it stores, including tombstones.
        bytes: The size of its data on disk.
        open_conflicts: The number of its keys that have siblings.
        peers: Its view of each other node: `up`, `suspect` or `down`.
        hlc: Its hybrid logical clock.
        wall_ms: Its wall clock, in milliseconds since 1970.
        pending_hints: The number of hints that it stores for other nodes.
        unproven_partitions: The number of partitions on which it has not caught up, so that its
            responses do not count towards r.
        keyspaces: For each keyspace with a size limit, a dict of the node's `bytes`, `hits`,
            `misses`, `hit_rate`, `evictions` and `waiting_tombstones`.
    """

    node: str
    cluster: str
    address: str
    epoch: int
    state: str
    incarnation: int
    pid: int
    version: str
    records: int
    bytes: int
    open_conflicts: int
    peers: dict[str, str]
    hlc: int
    wall_ms: int
    pending_hints: int
    unproven_partitions: int
    keyspaces: dict[str, Usage] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Conflict:
    """A write conflict on one key: either unresolved (open), or resolved and logged (settled).

    Attributes:
        keyspace: The key's keyspace.
        key: The key.
        siblings: All versions of an open conflict, or the losing versions of a settled one.
        votes: For each replica, the id (dot) of the newest version that it accepted.
        settled_ms: When it was resolved, in milliseconds since 1970, or 0 if it is open.
        rule: The rule that decided a settled conflict.
        winner: The winning version of a settled conflict. Its value is empty unless `has_value`.
        has_value: Whether the winner is still stored, so that its value could be returned.
        collection: The key's collection, or empty if it has none.
    """

    keyspace: str
    key: bytes
    siblings: tuple[Sibling, ...]
    votes: dict[str, str]
    settled_ms: int = 0
    rule: str = ""
    winner: Sibling | None = None
    has_value: bool = False
    collection: bytes = b""

    @property
    def is_open(self) -> bool:
        """Whether the conflict is still unresolved, so that the key still has all these
        versions.
        """
        return not self.settled_ms


@dataclass(slots=True)
class Metrics:
    """The counters of one client since it connected.

    Attributes:
        operations: Operations started.
        attempts: Attempts sent, including retries.
        retries: Attempts made after a node refused the operation.
        reroutes: Attempts made after a connection broke or a node stopped responding.
        direct: Reads that the client sent straight to r replicas, without a coordinator.
        hedges: Operations also sent to a second node because the first was unusually slow.
        restamps: Puts repeated with a later timestamp because a replica held a newer version.
        waiting: Operations that are queued at busy nodes, as those nodes last reported.
        overloaded: Operations that the client itself refused because of a limit in `Bounds`.
        uncertain: Writes that ended with an uncertain outcome.
        frames_sent: Messages sent, each of which can hold many operations.
        frames_received: Messages received.
        suspicions: How often a node was suspected because it did not respond to outstanding
            requests.
    """

    operations: int = 0
    attempts: int = 0
    retries: int = 0
    reroutes: int = 0
    direct: int = 0
    hedges: int = 0
    restamps: int = 0
    waiting: int = 0
    overloaded: int = 0
    uncertain: int = 0
    frames_sent: int = 0
    frames_received: int = 0
    suspicions: int = 0
