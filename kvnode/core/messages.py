"""What a node hears and says: events in (past facts), messages out (for the runtime to carry).
Events come in batches, one a turn. Messages are plain tuples: the codec makes columns of one frame
of them. Nodes are named by their member number. Instants are monotonic microseconds; `deadline_us`
is on the clock of the node that holds the message.

Tuples rather than frozen dataclasses where there is one for each operation: a third of the cost.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, NewType

from kvnode.core.background_messages import (
    Ask,
    BackgroundRequests,
    BackgroundResponses,
    SettleAsk,
    SettleTell,
    Tell,
)
from kvnode.core.batch import Family
from kvnode.core.clients.results import Detail as Detail
from kvnode.core.clients.results import DigestResult as DigestResult
from kvnode.core.clients.results import Failure as Failure
from kvnode.core.clients.results import GetResult as GetResult
from kvnode.core.clients.results import PutResult as PutResult
from kvnode.core.clients.results import ReplicaReport as ReplicaReport
from kvnode.core.clients.results import ReplyReport as ReplyReport
from kvnode.core.clients.results import SiblingReport as SiblingReport
from kvnode.core.codes import ErrorCode as ErrorCode
from kvnode.core.codes import Outcome as Outcome
from kvnode.core.codes import Status as Status
from kvnode.core.codes import WriteKind as WriteKind
from kvnode.core.keys import StorageKey
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.scan_messages import ClientLists, ListResult, SliceRequest, SliceResponse
from kvnode.core.versions.counter_state import RemoteCounterState
from kvnode.core.versions.dvvset import Context, Record
from kvnode.core.versions.record import Encoded

Instant = NewType("Instant", int)  # monotonic microseconds
NodeNumber = int
SessionId = NewType("SessionId", int)
"""One client's stream at this node."""


# ---- between nodes --------------------------------------------------------------------------


class ReplicaWrite(NamedTuple):
    """Take this state of a key."""

    id: int
    key: StorageKey
    record: Encoded
    deadline_us: Instant
    kind: WriteKind
    version: int
    """Index of the version that is being written (WRITE only)."""
    stand_in_for: NodeNumber = 0
    """The owner for whom the receiver, which is none, is to keep this; 0: it is meant itself."""


class ReplicaWriteReply(NamedTuple):
    """The state is durable here (DONE), or was refused."""

    id: int
    status: Status
    record: Encoded
    """What is held now, where that is another state than was sent; else empty."""
    more: int = 0
    """So many further ids, which follow, are answered likewise: done, and nothing else to say."""


class ReplicaRead(NamedTuple):
    """Say what you hold of a key."""

    id: int
    key: StorageKey
    deadline_us: Instant
    watermark: bytes
    is_stand_in: bool = False
    """The receiver owns nothing of the key: what does it keep for those who do?"""
    core_will_do: bool = False
    """The sender holds a copy: the payload may be left out."""


class ReplicaReadReply(NamedTuple):
    """What is held: durable, and with sound checksums."""

    id: int
    status: Status
    record: Encoded
    """Empty: absent. Or its core alone, if that was asked for."""
    covers: bool
    """Everything up to the request's watermark has been here."""


class ClientGet(NamedTuple):
    """A client's read, checked at the edge."""

    id: int
    key: StorageKey
    keyspace: Keyspace
    r: int
    deadline_us: Instant
    seen: Context
    watermark: bytes
    explain: bool
    epoch: int = 0
    """What this node holds will do, by the topology of this epoch; 0: it will not."""
    sealed: bytes = b""
    """`seen`, as the client holds it."""


class ClientDigest(NamedTuple):
    """A client wants to know whether this owner holds the same as others, by that topology."""

    id: int
    key: StorageKey
    keyspace: Keyspace
    epoch: int


class ClientPut(NamedTuple):
    """A client's write (a delete is a write of nothing), checked at the edge."""

    id: int
    key: StorageKey
    keyspace: Keyspace
    w: int
    deadline_us: Instant
    seen: Context
    is_explicit: bool
    is_delete: bool
    value: bytes
    write_id: bytes
    timestamp: int
    expires_ms: int
    is_increment: bool = False
    is_touch: bool = False
    beside: RemoteCounterState | None = None
    """What other owners hold of a counter; None: they were not asked. It leaves no node."""
    found: Record | None = None  # the same of what is touched


# ---- to clients -----------------------------------------------------------------------------


Result = PutResult | GetResult | DigestResult | Failure
PeerMessage = (
    ReplicaWrite
    | ReplicaWriteReply
    | ReplicaRead
    | ReplicaReadReply
    | ClientPut
    | PutResult
    | Failure
    | Ask
    | Tell
    | SettleAsk
    | SettleTell
    | SliceRequest
    | SliceResponse
    | Ballot
    | MemberStatus
)
"""Between nodes. A ClientPut is one that is forwarded; PutResult and Failure answer it. Requests
with id 0, and no others, are never answered."""


# ---- to the local store ---------------------------------------------------------------------


class Scan(NamedTuple):
    """Read a slice of a range of the local store; `Scanned` answers it in a later turn.

    What comes back is of the instant of the scan: turns may have changed it since.
    """

    id: int
    family: Family
    start: bytes
    end: bytes | None
    limit: int
    is_reverse: bool = False
    keyspace: bytes = b""
    """If not empty, the store may leave out records that are not stored under this keyspace."""


# ---- events ---------------------------------------------------------------------------------


@dataclass(slots=True)
class ClientOps:
    """One frame of a client's operations."""

    session: SessionId
    gets: Sequence[ClientGet]
    puts: Sequence[ClientPut]
    digests: Sequence[ClientDigest] = ()


@dataclass(slots=True)
class PeerRequests:
    """Requests from another node (or, `sender` being this one, from itself)."""

    sender: NodeNumber
    writes: Sequence[ReplicaWrite] = ()
    reads: Sequence[ReplicaRead] = ()
    forwards: Sequence[ClientPut] = ()
    in_runs: bool = False
    """Its sender takes one answer to several writes."""
    epoch: int = 0
    """Of the topology by which its sender went; 0: it is this node itself."""


@dataclass(slots=True)
class PeerReplies:
    """Answers from another node (or from itself, once its log is durable)."""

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
    """The link to a peer is gone; what was unanswered on it will stay so."""

    node: NodeNumber


@dataclass(slots=True)
class PeerSuspect:
    """A peer owes answers and says nothing, or is about to stop: it may still answer."""

    node: NodeNumber


@dataclass(slots=True)
class PeerResponsive:
    """A peer that was silent is there after all."""

    node: NodeNumber


@dataclass(slots=True)
class PeerClock:
    """A peer's physical clock showed this time, in ms since 1970, at this instant of ours."""

    node: NodeNumber
    wall_ms: int
    at: Instant


@dataclass(slots=True)
class SyncedUpTo:
    """The log is durable up to and with this turn."""

    turn: int


@dataclass(slots=True)
class Scanned:
    """A slice that was asked for: fewer pairs than its limit mean that the range ends there, unless
    it was cut. None: something in it cannot be read."""

    id: int
    pairs: list[tuple[bytes, bytes]] | None
    is_cut: bool = False
    """What belongs to more of it does not go into one turn: go on from the last pair."""


@dataclass(slots=True)
class PeerBallots:
    """A member votes on the next topology, or asks for a vote."""

    sender: NodeNumber
    ballots: Sequence[Ballot]


@dataclass(slots=True)
class PeerStatus:
    """A member tells how it stands, for those who have copies move."""

    sender: NodeNumber
    standing: MemberStatus


@dataclass(slots=True)
class TopologyChanged:
    """A newer topology is in force."""

    topology: Topology


@dataclass(slots=True)
class ConflictsRestored:
    """An operator brings entries of the conflict log back, out of a backup."""

    entries: Sequence[tuple[bytes, bytes]]
    """Names and values, as they are stored."""
    id: int
    """Of whoever waits until they are durable."""


Event = (
    ClientOps
    | ClientLists
    | PeerRequests
    | PeerReplies
    | PeerUp
    | PeerDown
    | PeerSuspect
    | PeerResponsive
    | PeerClock
    | SyncedUpTo
    | BackgroundRequests
    | BackgroundResponses
    | Scanned
    | PeerBallots
    | PeerStatus
    | TopologyChanged
    | ConflictsRestored
)


@dataclass(slots=True)
class Outbox:
    """What one turn sends. `held` leaves once everything written so far is durable."""

    peers: dict[NodeNumber, list[PeerMessage]] = field(default_factory=dict)
    clients: dict[SessionId, list[Result]] = field(default_factory=dict)
    held_peers: dict[NodeNumber, list[PeerMessage]] = field(default_factory=dict)
    held_clients: dict[SessionId, list[Result]] = field(default_factory=dict)
    scans: list[Scan] = field(default_factory=list)
    pages: list[tuple[SessionId, ListResult | Failure]] = field(default_factory=list)
    held_restored: list[tuple[int, bool]] = field(default_factory=list)
    """The ids of `ConflictsRestored`, each with whether there was room."""

    @property
    def is_holding(self) -> bool:
        """Whether anything waits for the log."""
        return bool(self.held_peers or self.held_clients or self.held_restored)

    def send(self, node: NodeNumber, message: PeerMessage, *, durable: bool = False) -> None:
        """Queue a message; `durable`: it may leave only after the log is synced up to here."""
        box = self.held_peers if durable else self.peers
        queue = box.get(node)
        if queue is None:
            box[node] = [message]
        else:
            queue.append(message)

    def answer(self, session: SessionId, result: Result, *, durable: bool = False) -> None:
        """Queue a client's answer; `durable`: likewise."""
        box = self.held_clients if durable else self.clients
        box.setdefault(session, []).append(result)
