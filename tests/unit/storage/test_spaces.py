"""The in-memory key spaces of the test engine: unreadable keys, scans, and undoing changes."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Change, Family
from kvnode.storage.port import ReadFailure, StorageDamaged
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.fakes.spaces import Spaces

RECORDS, META = Family.RECORDS, Family.META
BAD = "Corruption: injected"


def spaces() -> Spaces:
    found = Spaces()
    found.apply([(RECORDS, key, key * 2) for key in (b"a", b"b", b"c")])
    return found


def contents(of: Spaces) -> list[dict[bytes, bytes]]:
    return [dict(family) for family in of.families]


def test_unreadable_key_fails_only_its_own_read_and_ends_a_scan() -> None:
    found = spaces()
    found.unreadable[RECORDS, b"b"] = BAD
    assert found.multi_get(RECORDS, [b"a", b"b", b"d"]) == [b"aa", ReadFailure(BAD), None]
    assert found.multi_get(META, [b"b"]) == [None]
    pairs, error = found.scan(RECORDS, b"", None, 9)
    assert (pairs, str(error)) == ([(b"a", b"aa")], BAD)
    assert found.scan(RECORDS, b"b\x00", None, 9) == ([(b"c", b"cc")], None)


def test_engine_scan_raises_at_an_unreadable_key() -> None:
    engine = FaultyEngine()
    engine.spaces = spaces()
    engine.spaces.unreadable[RECORDS, b"b"] = BAD
    with pytest.raises(StorageDamaged, match=BAD):
        engine.scan(RECORDS, b"", None, 9)


def test_scan_stops_at_its_end_key_and_at_its_limit() -> None:
    assert [key for key, _ in spaces().scan(RECORDS, b"a", b"c", 9)[0]] == [b"a", b"b"]
    assert [key for key, _ in spaces().scan(RECORDS, b"a", b"c", 1)[0]] == [b"a"]


@pytest.mark.parametrize("value", [b"new", None])
def test_writing_an_unreadable_key_makes_it_readable(value: bytes | None) -> None:
    found = spaces()
    found.unreadable[RECORDS, b"b"] = BAD
    found.apply([(RECORDS, b"b", value)])
    assert found.multi_get(RECORDS, [b"b"]) == [value]


def test_take_back_undoes_changes_even_to_a_key_changed_twice() -> None:
    found = spaces()
    was = contents(found)
    changes: list[Change] = [
        (RECORDS, b"a", b"1"),
        (RECORDS, b"d", b"1"),
        (RECORDS, b"a", None),
        (RECORDS, b"d", b"2"),
        (META, b"a", b"1"),
        (RECORDS, b"c", None),
        (RECORDS, b"e", None),
    ]
    before = found.apply(changes)
    assert contents(found)[RECORDS] == {b"b": b"bb", b"d": b"2"}
    found.take_back(before)
    assert contents(found) == was


def test_range_deletions_apply_before_changes_and_can_be_undone() -> None:
    found = spaces()
    was = contents(found)
    found.unreadable[RECORDS, b"b"] = BAD
    before = found.apply([(RECORDS, b"b", b"new")], [(RECORDS, b"b", None)])
    assert contents(found)[RECORDS] == {b"a": b"aa", b"b": b"new"}
    assert not found.unreadable
    found.take_back(before)
    assert contents(found) == was


def test_count_covers_only_records_and_size_covers_all_families() -> None:
    found = spaces()
    found.apply([(META, b"name", b"value")])
    assert found.count() == 3
    assert found.size_bytes() == 3 * (1 + 2) + 4 + 5
