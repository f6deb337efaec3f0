"""Decodes scan and restore requests (ListRequest, RestoreRequest), and encodes scan pages.

    position   u64 keyspace generation | place (see kvnode.core.scan_messages)
    cursor     the position, encrypted (kvnode.runtime.clients.cursors)
          or   u8 format 1 | the position, as version 0.2.0 writes and reads it

A cursor names a place in token order and no particular node. Any node can therefore continue the
scan, even after restarts and topology changes. A cursor from a different scan is rejected where
that can be detected. A cursor only narrows the range of the request, so forging one gives no
access.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Sequence
from typing import assert_never

from kvnode.core.constants import KEY_BYTES_MAX, PAGE_KEYS
from kvnode.core.features import FeatureLevel
from kvnode.core.key_ranges import all_entries_of, behind_all, entries_of, keys_of
from kvnode.core.keys import called, decode_key, sort_part_at
from kvnode.core.messages import ErrorCode, Event, Failure, Outcome, SessionId
from kvnode.core.ring.topology import Keyspace
from kvnode.core.scan_messages import (
    ClientList,
    ClientLists,
    KeyRange,
    ListedKey,
    ListResult,
    ScanDetail,
)
from kvnode.core.versions.saved import saved
from kvnode.runtime.clients.cursors import NO_CURSOR, SEALED, TOKEN_BYTES, next_in_range
from kvnode.runtime.clients.requests import Read
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvproto import kv_pb2

_STEP = 256
"""Rows encoded before yielding to the event loop. This many take at most a millisecond."""
_PLAINTEXT = b"\x01"
_PURPOSE = b"keys"
_GENERATION = struct.Struct(">Q")
_PLACE_BYTES_MAX = 3 * KEY_BYTES_MAX
"""The size limit in bytes for the position in a scan cursor.

It exceeds the length of any storage key, because escaping at most doubles a key.
"""
_DETAILS = tuple(ScanDetail)


class ListCalls:
    """Submits scan requests to the core, and matches the pages to the waiting callers."""

    def __init__(self, submit: Callable[[Event], None]) -> None:
        self._submit = submit
        self._last = 0
        self._waiting: dict[SessionId, asyncio.Future[ListResult | Failure]] = {}

    async def page(self, request: ClientList) -> ListResult | Failure:
        """Submit a scan request to the core, and return its page or failure."""
        self._last += 1
        session = SessionId(self._last)
        answer: asyncio.Future[ListResult | Failure] = asyncio.get_running_loop().create_future()
        self._waiting[session] = answer
        self._submit(ClientLists(session, (request,)))
        try:
            return await answer
        finally:
            del self._waiting[session]

    def answer(self, session: SessionId, result: ListResult | Failure) -> None:
        """Deliver a page from the core. It is dropped if its caller has gone."""
        waiting = self._waiting.get(session)
        if waiting is not None and not waiting.done():
            waiting.set_result(result)

    def fail_all(self, why: str) -> None:
        """Fail all pending requests as unavailable, so that their clients try other nodes."""
        for session in self._waiting:
            self.answer(session, Failure(1, ErrorCode.UNAVAILABLE, Outcome.NONE, why, 0, ()))


def list_of(validator: Validator, request: kv_pb2.ListRequest, timeout_ms: int) -> ClientList:
    """Convert a ListRequest into the core's scan request.

    Raises:
        InvalidOperation: The request is invalid.
    """
    # Validate the keyspace, quorum, deadline and collection name as for a get.
    key = request.collection or b"any"
    get = validator.get(Read(request.keyspace, key, r=request.r), timeout_ms=timeout_ms)
    if not 0 <= request.what < len(_DETAILS):
        raise InvalidOperation(f"unknown value {request.what} in the scan request's field 'what'")
    what = _DETAILS[request.what]
    span = _span(get.keyspace, request, what)
    if request.with_entries:
        if what is not ScanDetail.COLLECTIONS or request.collection:
            raise InvalidOperation(
                "a scan request with with_entries must set 'what' to LIST_COLLECTIONS and name "
                "no collection"
            )
        what = ScanDetail.ITEMS
    if request.cursor:
        span = _after_cursor(validator, get.keyspace, request.cursor, span)
    limit = min(request.limit or PAGE_KEYS, PAGE_KEYS)
    return ClientList(
        1, get.keyspace, span, what, get.r, limit, get.deadline_us, is_bare=request.bare
    )


def encode_page(
    validator: Validator, request: ClientList, result: ListResult
) -> kv_pb2.ListResponse:
    """Encode a scan page as a ListResponse."""
    response, rows = _empty_response(validator, request, result)
    _add_rows(response, request, rows)
    return response


async def encode_in_steps(
    validator: Validator, request: ClientList, result: ListResult
) -> kv_pb2.ListResponse:
    """Like `encode_page`, but yield to the event loop between steps: a page takes several ms."""
    response, rows = _empty_response(validator, request, result)
    for at in range(0, len(rows), _STEP):
        if at:
            await asyncio.sleep(0)
        _add_rows(response, request, rows[at : at + _STEP])
    return response


def _empty_response(
    validator: Validator, request: ClientList, result: ListResult
) -> tuple[kv_pb2.ListResponse, Sequence[ListedKey]]:
    """Return a response that has no rows yet, and the rows to add to it."""
    if request.what is ScanDetail.COLLECTIONS:
        result = _of_collections(result)
    response = kv_pb2.ListResponse(count=result.total)
    if result.place:
        response.next = _cursor(validator, request, result.place)
    return response, result.listed


def _cursor(validator: Validator, request: ClientList, place: bytes) -> bytes:
    """Return the cursor from which a scan continues at `place`."""
    position = _GENERATION.pack(request.keyspace.generation) + _within(request.span, place)
    if validator.peer_levels.lacking(FeatureLevel.ENCRYPTED_CURSORS, validator.topology.members):
        return _PLAINTEXT + position  # The client may send it to a node that is not upgraded yet.
    least = _GENERATION.size + TOKEN_BYTES + len(request.span.head)
    return validator.cursors.seal(position, purpose=_PURPOSE, min_bytes=least)


def _within(span: KeyRange, place: bytes) -> bytes:
    """Return an equivalent scan position that reveals no key outside the scanned range."""
    # Only the scan of a single collection has an end key, and it never passes foreign keys.
    return place if span.end else next_in_range(place, span.head)


def _add_rows(
    response: kv_pb2.ListResponse, request: ClientList, rows: Sequence[ListedKey]
) -> None:
    add, what = response.entries.add, request.what
    match what:
        case ScanDetail.KEYS:
            for row in rows:
                add().key = called(row.key)  # twice as fast as passing a keyword argument
        case ScanDetail.ITEMS:
            for key, value, context, timestamp, expires_ms, confidence in rows:
                entry = add()
                entry.key, entry.value, entry.context = called(key), value, context
                entry.timestamp, entry.expires_ms = timestamp, expires_ms
                entry.confidence = confidence  # type: ignore[assignment]
                if request.span.is_entries_only:
                    entry.collection = decode_key(key).partition_part
        case ScanDetail.RECORDS:
            for row in rows:
                entry = add()
                entry.key, entry.value = called(row.key), saved(row.key, row.value)
                if sort_part_at(row.key) < len(row.key):
                    entry.collection = decode_key(row.key).partition_part
        case ScanDetail.COLLECTIONS:
            for row in rows:
                add().key = decode_key(row.key).partition_part
        case ScanDetail.COUNT:
            pass  # a count has no rows
        case _:
            assert_never(what)


def _span(keyspace: Keyspace, request: kv_pb2.ListRequest, what: ScanDetail) -> KeyRange:
    if request.collection:
        return entries_of(
            keyspace,
            request.collection,
            prefix=request.prefix,
            start=request.start,
            end=request.end,
            is_reverse=request.reverse,
        )
    if request.start or request.end or request.reverse:
        raise InvalidOperation(
            "start, end and reverse require a collection, because plain keys are not ordered"
        )
    if what is ScanDetail.COLLECTIONS:
        return all_entries_of(keyspace, prefix=request.prefix)
    return keys_of(keyspace, prefix=request.prefix, is_plain=what is not ScanDetail.RECORDS)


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
    return ListResult(result.id, tuple(firsts.values()), len(firsts), place)


def _after_cursor(
    validator: Validator, keyspace: Keyspace, cursor: bytes, span: KeyRange
) -> KeyRange:
    """Return the part of a key range that remains after a cursor.

    Raises:
        InvalidOperation: The cursor is invalid, or belongs to another scan or keyspace generation.
    """
    if cursor.startswith(SEALED):
        position = validator.cursors.open(cursor, purpose=_PURPOSE)
    else:
        position = cursor[len(_PLAINTEXT) :] if cursor.startswith(_PLAINTEXT) else b""
    place = position[_GENERATION.size :]
    if len(place) < TOKEN_BYTES or len(place) > _PLACE_BYTES_MAX:
        raise InvalidOperation(NO_CURSOR)
    if _GENERATION.unpack_from(position)[0] != keyspace.generation:
        text = f"keyspace {keyspace.name!r} was dropped since this scan began; restart the scan"
        raise InvalidOperation(text)
    if place < span.start or (span.end and place > span.end):
        raise InvalidOperation("the cursor belongs to a different scan")
    # Normalize the position. Otherwise a caller could forge cursors to probe other users' keys.
    return span.after(_within(span, place))
