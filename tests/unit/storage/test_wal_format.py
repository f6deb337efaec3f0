"""Opening a store with an invalid log or manifest header terminates and reports the damage.

RocksDB could hang with the GIL held, so every opening runs in a child process that can be killed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage.wal_format import BLOCK_BYTES, HEADER_BYTES
from tests.support.stores import copy_live, newest, opened, run_child, set_byte

pytestmark = pytest.mark.slow

_CHILDREN = "tests.unit.storage.children"
_USED_AGAIN = 5
"""The type of a whole record in a recycled log. It differs from kvnode's by one bit."""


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
    lengths = [(at + 1, high) for at in headers(file) for high in (0xFF, 0x10)]
    assert len(types) >= 3
    child = run_child(f"{_CHILDREN}:open_spoilt", file, json.dumps(types + lengths))
    reported = json.loads(child.stdout)
    assert len(reported) == 2 * len(types + lengths)
    assert all(file.name in each for each in reported), reported


@pytest.mark.parametrize(
    ("pattern", "kept"), [("*.log", "1 entries kept"), ("MANIFEST-*", "nothing in it")]
)
def test_rebuild_keeps_the_writes_before_an_invalid_fragment_type(
    store: Path, pattern: str, kept: str
) -> None:
    file = newest(store, pattern)
    _, second, *_ = headers(file)
    set_byte(file, second + 2, _USED_AGAIN)
    assert kept in json.loads(run_child(f"{_CHILDREN}:rebuild_store", store).stdout)
