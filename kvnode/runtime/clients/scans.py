"""Validates scan requests, and turns the core's pages into results with a cursor.

Like kvnode.runtime.clients.validation, this module knows no wire format.

    position   u64 keyspace generation | place (see kvnode.core.messages.scans)
    cursor     the position, encrypted (kvnode.runtime.clients.cursors)

A cursor names a place in token order and no particular node. Any node can therefore continue the
scan, even after restarts and topology changes. A cursor from a different scan is rejected where
that can be detected. A cursor only narrows the range of the request, so it gives no access.
"""

from __future__ import annotations

import struct

from kvnode.core.constants import KEY_BYTES_MAX, PAGE_KEYS
from kvnode.core.keys import called, decode_key, sort_part_at
from kvnode.core.messages.events import Instant
from kvnode.core.messages.scans import ClientList, KeyRange, ListedKey, ListResult, ScanDetail
from kvnode.core.requests.key_ranges import (
    all_entries_of,
    behind_all,
    entries_of,
    keys_of,
    next_in_range,
)
from kvnode.core.ring.topology import Keyspace
from kvnode.runtime.clients.cursors import NO_CURSOR, TOKEN_BYTES
from kvnode.runtime.clients.requests import ScanRequest, ScanResult
from kvnode.runtime.clients.validation import InvalidOperation, Validator

_PURPOSE = b"keys"
_GENERATION = struct.Struct(">Q")
_PLACE_BYTES_MAX = 3 * KEY_BYTES_MAX
"""The size limit in bytes for the position in a scan cursor.

It exceeds the length of any storage key, because escaping at most doubles a key.
"""


def build_scan(
    validator: Validator, op_id: int, request: ScanRequest, deadline_us: Instant
) -> ClientList:
    """Check the fields of a scan, but not the caller's permissions, and return the core's request.

    Raises:
        InvalidOperation: A field is invalid.
    """
    keyspace, what = validator.keyspace(request.keyspace, request.epoch), request.what
    # Validate the quorum and the collection name as for a get.
    key = request.collection or b"any"
    r = validator.build_get(op_id, keyspace, key, b"", request.r, deadline_us, b"", b"", False, 0).r
    span = _span(keyspace, request)
    if request.with_entries:
        if what is not ScanDetail.COLLECTIONS or request.collection:
            raise InvalidOperation(
                "a scan request with with_entries must set 'what' to LIST_COLLECTIONS and name "
                "no collection"
            )
        what = ScanDetail.ITEMS
    if request.lists_candidates and not (what is ScanDetail.KEYS and request.collection):
        raise InvalidOperation(
            "a scan request with candidates must set 'what' to LIST_KEYS and name a collection"
        )
    if request.cursor:
        span = _after_cursor(validator, keyspace, request.cursor, span)
    stop = b""
    if not request.collection:
        span = span.after(max(span.start, request.first_token.to_bytes(TOKEN_BYTES)))
        if request.end_token:
            stop = max(span.start, request.end_token.to_bytes(TOKEN_BYTES))
    limit = min(request.limit or PAGE_KEYS, PAGE_KEYS)
    scope = validator.scope(keyspace, request.consistency, request.region, request.r)
    return ClientList(
        op_id, keyspace, span, what, r, limit, deadline_us, request.is_bare,
        scope=scope if validator.topology.is_multi_region else None, stop=stop,
        is_use=request.is_use, held_latches=request.held_latches,
        awaits_commands=not (request.collection or span.is_entries_only),
        accepts_loss=request.accepts_loss or what is ScanDetail.RECORDS, match=request.match,
        with_typed_keys=request.with_typed_keys, lists_candidates=request.lists_candidates,
    )  # fmt: skip


def scan_result(validator: Validator, scan: ClientList, page: ListResult) -> ScanResult:
    """Return the core's page with the keys as users know them, and with a cursor."""
    if scan.what is ScanDetail.COLLECTIONS:
        page = _of_collections(page)
        keys = [decode_key(row.key).partition_part for row in page.listed]
    else:
        keys = [called(row.key) for row in page.listed]
    cursor = _cursor(validator, scan, page.place) if page.place else b""
    return ScanResult(
        scan.keyspace,
        keys,
        page.listed,
        page.total,
        cursor,
        _token_of(page.place),
        is_at_end_token=b"" < scan.stop <= page.place,
        is_throttled=page.is_throttled,
        is_sparse=page.is_sparse,
        is_latched=page.is_latched,
        is_own_copy=page.is_own_copy,
    )


def _token_of(place: bytes) -> int:
    return int.from_bytes(place[:TOKEN_BYTES].ljust(TOKEN_BYTES, b"\0"))


def _cursor(validator: Validator, request: ClientList, place: bytes) -> bytes:
    """Return the cursor from which a scan continues at `place`."""
    position = _GENERATION.pack(request.keyspace.generation) + _within(request.span, place)
    least = _GENERATION.size + TOKEN_BYTES + len(request.span.head)
    return validator.cursors.seal(position, purpose=_PURPOSE, min_bytes=least)


def _within(span: KeyRange, place: bytes) -> bytes:
    """Return an equivalent scan position that reveals no key outside the scanned range."""
    # Only the scan of a single collection has an end key, and it never passes foreign keys.
    return place if span.end else next_in_range(place, span.head)


def _span(keyspace: Keyspace, request: ScanRequest) -> KeyRange:
    if request.collection:
        is_raw = request.what is ScanDetail.RECORDS
        span = entries_of(
            keyspace,
            request.collection,
            prefix=request.prefix,
            start=request.start,
            end=request.end,
            is_reverse=request.is_reverse,
            with_members=is_raw,
        )
        return span if is_raw else span._replace(watermark=request.watermark)
    if request.start or request.end or request.is_reverse:
        raise InvalidOperation(
            "start, end and reverse require a collection, because plain keys are not ordered"
        )
    if request.what is ScanDetail.COLLECTIONS:
        return all_entries_of(keyspace, prefix=request.prefix)
    return keys_of(keyspace, prefix=request.prefix, is_plain=request.what is not ScanDetail.RECORDS)


def _of_collections(result: ListResult) -> ListResult:
    """Reduce a page to the first entry of each collection.

    The page's end moves past its last collection, so the next page skips the rest of that
    collection.
    """
    firsts: dict[bytes, ListedKey] = {}
    for row in result.listed:
        begin = sort_part_at(row.key)
        if begin < len(row.key):
            firsts.setdefault(row.key[:begin], row)
    last = next(reversed(firsts), None)
    place = result.place
    if last is not None and place.startswith(last):
        place = behind_all(last)
    return result._replace(listed=tuple(firsts.values()), total=len(firsts), place=place)


def _after_cursor(
    validator: Validator, keyspace: Keyspace, cursor: bytes, span: KeyRange
) -> KeyRange:
    """Return the part of a key range that remains after a cursor.

    Raises:
        InvalidOperation: The cursor is invalid, or belongs to another scan or keyspace generation.
    """
    position = validator.cursors.open(cursor, purpose=_PURPOSE)
    place = position[_GENERATION.size :]
    if len(place) < TOKEN_BYTES or len(place) > _PLACE_BYTES_MAX:
        raise InvalidOperation(NO_CURSOR)
    if _GENERATION.unpack_from(position)[0] != keyspace.generation:
        event = "flushed" if keyspace.flushed else "dropped"
        text = f"keyspace {keyspace.name!r} was {event} since this scan began; restart the scan"
        raise InvalidOperation(text)
    if place < span.start or (span.end and place > span.end):
        raise InvalidOperation("the cursor belongs to a different scan")
    # Normalize the position. Otherwise another scan's cursor could probe other users' keys.
    return span.after(_within(span, place))
