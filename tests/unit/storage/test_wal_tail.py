"""The detection of torn ends and gaps in write-ahead logs."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.wal_tail import SequenceRange, TornLog, WalTail, find_hole, tail_of
from tests.support.stores import (
    copy_live,
    copy_of_live_log,
    key,
    opened,
    put,
    records,
    run_child,
    split_log,
)

pytestmark = pytest.mark.slow

_CHILDREN = "tests.unit.storage.children"


@pytest.mark.parametrize("size", [1, 100, 32_700, 32_768, 40_000, 100_000])
def test_a_log_that_ends_with_a_whole_record_is_not_torn(path: Path, size: int) -> None:
    for writes in (1, 3):
        shutil.rmtree(path.parent)
        path.parent.mkdir()
        log = copy_of_live_log(path, writes=writes, value=b"v" * size)
        assert tail_of(log.parent).torn is None


def test_truncated_last_record_is_torn_by_its_remaining_bytes(path: Path) -> None:
    log = copy_of_live_log(path, writes=3, value=b"v" * 50)
    content = log.read_bytes()
    record = len(content) // 3
    for kept in range(1, record):
        log.write_bytes(content[: 2 * record + kept])
        assert tail_of(log.parent).torn == TornLog(log.name, kept), kept
    log.write_bytes(content[: 2 * record])
    assert tail_of(log.parent).torn is None


@pytest.mark.parametrize("edge", [-8, -7, -1, 0, 1, 6, 7, 8, 1_000])
@pytest.mark.parametrize("block", [1, 2])
def test_a_record_over_several_blocks_cut_anywhere_is_torn(
    path: Path, block: int, edge: int
) -> None:
    log = copy_of_live_log(path, writes=1, value=b"v" * 100_000)
    os.truncate(log, block * 32_768 + edge)
    torn = tail_of(log.parent).torn
    assert torn is not None
    assert torn.log == log.name


def test_rocksdb_drops_exactly_the_record_that_is_reported_as_torn(path: Path) -> None:
    log = copy_of_live_log(path, writes=3, value=b"v" * 50)
    size = log.stat().st_size
    for cut, count in ((size, 3), (size - 1, 2), (2 * size // 3, 2)):
        copy = path.with_name(f"copy{cut}")
        shutil.copytree(log.parent, copy)
        os.truncate(copy / log.name, cut)
        assert (tail_of(copy).torn is not None) == (cut == size - 1)
        with opened(copy) as engine:
            assert len(records(engine)) == count
            assert engine.damage == ()


def test_preallocated_space_after_the_last_record_is_not_torn(path: Path) -> None:
    log = copy_of_live_log(path, writes=2)
    with log.open("ab") as file:
        file.write(bytes(3_000))
    assert tail_of(log.parent).torn is None


def test_no_log_or_an_empty_one_is_not_torn(path: Path) -> None:
    path.mkdir()
    assert tail_of(path).torn is None
    (path / "000004.log").touch()
    assert tail_of(path).torn is None


def test_unreadable_older_log_is_reported_as_a_gap(path: Path) -> None:
    log = copy_of_live_log(path, writes=9)
    split_log(log, 4, of=9)
    log.unlink()
    log.mkdir()
    assert log.name in tail_of(log.parent).missing


def test_fragments_of_one_record_are_dropped_together_also_within_a_block(path: Path) -> None:
    def fragment(kind: int) -> bytes:
        return bytes(4) + (5).to_bytes(2, "little") + bytes([kind]) + b"value"

    whole, first, last = fragment(1), fragment(2), fragment(4)
    path.mkdir()
    log = path / "000004.log"
    log.write_bytes(whole + first + last)
    assert tail_of(path).torn is None
    for cut in range(1, len(last) + 1):
        log.write_bytes((whole + first + last)[:-cut])
        assert tail_of(path).torn == TornLog(log.name, len(first + last) - cut)


# ---- gaps ----------------------------------------------------------------------------------------


def test_consecutive_logs_have_no_gap(path: Path) -> None:
    log = copy_of_live_log(path, writes=9)
    assert tail_of(log.parent) == (None, "")
    third = split_log(split_log(log, 4, of=9), 3, of=5)
    assert tail_of(log.parent) == (None, "")
    third.with_name("000999.log").touch()  # a new log that is still empty
    assert tail_of(log.parent) == (None, "")


@pytest.mark.parametrize("lost", [0.5, 1, 1.5, 4])
def test_truncated_older_log_is_a_gap_only_if_later_writes_exist(path: Path, lost: float) -> None:
    log = copy_of_live_log(path, writes=9)
    newer = split_log(log, 4, of=9)
    os.truncate(log, int(log.stat().st_size * (4 - lost) / 4))
    message = f"writes are missing at the end of {log.name}, although {newer.name} has later ones"
    assert tail_of(log.parent) == (None, message)
    os.truncate(newer, 0)
    torn = tail_of(log.parent).torn
    assert (torn is not None) == (lost % 1 > 0), "now it ends there, as after any crash"
    assert tail_of(log.parent).missing == ""


def test_zeroed_block_inside_a_log_is_reported_as_a_gap(path: Path) -> None:
    # Each record almost fills one block, so that RocksDB sees no partial record.
    log = copy_of_live_log(path, writes=1, value=b"")
    room = 32_768 - log.stat().st_size - 4
    shutil.rmtree(path.parent)
    path.parent.mkdir()
    log = copy_of_live_log(path, writes=4, value=b"v" * room)
    assert tail_of(log.parent) == (None, "")
    with log.open("r+b") as file:
        file.seek(32_768)
        file.write(bytes(32_768))
    assert f"in {log.name}" in tail_of(log.parent).missing
    with opened(log.parent) as engine:
        assert engine.damage == ()
        assert list(records(engine)) == [key(number) for number in (0, 2, 3)]


def test_kill_right_after_a_new_log_starts_leaves_no_gap(path: Path) -> None:
    child = run_child(f"{_CHILDREN}:write_until_a_second_log_and_die", path, path.parent / "syncs")
    assert child.returncode == -9, child.stderr
    assert len(list(path.glob("*.log"))) == 2
    assert tail_of(path) == (None, "")


def test_range_deletion_counts_as_one_change(path: Path) -> None:
    with opened(path) as engine:
        for number in range(3):
            put(engine, (key(number), b"v"))
            batch = WriteBatch()
            batch.delete_range(Family.RECORDS, key(0), None)
            batch.put(Family.META, b"name", b"v")
            engine.write(batch)
        engine.flush()
        assert tail_of(copy_live(path)) == WalTail(None, "")


def test_empty_batches_are_ignored(path: Path) -> None:
    def batch(number: int, count: int) -> bytes:
        body = number.to_bytes(8, "little") + count.to_bytes(4, "little")
        return bytes(4) + len(body).to_bytes(2, "little") + b"\x01" + body

    path.mkdir()
    log = path / "000004.log"
    log.write_bytes(batch(5, 0) + batch(9, 2) + batch(11, 0) + batch(11, 1))
    assert tail_of(path) == (None, "")
    log.write_bytes(batch(5, 1) + batch(9, 2))
    assert tail_of(path).missing


def test_find_hole_returns_the_first_ranges_that_are_not_consecutive() -> None:
    one, two, far = SequenceRange("1", 1, 5), SequenceRange("2", 5, 9), SequenceRange("3", 10, 12)
    empty = SequenceRange("4", 0, 0)
    assert find_hole([]) is find_hole([empty]) is find_hole([one, two, empty]) is None
    assert find_hole([one, two, far]) == (two, far)
    assert find_hole([one, empty, two]) == (one, empty)
    assert find_hole([empty, two]) == (empty, two)
