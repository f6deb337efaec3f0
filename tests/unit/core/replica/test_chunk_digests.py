"""Tests for building, comparing and discarding the chunk digests of a collection."""

from __future__ import annotations

import pytest

from kvnode.core.base.local_store import Page
from kvnode.core.constants import SUMMED_MAX
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.replica import chunk_digests
from kvnode.core.replica.chunk_digests import ChunkDigests, begins_run, differing

ROOM = encode_key("default", b"room")


def entry(number: int) -> StorageKey:
    return encode_key("default", b"room", b"%05d" % number)


@pytest.fixture(autouse=True)
def _short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_digests, "RUN", 8)


@pytest.fixture(autouse=True)
def _records_are_their_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_digests, "fingerprint_of_any", lambda _, data: int(data))


def page_of(records: dict[StorageKey, int], *, is_last: bool = True) -> Page:
    return Page([(key, b"%d" % each) for key, each in records.items()], is_last)


def grown(records: dict[StorageKey, int], start: StorageKey = ROOM) -> ChunkDigests:
    sums = ChunkDigests()
    assert sums.digests(start) is None
    sums.next().add_page(page_of(records))
    sums.finish()
    return sums


RECORDS = {entry(number): number + 1 for number in range(100)}


def test_chunk_boundaries_depend_on_keys_and_digests_xor_their_entries() -> None:
    runs = grown(RECORDS).digests(ROOM)
    assert runs is not None
    assert list(runs) == [ROOM, *(key for key in RECORDS if begins_run(key))]
    assert 5 < len(runs) < 30
    total = 0
    for each in runs.values():
        total ^= each
    assert total == 100  # 1 ^ 2 ^ ... ^ 100


def test_changed_entry_is_located_in_its_chunk() -> None:
    mine, other = grown(RECORDS), grown(RECORDS)
    other.on_change(entry(42), RECORDS[entry(42)], 7_000)
    ours, theirs = mine.digests(ROOM), other.digests(ROOM)
    assert ours is not None
    assert theirs is not None
    [(start, end)] = differing(ours, theirs, b"\xff")
    assert start <= entry(42) < end
    assert sum(start <= key < end for key in RECORDS) < 60
    assert not differing(ours, ours, b"\xff")


def test_appended_entries_extend_the_digests_incrementally() -> None:
    """The result equals that of a full scan."""
    sums = grown(RECORDS)
    more = {entry(number): number for number in range(100, 200)}
    for key, after in more.items():
        sums.on_change(key, 0, after)
    assert sums.digests(ROOM) == grown(RECORDS | more).digests(ROOM)


def test_writes_between_two_slices_are_counted_once() -> None:
    sums, records = ChunkDigests(), dict(RECORDS)
    sums.digests(ROOM)
    sums.next().add_page(page_of(dict([*records.items()][:50]), is_last=False))
    for key in (entry(49), entry(50)):
        sums.on_change(key, records[key], 7_000)
        records[key] = 7_000
    sums.next().add_page(page_of(dict([*records.items()][50:])))
    sums.finish()
    assert sums.digests(ROOM) == grown(records).digests(ROOM)


def test_digests_are_rebuilt_after_many_insertions_between_existing_keys() -> None:
    sums = grown({})
    sums.on_change(entry(99_999), 0, 1)
    for number in range(500):
        sums.on_change(entry(number), 0, 1)
    assert not sums.are_wanted
    assert sums.digests(ROOM) is not None  # still usable until then
    assert sums.are_wanted


def test_forgetting_a_range_discards_its_digests() -> None:
    for start, end, is_gone in ((b"", ROOM[:8], False), (ROOM[:8], None, True)):
        sums = grown(RECORDS)
        sums.forget(start, end)
        assert (sums.digests(ROOM) is None) is is_gone
    growing = ChunkDigests()
    growing.digests(ROOM)
    growing.next()
    growing.forget(b"", None)
    assert not growing.are_wanted


def test_number_of_collections_with_digests_is_bounded() -> None:
    """The most recently requested ones are kept."""
    rooms = [encode_key("default", b"%d" % number) for number in range(SUMMED_MAX + 1)]
    sums = ChunkDigests()
    for room in rooms:
        sums.digests(room)
        sums.next().add_page(page_of({}))
        sums.finish()
        sums.digests(rooms[0])
    assert sums.digests(rooms[0]) is not None
    assert sums.digests(rooms[1]) is None
    assert sums.digests(rooms[-1]) is not None
