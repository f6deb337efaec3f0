"""Opening a store with an invalid log or manifest header terminates and reports the damage.

RocksDB could hang with the GIL held, so every opening runs in a child process that can be killed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.wal_format import (
    BLOCK_BYTES,
    HEADER_BYTES,
    LogContents,
    encode_records,
    read_records,
)
from tests.support.stores import copy_live, copy_of_live_log, newest, opened, run_child

pytestmark = pytest.mark.slow

_CHILDREN = "tests.unit.storage.children"
_USED_AGAIN = 7
"""A fragment type of recycled logs. It differs by two bits, so it cannot be corrected."""


@pytest.fixture
def store(path: Path) -> Path:
    """A store as a kill leaves it, with three writes in its log."""
    with opened(path) as engine:
        for name in (b"1", b"2", b"3"):
            batch = WriteBatch()
            batch.put(Family.META, name, b"v")
            engine.write(batch)
        engine.flush()
        return copy_live(path)


def headers(file: Path) -> Iterator[int]:
    """Yield the offset of each fragment's length and type, in a file of one block."""
    content, at = file.read_bytes(), 4
    assert len(content) < BLOCK_BYTES
    while at < len(content):
        yield at
        at += HEADER_BYTES + int.from_bytes(content[at : at + 2], "little")


@pytest.mark.parametrize("pattern", ["*.log", "MANIFEST-*"])
def test_opening_terminates_and_reports_any_invalid_header(store: Path, pattern: str) -> None:
    """Without the check, RocksDB hangs at a bad type, or silently drops a part or all of the
    log.
    """
    file = newest(store, pattern)
    types = [(at + 2, _USED_AGAIN) for at in headers(file)]
    lengths = [(at + 1, high) for at in headers(file) for high in (0xFF, 0x30)]
    assert len(types) >= 3
    child = run_child(f"{_CHILDREN}:open_spoilt", file, json.dumps(types + lengths))
    reported = json.loads(child.stdout)
    assert len(reported) == 2 * len(types + lengths)
    assert all(file.name in each for each in reported), reported


def test_records_are_written_exactly_as_rocksdb_writes_them(path: Path) -> None:
    log = copy_of_live_log(path, writes=40, value=b"v" * 10_901)
    contents = read_records(log)
    assert (len(contents.records), contents.is_whole) == (40, True)
    assert encode_records(contents.records) == log.read_bytes()


def test_every_single_flipped_bit_is_corrected(tmp_path: Path) -> None:
    records, file = [b"first", b"second one", b"last"], tmp_path / "log"
    content = encode_records(records)
    for place in range(8 * len(content)):
        changed = int.from_bytes(content) ^ 1 << place
        file.write_bytes(changed.to_bytes(len(content)))
        assert read_records(file) == LogContents(records, corrected=1), place


@pytest.mark.parametrize("fill", [b"\x00", b"\xa5"])
@pytest.mark.parametrize("start", [0, 4_096, 28_672, 32_768])
def test_a_destroyed_page_costs_at_most_the_rest_of_its_block(tmp_path, fill, start) -> None:
    records, file = [b"%01000d" % number for number in range(100)], tmp_path / "log"
    content = encode_records(records)
    file.write_bytes(content[:start] + fill * 4_096 + content[start + 4_096 :])
    contents = read_records(file)
    assert not contents.is_whole
    assert {*records[66:], *records[: start // 1_007 - 1 if start else 0]} <= {*contents.records}
    assert {*contents.records} <= {*records}


def test_a_torn_or_preallocated_end_is_no_damage(tmp_path: Path) -> None:
    records, file = [b"first", bytes(range(256)) * 200], tmp_path / "log"
    content = encode_records(records)
    for cut in (14, 100, BLOCK_BYTES, BLOCK_BYTES + 3, len(content) - 1):
        file.write_bytes(content[:cut])
        assert read_records(file) == LogContents(records[:1]), cut
    file.write_bytes(content + bytes(2 * BLOCK_BYTES))
    assert read_records(file) == LogContents(records)
