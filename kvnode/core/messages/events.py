"""The events that a node's core receives and the messages that it sends.

Each turn (iteration of the node's loop) takes a batch of events and produces messages for the
runtime to deliver. Nodes are identified by their member numbers. Instants are monotonic
microseconds, and `deadline_us` refers to the clock of the node that holds the message.

Messages that exist once per operation are named tuples, which cost a third as much to create as
frozen dataclasses.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, NewType

from kvnode.core.base.codes import ErrorCode as ErrorCode
from kvnode.core.base.codes import Outcome as Outcome
from kvnode.core.base.codes import Status as Status
from kvnode.core.base.codes import WriteKind as WriteKind
from kvnode.core.base.instants import Instant as Instant
from kvnode.core.base.leaf_match import LeafMatch
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.background import (
    BackgroundRequests,
    BackgroundResponses,
    ContactReport,
    ContactRequest,
    EvictKeys,
    ExchangeRequest,
    ExchangeResponse,
    KeysUsed,
    SettleRequest,
    SettleResponse,
    SpaceReport,
)
from kvnode.core.messages.feed import ChangesAbandoned, ChangesResult, ClientChanges
from kvnode.core.messages.journal import JournalCopy, JournalRequest, JournalResponse, JournalWake
from kvnode.core.messages.results import Detail as Detail
from kvnode.core.messages.results import DigestResult as DigestResult
from kvnode.core.messages.results import Failure as Failure
from kvnode.core.messages.results import GetResult as GetResult
from kvnode.core.messages.results import PutResult as PutResult
from kvnode.core.messages.results import ReplicaReport as ReplicaReport
from kvnode.core.messages.results import ReplyReport as ReplyReport
from kvnode.core.messages.results import SiblingReport as SiblingReport
from kvnode.core.messages.scans import ClientLists, ListResult, SliceRequest, SliceResponse
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.versions.dvvset import Context
from kvnode.core.versions.record import Encoded
from kvnode.core.writes.operation import ClientWrite as ClientWrite

NodeNumber = int
SessionId = NewType("SessionId", int)
"""Identifies one client's stream on this node."""


# ---- between nodes --------------------------------------------------------------------------


class ReplicaWrite(NamedTuple):
    """Requests that a replica merge `record` into its stored record of the key."""

    id: int
    key: StorageKey
    record: Encoded
    deadline_us: Instant
    kind: WriteKind
    version: int
    """If `kind` is WRITE, the index of the newly written version among the record's siblings."""
    fallback_for: NodeNumber = 0
    """If the receiver is a fallback node, the unreachable replica for which it must store a hint;
    otherwise 0.
    """
    is_admitted: bool = False
    """As in `Moment`."""
    commit: int = 0
    """As in `ClientWrite`."""


class ReplicaWriteReply(NamedTuple):
    """The reply to ReplicaWrite. DONE means that the record is durable."""

    id: int
    status: Status
    record: Encoded
    """The replica's record after the merge, if it differs from the record in the request; otherwise
    empty.
    """
    more: int = 0
    """The reply also acknowledges this many further writes, whose ids directly follow `id`."""
    is_unproven: bool = False
    """Whether the replica may lack earlier writes, so that its acknowledgement counts last."""


class ReplicaRead(NamedTuple):
    """Requests a replica's record of a key."""

    id: int
    key: StorageKey
    deadline_us: Instant
    watermark: bytes
    is_fallback: bool = False
    """Whether the receiver is a fallback node, which answers from its hints."""
    metadata_only: bool = False
    """Whether the reply may omit the values and votes, like a digest read. The coordinator sets
    this if it has a large local copy of the record.
    """
    ballot: bytes = b""
    """If not empty, the read is a Paxos PREPARE with this ballot
    (kvnode.core.requests.conditional).
    """


class ReplicaReadReply(NamedTuple):
    """The reply to ReplicaRead. The returned record is durable and has valid checksums."""

    id: int
    status: Status
    record: Encoded
    """The record, or only its metadata if the request set `metadata_only`. It is empty if the key
    is absent.
    """
    covers: bool
    """Whether the replica has seen every write in the request's watermark, which summarizes the
    writes that the client's session has seen.
    """
    marks: bytes = b""
    """In a reply to PREPARE, the partition's acceptor state (kvnode.core.replica.paxos_marks)."""
    is_behind: bool = False
    """Whether another node may hold hints for the replica, so that its reply counts last."""
    is_lost: bool = False
    """Whether the replica lacks the key, in a range that no replica can vouch for."""


class ClientGet(NamedTuple):
    """A client's read, which has already been validated."""

    id: int
    key: StorageKey
    keyspace: Keyspace
    r: int
    deadline_us: Instant
    seen: Context
    watermark: bytes
    explain: bool
    epoch: int = 0
    """The client's topology epoch if the client contacts the replicas itself (a direct read), or 0
    if this node must coordinate a quorum read.
    """
    sealed: bytes = b""
    """The causal context of the field `seen` in its encoded and signed form, as the client sent
    it.
    """
    with_header: bool = False
    """Whether the result gets `Detail.header`. Otherwise a read of a typed key fails."""
    scope: Scope | None = None
    """If set, it decides the quorums instead of `r`. Otherwise the read needs r of all replicas."""
    at_ms: int = 0
    """As in `Moment`."""
    is_use: bool = True
    """Whether the read counts for the order of eviction."""
    with_versions: bool = False
    """Whether the result gets `Detail.versions`."""
    accepts_loss: bool = False
    """Whether a key that may have been lost counts as absent (kvnode.core.replica.lost_ranges)."""
    match: LeafMatch | None = None
    """Lets this node's own record stand for the quorum, as long as the match holds."""


class ClientDigest(NamedTuple):
    """A client's request for the hash of this replica's record.

    A client sends this request when it compares the replicas itself instead of using a coordinator
    (a direct read).
    """

    id: int
    key: StorageKey
    keyspace: Keyspace
    epoch: int


# ---- to clients -----------------------------------------------------------------------------


Result = PutResult | GetResult | DigestResult | Failure
PeerMessage = (
    ReplicaWrite
    | ReplicaWriteReply
    | ReplicaRead
    | ReplicaReadReply
    | ClientWrite
    | PutResult
    | Failure
    | ExchangeRequest
    | ExchangeResponse
    | SettleRequest
    | SettleResponse
    | SliceRequest
    | SliceResponse
    | JournalRequest
    | JournalCopy
    | JournalResponse
    | JournalWake
    | KeysUsed
    | EvictKeys
    | SpaceReport
    | ContactRequest
    | ContactReport
    | Ballot
    | MemberStatus
)
"""Any message between nodes. A ClientWrite here is a write forwarded to another coordinator, which
replies with PutResult or Failure. Every request gets a response, unless the request's id is 0.
"""


# ---- to the local store ---------------------------------------------------------------------


# ---- events ---------------------------------------------------------------------------------


@dataclass(slots=True)
class ClientOps:
    """An event: a batch of operations that one client sent together in one frame."""

    session: SessionId
    gets: Sequence[ClientGet]
    puts: Sequence[ClientWrite]
    digests: Sequence[ClientDigest] = ()


@dataclass(slots=True)
class PeerRequests:
    """An event: replica reads, replica writes and forwarded writes from one node, which may be this
    node itself.
    """

    sender: NodeNumber
    writes: Sequence[ReplicaWrite] = ()
    reads: Sequence[ReplicaRead] = ()
    forwards: Sequence[ClientWrite] = ()


@dataclass(slots=True)
class PeerReplies:
    """An event: replies from another node, or from this node once its write-ahead log is
    durable.
    """

    sender: NodeNumber
    writes: Sequence[ReplicaWriteReply] = ()
    reads: Sequence[ReplicaReadReply] = ()
    forwards: Sequence[PutResult | Failure] = ()


@dataclass(slots=True)
class PeerUp:
    """The link to a peer is open in both directions."""

    node: NodeNumber


@dataclass(slots=True)
class PeerDown:
    """The link to a peer is lost. Its outstanding requests will get no response."""

    node: NodeNumber


@dataclass(slots=True)
class PeerSuspect:
    """An event: a peer is unresponsive or shutting down, but is not yet considered down."""

    node: NodeNumber


@dataclass(slots=True)
class PeerResponsive:
    """A suspected peer is responding again."""

    node: NodeNumber


@dataclass(slots=True)
class ContactLost:
    """An event: this node has not served its peers for a while, although its links may be open."""


@dataclass(slots=True)
class PeerClock:
    """A reading of a peer's wall clock in ms since 1970, taken at this node's instant `at`."""

    node: NodeNumber
    wall_ms: int
    at: Instant
    agreed_ms: tuple[int, ...] = ()
    """The peer's agreed times at that instant (kvnode.core.membership.liveness.clock_skew)."""


@dataclass(slots=True)
class PeerRoundTrip:
    """An event: the measured round trip to a peer in another region has changed."""

    node: NodeNumber
    microseconds: int


@dataclass(slots=True)
class SyncedUpTo:
    """An event: the write-ahead log is durable for all write batches up to number `turn`."""

    turn: int


@dataclass(slots=True)
class Resume:
    """An event that a node sends to itself, so that a task continues in a later turn.

    That turn has read the records of `keys`. See kvnode.core.tasks.steps.Fetch.
    """

    id: int
    keys: Sequence[StorageKey] = ()
    with_traces: bool = False
    incoming: Sequence[bytes] = ()


@dataclass(slots=True)
class PeerBallots:
    """A member's Paxos messages about the next topology."""

    sender: NodeNumber
    ballots: Sequence[Ballot]


@dataclass(slots=True)
class PeerStatus:
    """An event: a member has reported its epoch, catch-up progress and disk usage, on which
    rebalancing bases its steps.
    """

    sender: NodeNumber
    status: MemberStatus


@dataclass(slots=True)
class TopologyChanged:
    """A newer topology has been installed."""

    topology: Topology


@dataclass(slots=True)
class ConflictsRestored:
    """An operator is restoring conflict log entries from a backup."""

    entries: Sequence[tuple[bytes, bytes]]
    """The stored keys and values of the conflict log entries."""
    id: int
    """The id of the restore request, which is answered once the entries are durable."""


Event = (
    ClientOps
    | ClientLists
    | ClientChanges
    | ChangesAbandoned
    | PeerRequests
    | PeerReplies
    | PeerUp
    | PeerDown
    | PeerSuspect
    | PeerResponsive
    | ContactLost
    | PeerClock
    | PeerRoundTrip
    | SyncedUpTo
    | BackgroundRequests
    | BackgroundResponses
    | Resume
    | PeerBallots
    | PeerStatus
    | TopologyChanged
    | ConflictsRestored
)


@dataclass(slots=True)
class Outbox:
    """The messages that one turn (iteration of the node's loop) sends.

    Messages in the `held_` fields are sent only once all writes so far are durable.
    """

    peers: dict[NodeNumber, list[PeerMessage]] = field(default_factory=dict)
    clients: dict[SessionId, list[Result]] = field(default_factory=dict)
    held_peers: dict[NodeNumber, list[PeerMessage]] = field(default_factory=dict)
    held_clients: dict[SessionId, list[Result]] = field(default_factory=dict)
    resumes: list[Resume] = field(default_factory=list)
    """The events that the runtime is to submit to this node."""
    pages: list[tuple[SessionId, ListResult | Failure]] = field(default_factory=list)
    changes: tuple[tuple[SessionId, ChangesResult | Failure], ...] = ()
    """The responses to calls of the change feed."""
    held_restored: list[tuple[int, bool]] = field(default_factory=list)
    """The id of each `ConflictsRestored` event, and whether the conflict log had space for the
    event's entries.
    """
    proven: tuple[Partition, ...] = ()
    """The partitions in which this node has just caught up with all acknowledged writes."""
    scrubbed: tuple[tuple[StorageKey, bytes], ...] = ()
    """The records that the scrub has just read and found valid, with their keys."""
    touched: list[tuple[StorageKey, bytes]] = field(default_factory=list)
    """Each key and value that an operation, such as a touch, has read and will store again."""
    evicted: tuple[StorageKey, ...] = ()
    """The keys whose live values this node has just evicted."""

    @property
    def is_holding(self) -> bool:
        """Whether any message is waiting for the write-ahead log to be synced."""
        return bool(self.held_peers or self.held_clients or self.held_restored)

    def send(self, node: NodeNumber, message: PeerMessage, *, durable: bool = False) -> None:
        """Queue a message for a node. With `durable`, the message is held until the write-ahead log
        has been synced.
        """
        box = self.held_peers if durable else self.peers
        queue = box.get(node)
        if queue is None:
            box[node] = [message]
        else:
            queue.append(message)

    def answer(self, session: SessionId, result: Result, *, durable: bool = False) -> None:
        """Queue a result for a client. With `durable`, the result is held until the write-ahead log
        has been synced.
        """
        box = self.held_clients if durable else self.clients
        box.setdefault(session, []).append(result)
