"""Tests that key ranges contain exactly the keys and entries that the user asked for."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.keys import encode_key, has_head, is_plain, sort_part_at
from kvnode.core.requests.key_ranges import entries_of, keys_of
from tests.unit.core.builders import DEFAULT

_AWKWARD = st.lists(st.sampled_from([b"\x00", b"\x01", b"\xff", b"a"]), max_size=4).map(b"".join)


@given(_AWKWARD, _AWKWARD, _AWKWARD, _AWKWARD, _AWKWARD.filter(bool), _AWKWARD)
def test_a_range_of_a_collection_holds_its_entries_and_no_others(
    collection: bytes, start: bytes, end: bytes, prefix: bytes, entry: bytes, other: bytes
) -> None:
    span = entries_of(DEFAULT, collection, prefix=prefix, start=start, end=end)
    assert span.start <= span.end
    is_meant = entry >= start and (not end or entry < end) and entry.startswith(prefix)
    assert (span.start <= encode_key("default", collection, entry) < span.end) is is_meant
    assert not span.start <= encode_key("default", collection) < span.end
    if other != collection:
        assert not span.start <= encode_key("default", other, entry) < span.end


@given(_AWKWARD, _AWKWARD, _AWKWARD)
def test_key_prefix_is_matched_against_the_head_of_the_storage_key(
    key: bytes, prefix: bytes, sort: bytes
) -> None:
    head = keys_of(DEFAULT, prefix=prefix).head
    assert has_head(encode_key("default", key), head) is key.startswith(prefix)
    assert not has_head(encode_key("default", key, generation=1), head)
    stored = encode_key("default", key, sort)
    assert is_plain(stored) is (not sort)
    assert stored[sort_part_at(stored) :] == sort
