"""What owners say to one another in the background: to compare a partition, and to settle a
conflict. Asks, and what is told in answer.

The asker keeps all state; who is asked answers from what it holds. Partitions are of the epoch that
the frame names. Hashes and roots are of the view that both see
(kvnode.core.antientropy.exchange.SharedRanges). Test: tests/unit/core/test_background_messages.py.
Left out: columns of the wire (kvnode.runtime).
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
    """What comparing one partition's summaries showed. Numbers of the wire."""

    SAME = 0
    """Equal floors, equal roots: nothing differs."""
    FLOORS = 1
    """Equal roots: the records are the same, what was seen is not."""
    DIFFER = 2
    NOT_NOW = 3
    """Not comparable: not an owner (any more), or the trees are being rebuilt."""


class PartitionRoot(NamedTuple):
    """A partition, summed up."""

    partition: Partition
    root: int
    digest: int
    """Of the asker's floors."""
    is_proven: bool


class RootsRequest(NamedTuple):
    """Compare these partitions with yours."""

    id: int
    lines: tuple[PartitionRoot, ...]


class RootResult(NamedTuple):
    """What comparing a partition showed."""

    partition: Partition
    verdict: RootComparison
    is_proven: bool
    report: bytes
    """The answerer's floors, where they differ (FLOORS, DIFFER)."""


class RootsResponse(NamedTuple):
    """The answer to RootsRequest: one for each line, in order."""

    id: int
    answers: tuple[RootResult, ...]
    keeps_nothing: bool = False
    """Nothing is kept here that the asker may lack: no hint, and no copy of what it owns."""
    epoch: int = 0
    """By which topology it was compared; 0: a node of 0.1, where nothing changes."""


class HashesRequest(NamedTuple):
    """Tell the 32 groups of a partition (`groups` is empty), or the leaves of these groups."""

    id: int
    partition: Partition
    groups: tuple[int, ...]


class HashesResponse(NamedTuple):
    """Groups, or leaves of the groups asked for, in order."""

    id: int
    is_known: bool
    hashes: tuple[int, ...]


class KeysRequest(NamedTuple):
    """List keys and fingerprints from `start` up to but not `end` (empty: the partition's).

    With a limit of 0: tell the sums of the collection that is stored under `start`. None, and
    nothing covered: they are not known yet. Who knows of no sums lists the first key.
    """

    id: int
    partition: Partition
    start: bytes
    end: bytes
    limit: int
    wants_records: bool = False
    """In place of the fingerprints: the asker has hardly any of them."""
    is_legacy: bool = False
    """The sender runs release 0.2.0 or older: see kvnode.core.antientropy.legacy_guard."""


class KeysResponse(NamedTuple):
    """A listing, in order."""

    id: int
    is_known: bool
    keys: tuple[StorageKey, ...]
    hashes: tuple[int, ...]
    is_last: bool
    """Nothing follows in the range."""
    covered: bytes
    """If something follows: the last key that was looked at."""
    records: tuple[Encoded, ...] = ()
    """Of the keys, votes included, if they were asked for; a node of 0.1 tells fingerprints."""
    is_busy: bool = False
    """Whoever sends them serves clients: they are to be asked for as slowly as if this node did."""


class TakeOver(NamedTuple):
    """An exchange that this side asked for is complete: what it had seen when that began."""

    question: int
    """The id of the RootsRequest that began it. Whoever answered that in an earlier life, or has
    dropped floors since, heeds this no more."""
    partition: Partition
    report: bytes
    is_proven: bool

    @property
    def id(self) -> int:
        """Return 0: there is no answer."""
        return 0


# ---- settling -------------------------------------------------------------------------------


class Fence(NamedTuple):
    """What must still be as it was when an owner told its state, or it does nothing."""

    epoch: int
    """The cluster's when it was asked for: the key must have had the same owners since."""
    actor: int
    """The owner's life."""
    digest: bytes
    """Of the whole record with its votes: see kvnode.core.conflicts.pruning.digest."""


class StateRequest(NamedTuple):
    """Tell what you hold of a key, votes included."""

    id: int
    key: StorageKey
    epoch: int
    digest: bytes
    """Of what the asker holds: the same need not be sent. Empty: send it in any case."""


class StateResponse(NamedTuple):
    """The answer to StateRequest; durable."""

    id: int
    is_known: bool
    """Not: unproven, unreadable, no owner, or others are since that epoch, or it moves."""
    actor: int
    is_same: bool
    record: bytes
    """Encoded; empty: the same, or absent."""


class LogLosers(NamedTuple):
    """Keep these versions of your record in the conflict log."""

    id: int
    key: StorageKey
    fence: Fence
    time_ms: int
    """The same at all owners, ms since 1970: part of the entries' names."""
    winner: Dot
    losers: tuple[Dot, ...]
    rule: str


class KeepLosers(NamedTuple):
    """Keep these entries in your conflict log: who has them leaves the cluster."""

    id: int
    entries: tuple[tuple[bytes, bytes], ...]
    """Names and values as they are stored, in order."""


class LoggedResponse(NamedTuple):
    """The losers are in the log, durably; or nothing was done."""

    id: int
    is_done: bool


class Prune(NamedTuple):
    """Take these versions, which are in the conflict log of w owners, out of your record."""

    id: int
    key: StorageKey
    fence: Fence
    losers: tuple[Dot, ...]


class PrunedResponse(NamedTuple):
    """They are out; or nothing was done."""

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
    """Return the answer that tells nothing; None for what is not answered."""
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
    """An event: a peer compares its records with ours, settles a conflict, or lists keys."""

    sender: int
    asks: Sequence[BackgroundRequest]


@dataclass(slots=True)
class BackgroundResponses:
    """An event: answers to what we asked."""

    sender: int
    tells: Sequence[BackgroundResponse]
