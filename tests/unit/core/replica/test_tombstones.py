"""Tests for the tombstone index, and for what is remembered of reaped records."""

from __future__ import annotations

import itertools

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import partition_bounds, partition_of_key
from kvnode.core.replica.tombstones import (
    ReapedRecord,
    Tombstones,
    due_at,
    due_of,
    key_at,
    memory_of,
    note_tombstone,
    queued,
    reaped_of,
)
from kvnode.core.versions.duplicates import WriteIdentity, encode_replaced
from kvnode.core.versions.record import encode
from tests.unit.core.builders import KEY, WALL_MS, record, stamp, tombstone, version, write_id

ASKED = 50
PLACE = partition_of_key(KEY, 8)
START = partition_bounds(PLACE, 8)[0]
LATER_MS = WALL_MS + 700


def test_a_reaped_record_is_remembered_by_its_newest_plain_write() -> None:
    explicit = tombstone("c1", ms=9, is_explicit=True)
    dead = record(tombstone("a1", ms=1), tombstone("b1", ms=2), explicit)
    memory = memory_of(dead, ASKED)
    reaped = reaped_of(memory)
    assert reaped is not None
    assert reaped[:2] == (stamp(2), ASKED)


def test_reaped_explicit_delete_outranks_only_duplicates_of_the_writes_it_covers() -> None:
    """An attempt stored on a fallback has its own dot, which no node clock covers."""
    new, old = (
        WriteIdentity(write_id("a1"), is_explicit=True),
        WriteIdentity(write_id("b5"), is_explicit=False),
    )
    delete = tombstone("a1", is_explicit=True, extension=encode_replaced(new, [old], []))
    reaped = reaped_of(memory_of(record(delete), ASKED))
    assert reaped is not None
    assert reaped.outranks(version("c9", ms=9, write_id=write_id("b5")))
    assert reaped.outranks(version("c9", ms=9, write_id=write_id("a1"), is_explicit=True))
    assert not reaped.outranks(version("c9"))
    assert not reaped.outranks(version("c9", write_id=write_id("b6")))


@pytest.mark.parametrize(("ms", "is_outranked"), [(1, True), (2, False), (3, False)])
def test_reaped_record_outranks_only_older_versions(ms: int, is_outranked: bool) -> None:
    assert ReapedRecord(stamp(2), ASKED).outranks(version("c1", ms=ms)) is is_outranked


def test_queued_tombstone_and_reaped_record_entries_are_distinguishable() -> None:
    batch = WriteBatch()
    note_tombstone(START, KEY, encode(KEY, record(version("a1", expires_ms=LATER_MS))), batch)
    [(family, name, value)] = batch.changes
    assert (family, due_at(name), key_at(name)) == (Family.TOMBSTONES, LATER_MS, KEY)
    assert value is not None
    assert due_of(value) == LATER_MS
    assert reaped_of(value) is None
    assert due_of(memory_of(record(tombstone("a1")), ASKED)) == 0
    assert reaped_of(None) is None


def test_reap_queue_sorts_by_time_before_all_keys_of_its_partition() -> None:
    early, late = queued(START, 5, b"\xff"), queued(START, 1 << 40, b"")
    assert START < early < late < START + b"a keyspace"


def test_record_has_one_reap_queue_entry_and_none_once_it_is_live() -> None:
    tombstones = Tombstones(8)
    tombstones.first.clear()
    states = [
        encode(KEY, record(version("a1", expires_ms=LATER_MS))),
        encode(KEY, record(tombstone("a2", ms=5))),
        encode(KEY, record(version("a3"))),
    ]
    there: set[bytes] = set()
    for old, new in itertools.pairwise([None, *states]):
        batch = WriteBatch()
        tombstones.note(KEY, old, new, batch)
        there -= {name for _, name, value in batch.changes if value is None}
        there |= {name for _, name, value in batch.changes if value is not None}
        assert len(there) == (new is not states[-1])
    assert tombstones.first == {
        PLACE: min(queued(START, due, KEY) for due in (LATER_MS, WALL_MS + 5))
    }


def test_damaged_record_is_not_added_to_the_tombstone_index() -> None:
    batch = WriteBatch()
    note_tombstone(START, KEY, b"\x01\x01damaged", batch)
    assert not batch
