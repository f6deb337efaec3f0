"""Helpers that create and damage RocksDB directories, and that run code in a child process."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from kvclient.testing.probes import lack
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.storage import chunks
from kvnode.storage.engine import RocksEngine, open_engine
from kvnode.storage.port import Engine, Position, scan_all
from kvnode.storage.rocks import BLOB_BYTES, CHUNKS

COUNT = 5_000
"""Enough records to fill more than a few blocks."""


def key(number: int) -> bytes:
    """Return the key with this number. Keys sort by their number."""
    return b"k%06d" % number


def put(engine: Engine, *pairs: tuple[bytes, bytes]) -> Position:
    """Write the pairs as one batch of records."""
    batch = WriteBatch()
    for name, value in pairs:
        batch.put(Family.RECORDS, name, value)
    return engine.write(batch)


def put_staged(engine: Engine, name: bytes, value: bytes, *, head: int = 1) -> Position:
    """Write a record as a node writes a large one: stage all but the first `head` bytes first."""
    engine.multi_get(Family.RECORDS, [name])
    for _ in engine.stage(Family.RECORDS, name, value[head:]):
        pass
    return put(engine, (name, value))


def chunks_held(engine: RocksEngine) -> list[bytes]:
    """Return all keys in the store's chunk column family, including those of its metadata."""
    store = engine._open_store()
    return [*store._families[CHUNKS].keys()] if store.has_chunks else []  # type: ignore[list-item]


def chunks_needed(engine: RocksEngine) -> list[bytes]:
    """Return the keys in the chunk column family that the store's records and hints refer to."""
    needed: list[bytes] = []
    for family in chunks._SPACES:
        stored: Iterable[Any] = engine._open_store()._families[family].items()
        places = [chunks._chunks_in(family, name, value) for name, value in stored]
        needed += [name for place in places if place for name in (place.title, *place.names)]
    return sorted(needed)


def records(engine: RocksEngine) -> dict[bytes, bytes]:
    """Return all records."""
    return dict(scan_all(engine, Family.RECORDS))


@contextmanager
def opened(path: Path) -> Iterator[RocksEngine]:
    """Open the store, and on exit close it uncleanly, as a kill would."""
    engine = open_engine(path)
    try:
        yield engine
    finally:
        engine.close(clean=False)


def make_log(path: Path, writes: int, *, value: bytes = b"v" * 100) -> Path:
    """Make a store whose synced log holds `writes` batches of one record; return the log."""
    with opened(path) as engine:
        for number in range(writes):
            put(engine, (key(number), value))
            engine.flush()
    return newest(path, "*.log")


def copy_live(path: Path, copy: Path | None = None) -> Path:
    """Copy a store that is open, as a kill would leave it."""
    copy = copy or path.parent / "copy"
    while True:
        # In order: logs, tables, then the manifest that names them.
        before = sorted(path.iterdir())
        copy.mkdir()
        with suppress(FileNotFoundError):  # RocksDB deletes a log once it is flushed.
            for file in before:
                (copy / file.name).write_bytes(file.read_bytes())
            if sorted(path.iterdir()) == before:
                return copy
        shutil.rmtree(copy)


def copy_of_live_log(path: Path, *, writes: int, value: bytes = b"v" * 100) -> Path:
    """Create a store with `writes` records only in its log, copy it, and return the copy's log."""
    with opened(path) as engine:
        for number in range(writes):
            put(engine, (key(number), value))
        engine.flush()
        copy = copy_live(path)
    return newest(copy, "*.log")


def split_log(log: Path, kept: int, *, of: int) -> Path:
    """Move all records after the first `kept` into a new, later log file, and return that file.

    The log must hold `of` records of equal length, all in one block.
    """
    content = log.read_bytes()
    size, rest = divmod(len(content), of)
    assert rest == 0
    following = log.with_name(f"{int(log.stem) + 90:06}.log")
    following.write_bytes(content[kept * size :])
    os.truncate(log, kept * size)
    return following


def make_table(path: Path, count: int, *, prefix: bytes = b"") -> Path:
    """Make a store whose `count` records are in one table file; return the file."""
    with opened(path) as engine:
        # A random first byte could make a value look like a reference to chunks, which is cold.
        values = (b"v" + os.urandom(199) for _ in range(count))
        put(engine, *((prefix + key(number), value) for number, value in enumerate(values)))
        engine.flush()
    with opened(path):
        # Opening moved the log's content into a table.
        return newest(path, "*.sst")


def make_large(path: Path, count: int) -> tuple[Path, dict[bytes, bytes]]:
    """Create a store in which large and small records alternate.

    Return the blob file, which holds the large records in order, and all records.
    """
    pairs = {key(number): os.urandom(BLOB_BYTES) for number in range(count)}
    small = {name + b" small": b"v" for name in pairs}
    with opened(path) as engine:
        put(engine, *pairs.items(), *small.items())
    return newest(path, "*.blob"), pairs | small


def newest(path: Path, pattern: str) -> Path:
    """Return the file with the highest number among those that match."""
    return max(path.glob(pattern))


def flip_bit(path: Path, offset: int) -> None:
    """Change one bit of the byte at `offset`."""
    with path.open("rb") as file:
        file.seek(offset)
        byte = file.read(1)[0]
    set_byte(path, offset, byte ^ 0x10)


def garble(path: Path, offset: int) -> None:
    """Invert the byte at `offset`, which no checksum can correct."""
    set_byte(path, offset, path.read_bytes()[offset] ^ 0xFF)


def set_byte(path: Path, offset: int, value: int) -> None:
    """Overwrite the byte at `offset`."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes([value]))


def harm(file: Path, how: str) -> None:
    """Damage a file: flip one bit ("flipped"), halve it ("cut") or delete it ("missing")."""
    if how == "flipped":
        flip_bit(file, file.stat().st_size // 2)
    elif how == "cut":
        os.truncate(file, file.stat().st_size // 2)
    else:
        assert how == "missing"
        file.unlink()


def wait_until(is_so: Callable[[], bool], *, within_s: float = 30.0) -> None:
    """Poll until `is_so` is true, for a change that another thread makes without a signal."""
    deadline = time.monotonic() + within_s
    while not is_so():
        assert time.monotonic() < deadline, "it did not happen in time"
        time.sleep(0)


def run_child(function: str, *arguments: object) -> subprocess.CompletedProcess[str]:
    """Run `module:function` with the arguments as strings in a process of its own."""
    module, name = function.split(":")
    program = f"import sys, {module} as m; m.{name}(*sys.argv[1:])"
    return subprocess.run(
        [sys.executable, "-c", program, *(str(argument) for argument in arguments)],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(_search_path())},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@contextmanager
def small_disk(path: Path, mebibytes: int) -> Iterator[Path]:
    """Mount a disk of this size at `path`, or skip the test if that is not possible."""
    if missing := lack("tmpfs"):
        pytest.skip(missing)
    path.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "tmpfs", str(path)]
    subprocess.run(mount, check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


def _search_path() -> Iterable[str]:
    return [str(Path(entry).resolve()) for entry in sys.path]
