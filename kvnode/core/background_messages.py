"""The requests and responses with which owners compare partitions and settle conflicts.

The requester keeps all state, and the responder answers from its stored data. Partition numbers
refer to the epoch in the frame's header. Hashes cover the data that both nodes replicate
(kvnode.core.antientropy.exchange.SharedRanges).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, assert_never

from kvnode.core.codes import Status
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.scan_messages import SliceRequest, SliceResponse, refuse_slice
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.record import Encoded


class RootComparison(IntEnum):
    """The result of comparing a partition's summaries. The numbers are part of the wire format."""

    SAME = 0
    """The root hashes and the node clocks are equal."""
    FLOORS = 1
    """The root hashes are equal, but the node clocks differ."""
    DIFFER = 2
    NOT_NOW = 3
    """The responder is not an owner, or it is rebuilding its hash trees."""


class PartitionRoot(NamedTuple):
    """The summary of one partition on the requesting node."""

    partition: Partition
    root: int
    digest: int
    """The digest of the requester's node clock."""
    is_proven: bool


class RootsRequest(NamedTuple):
    """Requests a comparison of these partition summaries with the responder's."""

    id: int
    lines: tuple[PartitionRoot, ...]


class RootResult(NamedTuple):
    """The result of comparing one partition's summaries."""

    partition: Partition
    verdict: RootComparison
    is_proven: bool
    report: bytes
    """The responder's node clock, if the result is FLOORS or DIFFER."""


class RootsResponse(NamedTuple):
    """The response to RootsRequest, with one result for each partition in the same order."""

    id: int
    answers: tuple[RootResult, ...]
    keeps_nothing: bool = False
    """Whether the responder holds no hints for the requester and no former replica of its
    partitions.
    """
    epoch: int = 0
    """The epoch of the responder's topology. Release 0.1.0, whose topology is fixed, sends 0."""


class HashesRequest(NamedTuple):
    """Requests a partition's 32 group hashes if `groups` is empty, or else those groups' leaves."""

    id: int
    partition: Partition
    groups: tuple[int, ...]


class HashesResponse(NamedTuple):
    """The requested group or leaf hashes, in order."""

    id: int
    is_known: bool
    hashes: tuple[int, ...]


class KeysRequest(NamedTuple):
    """Requests the keys and fingerprints in [start, end). An empty end is the partition's end.

    A limit of 0 requests the chunk digests of the collection that is stored under `start`. An empty
    response with nothing covered means that they are not computed yet. Release 0.1.0 has no digests
    and returns the first key instead.
    """

    id: int
    partition: Partition
    start: bytes
    end: bytes
    limit: int
    wants_records: bool = False
    """Requests whole records instead of fingerprints, because the requester has almost none."""
    is_legacy: bool = False
    """The sender runs release 0.2.0 or older: see kvnode.core.antientropy.legacy_guard."""


class KeysResponse(NamedTuple):
    """One page of keys, in order."""

    id: int
    is_known: bool
    keys: tuple[StorageKey, ...]
    hashes: tuple[int, ...]
    is_last: bool
    """Whether the page reaches the end of the requested range."""
    covered: bytes
    """The last key that was scanned, unless this is the last page."""
    records: tuple[Encoded, ...] = ()
    """The records, including votes, if they were requested. Release 0.1.0 sends fingerprints
    instead.
    """
    is_busy: bool = False
    """Whether the sender is serving clients, so that the requester should throttle the stream."""


class TakeOver(NamedTuple):
    """Reports that an exchange is complete, with the node clock that its initiator had at the
    start.
    """

    question: int
    """The id of the RootsRequest that began the exchange. The receiver ignores this message if it
    has restarted or discarded its node clock since that request.
    """
    partition: Partition
    report: bytes
    is_proven: bool

    @property
    def id(self) -> int:
        """Return 0, because this message has no response."""
        return 0


# ---- settling -------------------------------------------------------------------------------


class Fence(NamedTuple):
    """The state that an owner reported earlier. The owner acts only if it is unchanged."""

    epoch: int
    """The epoch of the StateRequest. The key must have had the same owners since then."""
    actor: int
    """The owner's incarnation."""
    digest: bytes
    """The hash of the whole record, including its votes (kvnode.core.conflicts.pruning.digest)."""


class StateRequest(NamedTuple):
    """Requests an owner's record of a key, including its votes."""

    id: int
    key: StorageKey
    epoch: int
    digest: bytes
    """The digest of the requester's record. An equal record is not sent, unless this is empty."""


class StateResponse(NamedTuple):
    """The response to StateRequest. It is sent only once the record is durable."""

    id: int
    is_known: bool
    """False if the responder is unproven or not an owner, the record is unreadable, or the key's
    owners have changed or are changing.
    """
    actor: int
    is_same: bool
    record: bytes
    """The encoded record; empty if it is absent or equals the requester's."""


class LogLosers(NamedTuple):
    """Requests that an owner copy these versions of a record to its conflict log."""

    id: int
    key: StorageKey
    fence: Fence
    time_ms: int
    """The time of the settlement in ms since 1970. It is part of the entries' keys on all
    owners.
    """
    winner: Dot
    losers: tuple[Dot, ...]
    rule: str


class KeepLosers(NamedTuple):
    """Hands conflict log entries over from a node that is leaving the cluster."""

    id: int
    entries: tuple[tuple[bytes, bytes], ...]
    """The entries' keys and values as they are stored, in order."""


class LoggedResponse(NamedTuple):
    """Reports whether the losing versions are durably in the conflict log."""

    id: int
    is_done: bool


class Prune(NamedTuple):
    """Requests that an owner remove these versions, which w owners have logged, from a record."""

    id: int
    key: StorageKey
    fence: Fence
    losers: tuple[Dot, ...]


class PrunedResponse(NamedTuple):
    """Reports whether the losing versions were removed."""

    id: int
    is_done: bool


Ask = RootsRequest | HashesRequest | KeysRequest | TakeOver
Tell = RootsResponse | HashesResponse | KeysResponse
ASKS = (RootsRequest, HashesRequest, KeysRequest, TakeOver, SliceRequest)
TELLS = (RootsResponse, HashesResponse, KeysResponse, SliceResponse)
SettleAsk = StateRequest | LogLosers | Prune | KeepLosers
SettleTell = StateResponse | LoggedResponse | PrunedResponse
BackgroundRequest = Ask | SettleAsk | SliceRequest
BackgroundResponse = Tell | SettleTell | SliceResponse
SETTLE_REQUESTS = (StateRequest, LogLosers, Prune, KeepLosers)
SETTLE_TELLS = (StateResponse, LoggedResponse, PrunedResponse)


def refuse(ask: BackgroundRequest) -> BackgroundResponse | None:
    """Return the response that refuses a request, or None for a message that has no response."""
    match ask:
        case RootsRequest(number, _):
            return RootsResponse(number, ())
        case HashesRequest():
            return HashesResponse(ask.id, is_known=False, hashes=())
        case KeysRequest():
            return KeysResponse(ask.id, False, (), (), is_last=False, covered=b"")
        case TakeOver():
            return None
        case StateRequest():
            return StateResponse(ask.id, is_known=False, actor=0, is_same=False, record=b"")
        case LogLosers() | KeepLosers():
            return LoggedResponse(ask.id, is_done=False)
        case Prune():
            return PrunedResponse(ask.id, is_done=False)
        case SliceRequest():
            return refuse_slice(ask, Status.REFUSED_EPOCH)
        case _:
            assert_never(ask)


@dataclass(slots=True)
class BackgroundRequests:
    """An event: a peer's requests for anti-entropy, conflict settlement or scans."""

    sender: int
    asks: Sequence[BackgroundRequest]


@dataclass(slots=True)
class BackgroundResponses:
    """An event: a peer's responses to this node's background requests."""

    sender: int
    tells: Sequence[BackgroundResponse]
