"""What is said about ranges of keys: by a client who lists them, and by the owners of their parts.

Places are storage keys, or lie between two of them. A range goes from `start` to before `end`; an
`end` that is empty is past all keys. Told in order, a range is told up to a *place*: where whoever
goes on begins; in reverse, before which.
Test: tests/unit/core/scan/test_slices.py. Left out: columns of the wire (kvnode.runtime).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from kvnode.core.codes import Status
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.ring.topology import Keyspace


class ScanDetail(IntEnum):
    """What is told of each key. Numbers of the wire."""

    KEYS = 0
    ITEMS = 1
    """With value, context and expiry."""
    COUNT = 2
    """How many there are, and no more."""
    RECORDS = 3
    """Whatever is stored, deleted and hidden keys included, with all versions."""
    COLLECTIONS = 4
    """Keys of collections that have any entry."""


class KeyRange(NamedTuple):
    """A range, and which of the keys in it are meant."""

    start: bytes
    end: bytes
    head: bytes
    """What follows the token in each of these: the keyspace, as it is stored, and maybe more."""
    is_plain: bool
    """Only what a user calls a key: no entries of collections, nor parts of large values."""
    is_reverse: bool = False
    """The last one first. Such a range lies in one partition."""
    is_entries_only: bool = False
    """Only entries of collections. Replicas of 0.2.0 ignore this; the coordinator also filters."""


class SliceRequest(NamedTuple):
    """Tell what you hold in a part of a range, in order."""

    id: int
    partition: Partition
    span: KeyRange
    limit: int
    """Records to look at, at most."""
    room: int
    """Bytes of records to tell, at most; one that is larger is told only where SLICE_BYTES are."""
    with_records: bool
    is_alone: bool
    """Nobody else is asked: only who holds a damaged record can know."""
    is_brief: bool = False
    """Another owner has told this part: a digest will do."""


class SliceResponse(NamedTuple):
    """The answer to SliceRequest: columns, in its order."""

    id: int
    status: Status
    """DONE: durable, and it counts."""
    keys: tuple[StorageKey, ...]
    states: tuple[int, ...]
    """Fingerprints: equal ones are equal states, votes aside."""
    lasts: tuple[int, ...]
    """Until when there is a value, ms since 1970: see kvnode.core.versions.record.lasts_until."""
    records: tuple[bytes, ...]
    """Encoded, if they were asked for."""
    place: bytes
    """Up to which this is all; empty: to the end of the part."""
    looked: int = 0
    """At so many records, those of other keyspaces included."""
    digest: int = 0
    """In place of all columns, if they were not asked for: see kvnode.core.scan.merging."""


def refuse_slice(ask: SliceRequest | SliceResponse, status: Status) -> SliceResponse:
    """Return the answer that tells nothing, and why: to an ask, or in the place of a longer one."""
    return SliceResponse(ask.id, status, (), (), (), (), b"")


class ClientList(NamedTuple):
    """A client asks for a page, checked at the edge."""

    id: int
    keyspace: Keyspace
    span: KeyRange
    what: ScanDetail
    r: int
    limit: int
    """Keys, at most."""
    deadline_us: int
    is_bare: bool = False
    """Items are told without contexts."""


class ListedKey(NamedTuple):
    """A key that is there, and what was asked of it."""

    key: StorageKey
    value: bytes = b""
    """Of RECORDS: the record."""
    context: bytes = b""
    timestamp: int = 0
    expires_ms: int = 0
    confidence: int = 0


class ListResult(NamedTuple):
    """A page."""

    id: int
    listed: tuple[ListedKey, ...]
    total: int
    place: bytes
    """Where the next one begins; empty: this was the last."""


@dataclass(slots=True)
class ClientLists:
    """An event: a client asks for pages."""

    session: int
    lists: Sequence[ClientList]
