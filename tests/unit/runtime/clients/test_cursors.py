"""Cursors reveal nothing, and cannot be altered or forged."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.keys import encode_key, head_of
from kvnode.core.messages.scans import ListResult
from kvnode.core.requests.key_ranges import next_in_range
from kvnode.runtime.clients.cursors import CursorCipher
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2
from tests.support.core.list_pages import encode_page, list_of
from tests.unit.runtime.builders import validator

OWN = encode_key("default", b"ann:1")
OTHERS = [
    encode_key("default", b"bob:secret"),
    encode_key("default", b"\0" * 4_000),
    encode_key("another", b"secret"),
    encode_key("vault", b"secret", b"entry" * 500),
]


def cursor_at(place: bytes, prefix: bytes = b"ann:") -> bytes:
    node = validator()
    request = list_of(node, kv_pb2.ListRequest(prefix=prefix), 1_000)
    return encode_page(node, request, ListResult(1, (), 0, place)).next


def start_of(cursor: bytes) -> bytes:
    request = kv_pb2.ListRequest(prefix=b"ann:", cursor=cursor)
    return list_of(validator(), request, 1_000).span.start


def test_neither_the_bytes_nor_the_length_of_a_cursor_show_another_key():
    cursors = [cursor_at(place) for place in OTHERS]
    assert len({len(cursor) for cursor in cursors}) == 1
    for place, cursor in zip(OTHERS, cursors, strict=True):
        assert place[:8] not in cursor
        assert b"secret" not in cursor
        assert cursor_at(place) != cursor


def test_any_node_continues_from_a_cursor():
    assert start_of(cursor_at(OWN)) == OWN


def test_an_unencrypted_position_is_refused():
    with pytest.raises(InvalidOperation, match="invalid scan cursor"):
        start_of(b"\x01" + bytes(8) + OWN)


def test_another_scans_cursor_changes_only_the_start_and_cannot_probe_other_keys():
    honest = list_of(validator(), kv_pb2.ListRequest(prefix=b"ann:"), 1_000).span
    for place in OTHERS:
        request = kv_pb2.ListRequest(prefix=b"ann:", cursor=cursor_at(place, prefix=b""))
        span = list_of(validator(), request, 1_000).span
        assert span._replace(start=honest.start) == honest
        assert span.start[8:] in (honest.head, b"\xff")


@pytest.mark.slow
def test_an_altered_or_truncated_cursor_is_refused():
    cursor = cursor_at(OWN)
    for at in range(len(cursor)):
        for bad in (cursor[: at or 1], cursor[:at] + bytes([cursor[at] ^ 1]) + cursor[at + 1 :]):
            with pytest.raises(InvalidOperation, match="invalid scan cursor"):
                start_of(bad)


def test_a_cursor_is_valid_for_one_cluster_and_one_purpose():
    cursor = CursorCipher(bytes(32)).seal(b"place", purpose=b"keys", min_bytes=0)
    assert CursorCipher(bytes(32)).open(cursor, purpose=b"keys") == b"place"
    for key, purpose in ((b"k" * 32, b"keys"), (bytes(32), b"conflicts")):
        with pytest.raises(InvalidOperation):
            CursorCipher(key).open(cursor, purpose=purpose)


NAMES = st.lists(st.sampled_from([b"\0", b"a", b"b", b"\xff"]), max_size=3).map(b"".join)
TOKENS = st.sampled_from([bytes(8), bytes(7) + b"\1", b"\xff" * 8])


@pytest.mark.slow
@given(TOKENS, TOKENS, st.sampled_from(["a", "ab", "b"]), NAMES, NAMES, NAMES)
def test_advancing_a_position_skips_no_key_of_the_listing_even_with_equal_tokens(
    token, own_token, keyspace, name, prefix, rest
):
    position = token + encode_key(keyspace, name)[8:]
    own = own_token + encode_key("ab", prefix + rest)[8:]
    advanced = next_in_range(position, head_of("ab", prefix))
    assert advanced >= position
    assert (own >= advanced) == (own >= position)
