"""Tests that an exchange's cursor walks its ranges and skips equal chunks of large collections."""

from __future__ import annotations

from kvnode.core.jobs.antientropy.range_cursor import FEW, RangeCursor
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.replica.chunk_digests import end_of

ROOM = encode_key("default", b"room")


def entry(number: int) -> StorageKey:
    return encode_key("default", b"room", b"%05d" % number)


def test_cursor_walks_each_range_to_its_end() -> None:
    way = RangeCursor([(b"a", b"c"), (b"d", None)])
    assert way.next == (b"a", b"c")
    assert way.go_on(entry(1)) == entry(1) + b"\x00"
    assert way.next == (entry(1) + b"\x00", b"c")
    assert way.go_on(None) == b"c"
    assert way.next == (b"d", None)
    way.go_on(None)
    assert way.next is None


def test_a_long_collection_is_returned_every_few_pages_until_it_is_narrowed() -> None:
    way = RangeCursor([(ROOM[:8], None)])
    for first in (0, FEW):
        for page in range(first, first + FEW):
            assert way.long_one() is None
            way.go_on(entry(page))
        assert way.long_one() == ROOM
    way.keep_to(ROOM, [(ROOM, end_of(ROOM))])
    for page in range(2 * FEW, 4 * FEW):
        way.go_on(entry(page))
        assert way.long_one() is None


def test_pages_of_unrelated_keys_are_not_treated_as_a_large_collection() -> None:
    way = RangeCursor([(b"", None)])
    for number in range(2 * FEW):
        way.go_on(encode_key("default", b"%d" % number))
        assert way.long_one() is None


def test_cursor_skips_equal_chunks_but_not_the_keys_after_the_collection() -> None:
    way = RangeCursor([(ROOM[:8], b"\xff"), (b"\xff", None)])
    way.go_on(entry(10))
    way.keep_to(ROOM, [(entry(5), entry(8)), (entry(9), entry(20)), (entry(30), end_of(ROOM))])
    found = []
    while way.next is not None:
        found.append(way.next)
        way.go_on(None)
    assert found == [
        (entry(10) + b"\x00", entry(20)),
        (entry(30), end_of(ROOM)),
        (end_of(ROOM), b"\xff"),
        (b"\xff", None),
    ]
