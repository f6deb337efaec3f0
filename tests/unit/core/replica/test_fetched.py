"""Tests that reads distinguish valid, absent, damaged and unreadable records."""

from __future__ import annotations

import pytest

from kvnode.core.replica.record_store import RecordStore, UnreadableRecord
from kvnode.core.versions.dvvset import EMPTY
from kvnode.core.versions.record import encode
from tests.unit.core.builders import KEY, record, version

SOUND = encode(KEY, record(version("a1")))
SPOILT = SOUND[:-1] + b"?"


def held(data: bytes | None, *, is_readable: bool = True) -> RecordStore:
    one = RecordStore()
    one.begin_records({KEY: data}, frozenset() if is_readable else frozenset((KEY,)))
    return one


def test_valid_record_is_returned_and_absent_record_is_empty() -> None:
    one = held(SOUND)
    assert one._load(KEY) == record(version("a1"))
    assert one._read(KEY) == SOUND
    nothing = held(None)
    assert (nothing._load(KEY), nothing._read(KEY)) == (EMPTY, None)
    assert (one.damaged, nothing.damaged) == ({}, {})


@pytest.mark.parametrize("read", [RecordStore._load, RecordStore._read])
def test_a_damaged_record_raises_and_is_noted_once(read: object) -> None:
    one = held(SPOILT)
    for _ in range(2):
        with pytest.raises(UnreadableRecord):
            read(one, KEY)  # type: ignore[operator]
    assert list(one.damaged) == [KEY]
    assert one.alarms[0].startswith("a local record is damaged")
    assert one.is_damaged(KEY)


@pytest.mark.parametrize("read", [RecordStore._load, RecordStore._read])
def test_unreadable_record_raises_but_is_not_marked_damaged(read: object) -> None:
    one = held(None, is_readable=False)
    with pytest.raises(UnreadableRecord):
        read(one, KEY)  # type: ignore[operator]
    assert one.damaged == {}
    assert not one.is_damaged(KEY)
    assert one.has_fetched(KEY)


def test_new_turn_clears_the_damaged_keys() -> None:
    one = held(SPOILT)
    with pytest.raises(UnreadableRecord):
        one._read(KEY)
    one.begin_records({KEY: SOUND}, frozenset())
    assert one.damaged == {}
    assert not one.is_damaged(KEY)
