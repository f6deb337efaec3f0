"""The simulated disk follows the storage engine's contract and loses only what a real disk can."""

from __future__ import annotations

import random

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.port import ReadFailure, StorageDamaged, StorageFenced
from tests.sim.world.disk import Disk

pytestmark = pytest.mark.slow


def put(disk: Disk, number: int, *, size: int = 10) -> None:
    batch = WriteBatch()
    batch.put(Family.META, b"%04d" % number, b"v" * size)
    batch.put(Family.META, b"last", b"%d" % number)
    disk.write(batch)


def found(disk: Disk) -> list[int]:
    pairs = disk.scan(Family.META, b"", b"l", 10_000)
    return [int(key) for key, _ in pairs]


def last(disk: Disk) -> int:
    (value,) = disk.multi_get(Family.META, [b"last"])
    assert isinstance(value, bytes)
    return int(value)


def test_crash_keeps_synced_writes_and_either_a_prefix_of_the_rest_or_reports_damage(
    rng: random.Random,
) -> None:
    kept = set()
    for _ in range(300):
        disk = Disk()
        synced, more = rng.randrange(20), rng.randrange(1, 20)
        for number in range(synced):
            put(disk, number, size=rng.choice((10, 700)))
        disk.flush()
        for number in range(synced, synced + more):
            put(disk, number, size=rng.choice((10, 700)))
        left = disk.crash(rng)
        disk.open()
        held = found(disk)
        assert len(held) == synced + left
        assert held[:synced] == list(range(synced))
        assert not held or last(disk) == held[-1]
        is_prefix = held == list(range(synced + left))
        assert is_prefix or disk.damage
        what = "none" if not left else "all" if left == more else "some"
        kept.add(what if is_prefix else "a later log")
    assert kept == {"none", "some", "all", "a later log"}


def test_gap_in_the_unsynced_log_is_reported_as_damage(rng: random.Random) -> None:
    reported = 0
    for _ in range(100):
        disk = Disk()
        for number in range(20):
            put(disk, number, size=700)
        left = disk.crash(rng)
        reported += bool(disk.damage)
        assert not disk.damage or left < 20
    assert reported > 10


def test_flush_syncs_only_the_writes_made_before_it_began(rng: random.Random) -> None:
    disk = Disk()
    put(disk, 0)
    mark = disk.written
    put(disk, 1)
    assert disk.sync(mark) == mark
    disk.crash(rng, keeps=False)
    assert found(disk) == [0]


def test_bit_flip_in_the_log_is_reported_at_the_next_open(rng: random.Random) -> None:
    disk = Disk()
    for number in range(50):
        put(disk, number)
    disk.flush()
    while disk.flip(rng) is not None:
        disk = Disk()
        for number in range(50):
            put(disk, number)
        disk.flush()
    assert disk.has_flipped_log
    assert found(disk) == list(range(50))
    disk.open()
    assert disk.damage
    assert found(disk) == list(range(len(found(disk))))
    assert len(found(disk)) < 50


def test_bit_flip_in_the_tables_causes_a_read_failure_not_an_absent_key(rng: random.Random) -> None:
    for _ in range(50):
        disk = Disk()
        for number in range(50):
            put(disk, number)
        disk.flush()
        disk.open()
        spot = disk.flip(rng)
        assert spot is not None
        assert isinstance(disk.multi_get(*(spot[0], [spot[1]]))[0], ReadFailure)
        with pytest.raises(StorageDamaged):
            disk.scan(Family.META, b"", None, 1_000)


def test_unreadable_key_is_readable_after_it_is_rewritten() -> None:
    disk = Disk()
    put(disk, 1)
    disk.unreadable(Family.META, b"0001")
    assert isinstance(disk.multi_get(Family.META, [b"0001"])[0], ReadFailure)
    put(disk, 1)
    assert disk.multi_get(Family.META, [b"0001"]) == [b"v" * 10]


def test_disk_rejects_writes_after_a_failed_sync_until_it_is_reopened() -> None:
    disk = Disk()
    put(disk, 1)
    disk.fails_next_sync = True
    for act in (disk.flush, disk.flush, lambda: put(disk, 2)):
        with pytest.raises(StorageFenced):
            act()
    disk.open()
    put(disk, 2)
    disk.flush()


def test_restoring_an_image_discards_later_writes(rng: random.Random) -> None:
    disk = Disk()
    put(disk, 1)
    image = disk.image()
    put(disk, 2)
    disk.crash(rng)
    disk.restore(image)
    disk.open()
    assert found(disk) == [1]


def test_rebuild_keeps_the_readable_keys_and_reports_damage() -> None:
    disk = Disk()
    for number in range(10):
        put(disk, number)
    disk.unreadable(Family.META, b"0004")
    disk.rebuild("a block was bad")
    assert found(disk) == [0, 1, 2, 3, 5, 6, 7, 8, 9]
    assert disk.damage
    assert not disk.damaged_keys
