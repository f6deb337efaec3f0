"""The requests and responses with which replicas compare partitions and resolve conflicts.

The requester keeps all state, and the responder answers from its stored data. Partition numbers
refer to the topology epoch in the frame's header. Hashes cover the data that both nodes replicate
(kvnode.core.jobs.antientropy.exchange.SharedRanges).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, assert_never

from kvnode.core.base.codes import Status
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.journal import JournalCopy, JournalRequest, JournalResponse, JournalWake
from kvnode.core.messages.scans import SliceRequest, SliceResponse, refuse_slice
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.record import Encoded


class RootComparison(IntEnum):
    """The result of comparing a partition's Merkle root and node clock digest on two nodes.

    The numbers are part of the wire format.
    """

    SAME = 0
    """Both nodes have the same Merkle root hash and the same node clock (summary of seen
    writes).
    """
    FLOORS = 1
    """The Merkle root hashes are equal, but the node clocks (summaries of seen writes) differ."""
    DIFFER = 2
    NOT_NOW = 3
    """The responder cannot compare the partition, because it is not one of the replicas or is
    rebuilding its Merkle trees.
    """


class PartitionRoot(NamedTuple):
    """The Merkle root hash and node clock digest of one partition on the requesting node."""

    partition: Partition
    root: int
    digest: int
    """A hash of the requester's node clock (its summary of the writes it has seen)."""
    is_proven: bool
    paxos: bytes = b""
    """The requester's encoded PaxosReport (kvnode.core.jobs.antientropy.closing), if conditional
    writes are enabled.
    """


class RootsRequest(NamedTuple):
    """Requests that the responder compare these partitions' Merkle roots with its own."""

    id: int
    lines: tuple[PartitionRoot, ...]


class RootResult(NamedTuple):
    """The result of comparing one partition's Merkle root and node clock digest on two nodes."""

    partition: Partition
    verdict: RootComparison
    is_proven: bool
    report: bytes
    """The responder's encoded node clock (the writes it has seen), if `verdict` is FLOORS or
    DIFFER.
    """
    paxos: bytes = b""
    """The responder's encoded PaxosReport, if conditional writes are enabled."""
    has_traces: bool = False
    """Whether the responder has traces of purged records that the requester may need to copy."""
    lost: bytes = b""
    """The ranges that the responder cannot vouch for (kvnode.core.replica.lost_ranges)."""


class RootsResponse(NamedTuple):
    """The response to RootsRequest, with one result for each partition in the same order."""

    id: int
    answers: tuple[RootResult, ...]
    keeps_nothing: bool = False
    """True if the responder holds no data that the requester may lack: no hints, and no leftover
    copy of one of the requester's partitions.
    """
    epoch: int = 0
    """The epoch of the responder's topology."""

    def keeps_nothing_at(self, epoch: int) -> bool:
        """Return whether the responder keeps nothing under the topology of this epoch.

        A responder with another topology may not know that it has become a former replica.
        """
        return self.keeps_nothing and self.epoch == epoch


class HashesRequest(NamedTuple):
    """Requests hashes from one level of a partition's Merkle tree.

    If `groups` is empty, it requests the hashes of the 32 groups of leaves. Otherwise it requests
    the leaf hashes of the listed groups.
    """

    id: int
    partition: Partition
    groups: tuple[int, ...]


class HashesResponse(NamedTuple):
    """The response to HashesRequest: the requested Merkle tree hashes, in order."""

    id: int
    is_known: bool
    hashes: tuple[int, ...]


class KeysRequest(NamedTuple):
    """Requests the keys in [start, end) with their record hashes.

    An empty `end` means the end of the partition.

    A `limit` of 0 instead requests the chunk digests (hashes of key ranges) of the collection that
    is stored under `start`. If the response has no keys and an empty `covered`, the digests have
    not been computed yet.
    """

    id: int
    partition: Partition
    start: bytes
    end: bytes
    limit: int
    wants_records: bool = False
    """Whether to send whole records instead of their hashes, because the requester has almost no
    data in the partition.
    """
    wants_traces: bool = False
    """Whether to send the traces from `start` on, in place of the records."""


class KeysResponse(NamedTuple):
    """The response to KeysRequest: one page of keys in order, with their record hashes or
    records.
    """

    id: int
    is_known: bool
    keys: tuple[StorageKey, ...]
    hashes: tuple[int, ...]
    is_last: bool
    """Whether the page reaches the end of the requested range."""
    covered: bytes
    """The last key that the responder scanned, after which the next page begins. It is not set on
    the last page.
    """
    records: tuple[Encoded, ...] = ()
    """The whole encoded records, if the request set `wants_records`. They include the replicas'
    votes on conflicts.
    """
    is_busy: bool = False
    """Whether the sender is serving clients, so that the requester should throttle the stream."""


class TakeOver(NamedTuple):
    """Notifies the peer that an anti-entropy comparison of a partition is complete.

    The peer can then merge the node clock (summary of seen writes) that the initiator had when the
    comparison began, and can use the Paxos state that the initiator reported then.
    """

    roots_id: int
    """The id of the RootsRequest that began the anti-entropy comparison. The receiver ignores this
    message if the receiver has restarted or discarded its node clock since that request.
    """
    partition: Partition
    report: bytes
    is_proven: bool

    @property
    def id(self) -> int:
        """Return the request id 0, which marks a message that gets no response."""
        return 0


# ---- settling conflicts: logging and removing the losing siblings ---------------------------


class Fence(NamedTuple):
    """A precondition on a request to log or remove a conflict's losing siblings.

    It repeats the state that the replica reported in its StateResponse. The replica carries out the
    request only if that state is unchanged.
    """

    epoch: int
    """The topology epoch of the earlier StateRequest. The key's replicas must not have changed
    since that epoch.
    """
    actor: int
    """The replica's id in version vectors (its actor id), as the replica reported it. A restart of
    the replica changes the id.
    """
    digest: bytes
    """The hash of the whole record, including its votes
    (kvnode.core.jobs.conflicts.pruning.digest).
    """


class StateRequest(NamedTuple):
    """Requests an owner's record of a key, including the replicas' votes on which sibling wins."""

    id: int
    key: StorageKey
    epoch: int
    digest: bytes
    """The hash of the requester's record. If the responder's record has the same hash, the response
    omits the record. If this field is empty, the record is always sent.
    """


class StateResponse(NamedTuple):
    """The response to StateRequest. A replica sends it only once the reported record is durable."""

    id: int
    is_known: bool
    """Whether the responder's record is authoritative. False if the responder may be missing writes
    (is unproven) or is not an owner, if the record is unreadable, or if the key's owners have
    changed or are changing.
    """
    actor: int
    is_same: bool
    record: bytes
    """The encoded record; empty if it is absent or equals the requester's."""


class LogLosers(NamedTuple):
    """Requests that an owner copy the losing siblings of a conflict to its conflict log."""

    id: int
    key: StorageKey
    fence: Fence
    time_ms: int
    """When the conflict was resolved, in ms since 1970. Every replica uses this same time in the
    keys of its conflict log entries.
    """
    winner: Dot
    losers: tuple[Dot, ...]
    rule: str


class KeepLosers(NamedTuple):
    """Hands conflict log entries over from a node that is leaving the cluster."""

    id: int
    entries: tuple[tuple[bytes, bytes], ...]
    """The stored keys and values of the conflict log entries, in order."""


class LoggedResponse(NamedTuple):
    """Reports whether the losing versions are durably in the conflict log."""

    id: int
    is_done: bool


class Prune(NamedTuple):
    """Requests that a replica remove a conflict's losing siblings from its record.

    The request is sent once w replicas have copied those siblings to their conflict logs.
    """

    id: int
    key: StorageKey
    fence: Fence
    losers: tuple[Dot, ...]


class PrunedResponse(NamedTuple):
    """The response to Prune. It reports whether the replica removed the losing siblings."""

    id: int
    is_done: bool


# ---- eviction -------------------------------------------------------------------------------


class Victim(NamedTuple):
    """A key to evict, unless it was written after `written_ms`."""

    key: StorageKey
    written_ms: int
    size: int
    """The bytes that the eviction is expected to free."""


class EvictKeys(NamedTuple):
    """Requests that the first healthy replica of some keys evicts them."""

    victims: tuple[Victim, ...]

    @property
    def id(self) -> int:
        """Return the request id 0, which marks a message that gets no response."""
        return 0


class SpaceReport(NamedTuple):
    """Notifies a peer of the space that the sender lacks (kvnode.core.replica.space)."""

    disk: int
    """A value of `Disk`."""
    keyspaces: tuple[str, ...]
    """The stored names of the keyspaces that have reached their limit, and do not evict."""

    @property
    def id(self) -> int:
        """Return the request id 0, which marks a message that gets no response."""
        return 0


class KeysUsed(NamedTuple):
    """Notifies a replica that clients have read some of its keys."""

    hashes: tuple[int, ...]
    """The CRC-32 of each storage key, or its slot in the table of read times."""
    ages_ms: tuple[int, ...] = ()
    """How long ago each key was read. It is empty if they have all just been read."""

    @property
    def id(self) -> int:
        """Return the request id 0, which marks a message that gets no response."""
        return 0


class ContactRequest(NamedTuple):
    """Requests a `ContactReport`."""

    id: int


class ContactReport(NamedTuple):
    """A peer's view of the requesting node (kvnode.core.jobs.rejoin.contact)."""

    id: int
    hints: int
    """The number of hints that the peer holds for the requesting node."""
    healthy: tuple[int, ...]
    """The members that the peer reaches and does not suspect."""


ExchangeRequest = RootsRequest | HashesRequest | KeysRequest | TakeOver
ExchangeResponse = RootsResponse | HashesResponse | KeysResponse
EXCHANGE_REQUESTS = (
    RootsRequest,
    HashesRequest,
    KeysRequest,
    TakeOver,
    SliceRequest,
    JournalRequest,
    JournalCopy,
    KeysUsed,
    EvictKeys,
    SpaceReport,
    ContactRequest,
)
EXCHANGE_RESPONSES = (
    RootsResponse,
    HashesResponse,
    KeysResponse,
    SliceResponse,
    JournalResponse,
    JournalWake,
    ContactReport,
)
SettleRequest = StateRequest | LogLosers | Prune | KeepLosers
SettleResponse = StateResponse | LoggedResponse | PrunedResponse
BackgroundRequest = (
    ExchangeRequest
    | SettleRequest
    | SliceRequest
    | JournalRequest
    | JournalCopy
    | KeysUsed
    | EvictKeys
    | SpaceReport
    | ContactRequest
)
BackgroundResponse = (
    ExchangeResponse
    | SettleResponse
    | SliceResponse
    | JournalResponse
    | JournalWake
    | ContactReport
)
SETTLE_REQUESTS = (StateRequest, LogLosers, Prune, KeepLosers)
SETTLE_RESPONSES = (StateResponse, LoggedResponse, PrunedResponse)


def refuse(request: BackgroundRequest) -> BackgroundResponse | None:
    """Return the response that refuses a request, or None for a message that has no response."""
    match request:
        case RootsRequest(number, _):
            return RootsResponse(number, ())
        case HashesRequest():
            return HashesResponse(request.id, is_known=False, hashes=())
        case KeysRequest():
            return KeysResponse(request.id, False, (), (), is_last=False, covered=b"")
        case TakeOver() | KeysUsed() | EvictKeys() | SpaceReport():
            return None
        case ContactRequest():
            return ContactReport(request.id, 0, ())
        case StateRequest():
            return StateResponse(request.id, is_known=False, actor=0, is_same=False, record=b"")
        case LogLosers() | KeepLosers():
            return LoggedResponse(request.id, is_done=False)
        case Prune():
            return PrunedResponse(request.id, is_done=False)
        case SliceRequest():
            return refuse_slice(request, Status.REFUSED_EPOCH)
        case JournalRequest():
            return JournalResponse(request.id, Status.REFUSED_EPOCH, member=request.member)
        case JournalCopy():
            return JournalResponse(request.id, Status.REFUSED_EPOCH)
        case _:
            assert_never(request)


@dataclass(slots=True)
class BackgroundRequests:
    """An event: a peer's requests for anti-entropy, conflict resolution or scans."""

    sender: int
    requests: Sequence[BackgroundRequest]


@dataclass(slots=True)
class BackgroundResponses:
    """An event: a peer's responses to this node's background requests."""

    sender: int
    responses: Sequence[BackgroundResponse]
