"""The messages of scans: clients' page requests, and the requests and responses with which a
coordinator reads key ranges (slices) from replicas.

A range has an inclusive `start` and an exclusive `end`, and an empty `end` means no bound. A result
is complete up to a position (`place`), which is a storage key or lies between two. The scan
continues from that position, or before it if the scan runs in reverse.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from kvnode.core.base.codes import Status
from kvnode.core.base.leaf_match import LeafMatch
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import KeyType


class ScanDetail(IntEnum):
    """The information that a scan returns for each key. The numbers are part of the wire format."""

    KEYS = 0
    ITEMS = 1
    """Keys with their values, contexts and expiry times."""
    COUNT = 2
    """Only the number of keys."""
    RECORDS = 3
    """Whole stored records, including tombstones and the internal chunks (parts) of large
    values.
    """
    COLLECTIONS = 4
    """The names of the collections that have at least one entry."""


class KeyRange(NamedTuple):
    """A range of storage keys, with a filter for the keys in it."""

    start: bytes
    end: bytes
    head: bytes
    """The filter: the bytes that must follow a storage key's token (hash). They are the stored
    keyspace name and an optional key prefix.
    """
    is_plain: bool
    """Whether to return only ordinary keys, without collection entries and chunks of large
    values.
    """
    is_reverse: bool = False
    """Whether to scan backwards. A reverse range lies within one partition."""
    is_entries_only: bool = False
    """Whether to return only entries of collections."""
    hides_members: bool = False
    """Whether to skip the entries that hold the members of typed keys. A range within one
    collection then includes all of that collection's members, unless a cursor has narrowed it.
    """
    watermark: int | None = None
    """If set, replicas omit tombstones, and the records with no timestamp above this one."""

    def up_to(self, place: bytes) -> KeyRange:
        """Return the part that a scan has covered at `place`, which is empty at the range's end."""
        if not place:
            return self
        return self._replace(start=place) if self.is_reverse else self._replace(end=place)

    def after(self, place: bytes) -> KeyRange:
        """Return the part of the range that remains once a scan has reached `place`."""
        return self._replace(end=place) if self.is_reverse else self._replace(start=place)


class SliceRequest(NamedTuple):
    """Requests an owner's keys in a range within one partition, in order."""

    id: int
    partition: Partition
    span: KeyRange
    limit: int
    """The maximum number of records to examine, whether or not they match the filter."""
    max_bytes: int
    """The maximum total bytes of records to return. A single record above this limit is returned
    only if the limit is the full SLICE_BYTES.
    """
    with_records: bool
    is_only_replica: bool
    """Whether this is the only owner queried (r = 1). It must then verify its records' checksums,
    because they are not compared with another replica's.
    """
    is_digest_only: bool = False
    """Whether to return only a digest of the keys, because another owner has returned them in
    full.
    """
    xor: int = 0
    """With `is_digest_only`, the `xor` of that owner's response
    (kvnode.core.requests.scan.tree_check).
    """
    relays_hints: bool = False
    """Whether the receiver is a fallback node, which must pass the range's hints on instead."""
    is_survey: bool = False
    """Whether to report only the empty partitions (kvnode.core.requests.scan.survey)."""


class SliceResponse(NamedTuple):
    """The response to SliceRequest. `keys`, `states`, `expiries` and `records` are parallel tuples
    in scan order.
    """

    id: int
    status: Status
    """The owner's status. DONE means that the returned data is durable and counts towards r."""
    keys: tuple[StorageKey, ...]
    states: tuple[int, ...]
    """The hash (fingerprint) of each key's record. Equal hashes mean equal records, apart from
    votes.
    """
    expiries: tuple[int, ...]
    """The expiry of each key's value in ms since 1970, or a special value for a tombstone, a key
    without a TTL, or siblings. See kvnode.core.versions.record.expiry_of.
    """
    records: tuple[bytes, ...]
    """The encoded records, if they were requested."""
    place: bytes
    """The storage key position up to which the owner has scanned. It is empty if the owner reached
    the end of the requested range.
    """
    examined: int = 0
    """The number of records examined, including those of other keyspaces, but no omitted ones."""
    digest: int = 0
    """If the request set `is_digest_only`, one hash over all the records, which is sent instead of
    the per-key fields (kvnode.core.requests.scan.merging). It is the request's `xor` if the hash
    trees have confirmed that.
    """
    xor: int = 0
    """For a large slice of a keyspace, the XOR of the hashes of all records that were examined
    before `place`, whether or not they match the filter. Otherwise it is 0.
    """
    is_behind: bool = False
    """Whether another node may hold hints for the replica, so that its response counts last."""
    changing: tuple[int, ...] = ()
    """The tokens that a command may be replacing (kvnode.core.requests.scan.changing_keys)."""
    is_lost: bool = False
    """Whether the response covers a range that no replica can vouch for."""
    empty: tuple[Partition, ...] = ()
    """For a survey, partitions in which the replica has no matching record."""


def refuse_slice(request: SliceRequest | SliceResponse, status: Status) -> SliceResponse:
    """Return an empty response with this status and the id of `request`."""
    return SliceResponse(request.id, status, (), (), (), (), b"")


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
    """Whether to omit the causal context from each returned item."""
    lists_candidates: bool = False
    """Whether a scan for keys returns each key that has a value on any of the r replicas, instead
    of deciding by a quorum read. The caller must then check each key.
    """
    lists_expired: bool = False
    """Whether an expired value makes a key a candidate too."""
    scope: Scope | None = None
    """The level and region, which replace `r`. Without them, any r replicas count."""
    stop: bytes = b""
    """The position at which a page of a keyspace ends although the scan goes on, or empty."""
    is_use: bool = True
    """Whether the read counts for the order of eviction."""
    awaits_commands: bool = False
    """Whether the scan waits for the Redis commands that may be replacing a key."""
    held_latches: frozenset[int] = frozenset()
    """The latches of the command that scans, for which the scan must not wait."""
    accepts_loss: bool = False
    """Whether the scan passes over lost ranges (kvnode.core.replica.lost_ranges)."""
    match: LeafMatch | None = None
    """As in `ClientGet`. The range must lie within one collection."""
    with_typed_keys: bool = False
    """Whether a scan for items returns the typed keys too, which have no value."""


class ListedKey(NamedTuple):
    """One key in a scan page, with the details that were requested."""

    key: StorageKey
    value: bytes = b""
    """The key's value, or its whole encoded record if the scan requested ScanDetail.RECORDS."""
    context: bytes = b""
    timestamp: int = 0
    """The timestamp of the winning version. A record has it only if votes changed the winner."""
    expires_ms: int = 0
    confidence: int = 0
    key_type: KeyType | None = None
    """The type of a typed key. A scan for items returns such a key only on request."""


class ListResult(NamedTuple):
    """One page of a scan's results, as it is returned to the client."""

    id: int
    listed: tuple[ListedKey, ...]
    total: int
    place: bytes
    """The position at which the next page begins; empty if this is the last page."""
    is_throttled: bool = False
    """Whether the coordinator is serving other clients, and therefore slows long scans down."""
    is_latched: bool = False
    """Whether the page is of one key, and was read under that key's latch."""
    is_own_copy: bool = False
    """As in `GetResult`."""
    is_sparse: bool = False
    """Whether the keyspace has so few records that dividing its scan would only add requests."""


@dataclass(slots=True)
class ClientLists:
    """An event: a client's requests for scan pages."""

    session: int
    lists: Sequence[ClientList]
