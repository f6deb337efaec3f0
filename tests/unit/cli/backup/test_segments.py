"""Encoding records, and splitting them into backup segments."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup import segments
from kvnode.cli.backup.segments import DamagedSegment, Segmenter, keys_of, packed

keys = st.builds(SavedRecord, st.binary(), st.binary(min_size=1), st.binary())


@given(st.lists(keys))
def test_records_round_trip_through_a_segment(several: list[SavedRecord]) -> None:
    assert list(keys_of(b"".join(map(packed, several)))) == several


@given(keys, st.data())
def test_a_truncated_segment_is_rejected(key: SavedRecord, data: st.DataObject) -> None:
    whole = packed(key)
    with pytest.raises(DamagedSegment):
        list(keys_of(whole[: data.draw(st.integers(1, len(whole) - 1))]))


def cut(several: list[SavedRecord]) -> list[bytes]:
    cutter = Segmenter()
    ended = [cutter.add(key) for key in several]
    return [each.data for each in (*ended, cutter.end()) if each is not None]


def test_a_change_in_the_middle_leaves_most_segments_as_they_were(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(segments, "SEGMENT_LEAST", 10_000)
    monkeypatch.setattr(segments, "SEGMENT_MOST", 160_000)
    chance = random.Random(1)
    several = [SavedRecord(b"", b"%08d" % at, chance.randbytes(140)) for at in range(10_000)]
    before = cut(several)
    assert b"".join(before) == b"".join(map(packed, several))
    assert max(map(len, before)) < 170_000

    several[5_000:5_001] = [several[5_000]._replace(collection=b"x" * at) for at in range(5)]

    assert len(set(cut(several)) - set(before)) <= 3 < len(before) // 10
