"""Pages of listings, for clients: what a ListRequest means, and what its answer says; and what a
RestoreRequest brings back of them.

    position   u64 the keyspace's life | the place: see kvnode.core.scan_messages
    cursor     the position, encrypted (kvnode.runtime.clients.cursors)
               or u8 format 1 | the position, as version 0.2.0 writes and reads it

A cursor names a place in the order of tokens, and no node: any node goes on from it, after any
restart and change of the topology. One of another listing is refused, as far as that shows.
A cursor only narrows the range that the request names, so a forged one gives access to nothing.

Tests: tests/unit/runtime/clients/test_lists.py. Source: docs/other-languages.md.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Sequence
from typing import assert_never

from kvnode.core.constants import KEY_BYTES_MAX, PAGE_KEYS
from kvnode.core.key_ranges import all_entries_of, behind_all, entries_of, keys_of
from kvnode.core.keys import called, decode_key, sort_part_at
from kvnode.core.messages import ClientPut, ErrorCode, Event, Failure, Outcome, SessionId
from kvnode.core.ring.topology import Keyspace
from kvnode.core.scan_messages import (
    ClientList,
    ClientLists,
    KeyRange,
    ListedKey,
    ListResult,
    ScanDetail,
)
from kvnode.core.versions.saved import DamagedSave, saved, saved_versions
from kvnode.runtime.clients.cursors import NO_CURSOR, SEALED, TOKEN_BYTES, next_in_range
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvproto import kv_pb2
from kvproto.expiry import requested_expiry

_STEP = 256
"""Rows that are encoded at a time: a millisecond at most."""
_PLAINTEXT = b"\x01"
_PURPOSE = b"keys"
_LIFE = struct.Struct(">Q")
_PLACE_BYTES_MAX = 3 * KEY_BYTES_MAX
"""More than any storage key has: escaping at most doubles a key."""
_WHATS = tuple(ScanDetail)


class ListCalls:
    """Who waits for a page of this node."""

    def __init__(self, submit: Callable[[Event], None]) -> None:
        self._submit = submit
        self._last = 0
        self._waiting: dict[SessionId, asyncio.Future[ListResult | Failure]] = {}

    async def page(self, request: ClientList) -> ListResult | Failure:
        """Have the core make a page."""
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
        """The core has made a page; if its client is gone it is dropped."""
        waiting = self._waiting.get(session)
        if waiting is not None and not waiting.done():
            waiting.set_result(result)

    def turn_away(self, why: str) -> None:
        """Have whoever waits ask others."""
        for session in self._waiting:
            self.answer(session, Failure(1, ErrorCode.UNAVAILABLE, Outcome.NONE, why, 0, ()))


def list_of(validator: Validator, request: kv_pb2.ListRequest, timeout_ms: int) -> ClientList:
    """Return what a request asks of the core. Raises: Refused."""
    # Keyspace, quorum and deadline are a get's, and so is the key of a collection.
    key = request.collection or b"any"
    asked = kv_pb2.GetRequest(keyspace=request.keyspace, key=key, r=request.r)
    get = validator.get(1, asked, timeout_ms)
    if not 0 <= request.what < len(_WHATS):
        raise InvalidOperation(f"what {request.what} is not known here")
    what = _WHATS[request.what]
    span = _span(get.keyspace, request, what)
    if request.with_entries:
        if what is not ScanDetail.COLLECTIONS or request.collection:
            raise InvalidOperation("with_entries needs LIST_COLLECTIONS and no collection")
        what = ScanDetail.ITEMS
    if request.cursor:
        span = _behind(validator, get.keyspace, request.cursor, span)
    limit = min(request.limit or PAGE_KEYS, PAGE_KEYS)
    return ClientList(
        1, get.keyspace, span, what, get.r, limit, get.deadline_us, is_bare=request.bare
    )


def encode_page(
    validator: Validator, request: ClientList, result: ListResult
) -> kv_pb2.ListResponse:
    """Return the answer with a page."""
    response, rows = _begun(validator, request, result)
    _tell(response, request, rows)
    return response


async def encode_in_steps(
    validator: Validator, request: ClientList, result: ListResult
) -> kv_pb2.ListResponse:
    """Return the same, and let others have their turns meanwhile: all at once takes some ms."""
    response, rows = _begun(validator, request, result)
    for at in range(0, len(rows), _STEP):
        _tell(response, request, rows[at : at + _STEP])
        await asyncio.sleep(0)
    return response


def _begun(
    validator: Validator, request: ClientList, result: ListResult
) -> tuple[kv_pb2.ListResponse, Sequence[ListedKey]]:
    """Return an answer without its rows, and these."""
    if request.what is ScanDetail.COLLECTIONS:
        result = _of_collections(result)
    response = kv_pb2.ListResponse(count=result.total)
    if result.place:
        response.next = _cursor(validator, request, result.place)
    return response, result.listed


def _cursor(validator: Validator, request: ClientList, place: bytes) -> bytes:
    """Return the cursor from which a listing continues at `place`."""
    position = _LIFE.pack(request.keyspace.life) + _within(request.span, place)
    if not validator.peers_open_cursors():
        return _PLAINTEXT + position  # The client may send it to a node that is not upgraded yet.
    least = _LIFE.size + TOKEN_BYTES + len(request.span.head)
    return validator.cursors.seal(position, purpose=_PURPOSE, min_bytes=least)


def _within(span: KeyRange, place: bytes) -> bytes:
    """Return an equivalent place that names no key outside the span."""
    # The scan of one collection, which is the only span with an end, meets no other keys.
    return place if span.end else next_in_range(place, span.head)


def _tell(response: kv_pb2.ListResponse, request: ClientList, rows: Sequence[ListedKey]) -> None:
    add, what = response.entries.add, request.what
    match what:
        case ScanDetail.KEYS:
            for row in rows:
                add().key = called(row.key)  # half the time of an argument
        case ScanDetail.ITEMS:
            for row in rows:
                entry = add()
                _tell_item(entry, row)
                if request.span.is_entries_only:
                    entry.collection = decode_key(row.key).partition_part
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
            pass  # it has no rows
        case _:
            assert_never(what)


def writes_of(
    validator: Validator, request: kv_pb2.RestoreRequest, timeout_ms: int, *, now_ms: int
) -> tuple[Sequence[ClientPut], int]:
    """Return the writes that a RestoreRequest asks for, and how many of its keys have expired.
    Raises: Refused, if any of them cannot be written."""
    puts, expired = kv_pb2.Puts(), 0
    for entry in request.entries:
        try:
            versions = saved_versions(entry.value)
        except DamagedSave as exc:
            raise InvalidOperation(f"a value must be as LIST_RECORDS has told it: {exc}") from exc
        live = [one for one in versions if not 0 < one.expires_ms <= now_ms]
        expired += not live
        for one in live:
            puts.id.append(len(puts.id) + 1)
            puts.key.append(entry.key)
            puts.collection.append(entry.collection)
            puts.value.append(one.value)
            puts.write_id.append(one.write_id)
            puts.timestamp.append(one.timestamp)
            puts.expires_ms.append(requested_expiry(one.expires_ms))
            # Several go with the context of a key that was never there: none replaces the others.
            flags = kv_pb2.PUT_EXPLICIT if len(versions) > 1 or one.is_deleted else 0
            flags |= kv_pb2.PUT_DELETE if one.is_deleted else 0
            puts.flags.append(flags | (kv_pb2.IN_COLLECTION if entry.collection else 0))
    puts.generation.extend([request.generation] * len(puts.id))
    puts.timeout_ms.extend([timeout_ms] * len(puts.id))
    writes, failures = validator.decode_puts(puts, [request.keyspace] if request.keyspace else [])
    if failures:
        raise InvalidOperation(failures[0].message, failures[0].code)
    return writes, expired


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
            "keys are in no order: start, end and reverse are for entries of a collection"
        )
    if what is ScanDetail.COLLECTIONS:
        return all_entries_of(keyspace, prefix=request.prefix)
    return keys_of(keyspace, prefix=request.prefix, is_plain=what is not ScanDetail.RECORDS)


def _of_collections(result: ListResult) -> ListResult:
    """Return the first entry of each collection in a page, which then ends behind the last one: the
    next looks at nothing more of it."""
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


def _behind(validator: Validator, keyspace: Keyspace, cursor: bytes, span: KeyRange) -> KeyRange:
    """Return what is left of a span. Raises: Refused."""
    if cursor.startswith(SEALED):
        position = validator.cursors.open(cursor, purpose=_PURPOSE)
    else:
        position = cursor[len(_PLAINTEXT) :] if cursor.startswith(_PLAINTEXT) else b""
    place = position[_LIFE.size :]
    if len(place) < TOKEN_BYTES or len(place) > _PLACE_BYTES_MAX:
        raise InvalidOperation(NO_CURSOR)
    if _LIFE.unpack_from(position)[0] != keyspace.life:
        text = f"keyspace {keyspace.name!r} was dropped since this listing began: begin anew"
        raise InvalidOperation(text)
    if place < span.start or (span.end and place > span.end):
        raise InvalidOperation("the cursor is of another listing")
    # Otherwise a caller could compare a place of its choice with the keys of other users.
    place = _within(span, place)
    return span._replace(end=place) if span.is_reverse else span._replace(start=place)


def _tell_item(entry: kv_pb2.ListEntry, row: ListedKey) -> None:
    entry.key = called(row.key)
    entry.value, entry.context = row.value, row.context
    entry.timestamp, entry.expires_ms = row.timestamp, row.expires_ms
    entry.confidence = row.confidence  # type: ignore[assignment]
