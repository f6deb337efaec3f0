"""Cursors of listings: the node's encrypted form, and the client's.

Input: a byte that chooses the listing, and a cursor. The cursor is tried as it is, and as the
position inside a correctly encrypted one.
"""

from __future__ import annotations

from contextlib import suppress

from kvclient._calls.entry_position import EntryPosition
from kvclient._calls.scan_position import ScanPosition, write_cursor
from kvclient.errors import InvalidRequest
from kvnode.core.keys import encode_key
from kvnode.core.messages.scans import ListResult
from kvnode.runtime.clients import scans
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2
from tests.support.core.list_pages import encode_page, list_of
from tests.unit.runtime.builders import validator

_NODE = validator()
_LISTINGS = (
    {},
    {"prefix": b"ann:"},
    {"collection": b"ann:cart"},
    {"collection": b"ann:cart", "reverse": True},
    {"what": kv_pb2.LIST_COLLECTIONS, "with_entries": True},
    {"what": kv_pb2.LIST_RECORDS},
)
_PLACE = encode_key("default", b"ann:cart", b"entry")


def _request(listing, cursor=b""):
    return list_of(_NODE, kv_pb2.ListRequest(cursor=cursor, **listing), 1_000)


def _cursor_at(listing, place):
    return encode_page(_NODE, _request(listing), ListResult(1, (), 0, place)).next


def seeds():
    return [
        *(bytes((number,)) + bytes(8) + _PLACE for number in range(len(_LISTINGS))),
        b"\0" + _cursor_at({}, _PLACE),
        b"\0" + write_cursor(b"page", b"\0\0\0\x01ck").encode(),
    ]


def _span(listing, cursor):
    try:
        return _request(listing, cursor).span
    except InvalidOperation:
        return None


def _check_node(listing, given):
    whole = _request(listing).span
    sealed = _NODE.cursors.seal(given, purpose=scans._PURPOSE, min_bytes=0)
    found = _span(listing, sealed)
    for span in filter(None, (found, _span(listing, given))):
        assert span._replace(start=whole.start, end=whole.end) == whole
        assert span.start >= whole.start, "the cursor widens the listing"
        assert not whole.end or b"" < span.end <= whole.end, "the cursor widens the listing"
    if found is not None:
        place = found.end if found.is_reverse else found.start
        assert _span(listing, _cursor_at(listing, place)) == found
    altered = bytearray(sealed)
    altered[1 + sum(given) % (len(sealed) - 1)] ^= 1
    assert _span(listing, bytes(altered)) is None, "an altered cursor was accepted"


def _check_client(listing, text):
    page = kv_pb2.ListResponse(entries=[kv_pb2.ListEntry(collection=b"c", key=b"k")], next=b"n")
    with suppress(InvalidRequest):
        plain = ScanPosition(kv_pb2.ListRequest(**listing), limit=None, cursor=text)
        for walk in (plain, EntryPosition(kv_pb2.ListRequest(), limit=None, cursor=text)):
            again = ScanPosition(kv_pb2.ListRequest(), limit=None, cursor=walk.cursor)
            assert again.cursor == walk.cursor
            if walk.next_request() is not None:
                walk.accept_page(page)
                walk.next_entry()


def check(data):
    listing, given = _LISTINGS[sum(data[:1]) % len(_LISTINGS)], data[1:]
    _check_node(listing, given)
    for text in (given.decode("latin-1"), write_cursor(b"page", given)):
        _check_client(listing, text)
