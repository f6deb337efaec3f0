"""The messages of scans: clients' page requests, and the slices that owners return.

A range has an inclusive `start` and an exclusive `end`, and an empty `end` means no bound. A result
is complete up to a position (`place`), which is a storage key or lies between two. The scan
continues from that position, or before it if it runs in reverse.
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
    """The information that a scan returns for each key. The numbers are part of the wire format."""

    KEYS = 0
    ITEMS = 1
    """Keys with their values, contexts and expiry times."""
    COUNT = 2
    """Only the number of keys."""
    RECORDS = 3
    """Whole stored records, including tombstones and the parts of large values."""
    COLLECTIONS = 4
    """The names of the collections that have at least one entry."""


class KeyRange(NamedTuple):
    """A range of storage keys, with a filter for the keys in it."""

    start: bytes
    end: bytes
    head: bytes
    """The bytes that must follow a key's token: the stored keyspace name and an optional prefix."""
    is_plain: bool
    """Whether to exclude the entries of collections and the parts of large values."""
    is_reverse: bool = False
    """Whether to scan backwards. A reverse range lies within one partition."""
    is_entries_only: bool = False
    """Only entries of collections. Replicas of 0.2.0 ignore this; the coordinator also filters."""


class SliceRequest(NamedTuple):
    """Requests an owner's keys in a range within one partition, in order."""

    id: int
    partition: Partition
    span: KeyRange
    limit: int
    """The most records to examine."""
    room: int
    """The most bytes of records to return. A larger record is returned only if this is
    SLICE_BYTES.
    """
    with_records: bool
    is_alone: bool
    """Whether no other owner is asked, so that this one must verify its checksums itself."""
    is_brief: bool = False
    """Whether a digest is enough, because another owner has returned this slice."""


class SliceResponse(NamedTuple):
    """The response to SliceRequest, as parallel columns in scan order."""

    id: int
    status: Status
    """DONE means that the slice is durable and counts towards r."""
    keys: tuple[StorageKey, ...]
    states: tuple[int, ...]
    """The records' fingerprints. Equal fingerprints mean equal records, apart from votes."""
    lasts: tuple[int, ...]
    """Until when each key has a value, in ms since 1970
    (kvnode.core.versions.record.lasts_until).
    """
    records: tuple[bytes, ...]
    """The encoded records, if they were requested."""
    place: bytes
    """The position up to which the slice is complete; empty for the end of the requested range."""
    looked: int = 0
    """The number of records examined, including those of other keyspaces."""
    digest: int = 0
    """The digest that replaces the columns in a brief response (kvnode.core.scan.merging)."""


def refuse_slice(ask: SliceRequest | SliceResponse, status: Status) -> SliceResponse:
    """Return an empty response with this status and the id of `ask`."""
    return SliceResponse(ask.id, status, (), (), (), (), b"")


class ClientList(NamedTuple):
    """A client's request for one scan page, which has already been validated."""

    id: int
    keyspace: Keyspace
    span: KeyRange
    what: ScanDetail
    r: int
    limit: int
    """The most keys to return."""
    deadline_us: int
    is_bare: bool = False
    """Whether to return items without their contexts."""


class ListedKey(NamedTuple):
    """One key in a scan page, with the details that were requested."""

    key: StorageKey
    value: bytes = b""
    """The value, or for RECORDS the encoded record."""
    context: bytes = b""
    timestamp: int = 0
    expires_ms: int = 0
    confidence: int = 0


class ListResult(NamedTuple):
    """One scan page."""

    id: int
    listed: tuple[ListedKey, ...]
    total: int
    place: bytes
    """The position at which the next page begins; empty if this is the last page."""


@dataclass(slots=True)
class ClientLists:
    """An event: a client's requests for scan pages."""

    session: int
    lists: Sequence[ClientList]
