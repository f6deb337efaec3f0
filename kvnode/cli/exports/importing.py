"""`import`: the rows of a file or a pipe into a keyspace.

Laws: nothing is stored of a file in which any line is wrong; of a pipe, what stands above that
line; rows of one key are stored in their order; memory is bounded by what is under way, however
long the file is; whatever ends it, what was stored is told. Tests:
tests/unit/cli/exports/test_importing.py, tests/cluster/test_exports.py. Left out: what a row is
(`rows`), and files of rows (`source`).
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import BinaryIO, Protocol

import kvclient
from kvnode.cli import terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.data.files import FATAL, GIVE_UP_AFTER, Loading, Store, Tally, report
from kvnode.cli.errors import FAILED, CommandError
from kvnode.cli.exports import csv_table, json_lines
from kvnode.cli.exports.rows import BadLine, Row
from kvnode.cli.exports.source import is_json, lines_of, text_of
from kvnode.cli.progress import Progress, progress
from kvproto.parts import PART_BYTES, whole

_ROWS = 1_024
_BYTES = 32 << 20
"""Under way at once."""
_PARTS = 16
"""Of large values, under way at once."""
_FAILED = "failed"


@dataclass(slots=True)
class Imported(Tally):
    """What came of the rows so far."""

    expired: int = 0
    """Had before they came in."""


def import_rows(arguments: Arguments) -> int:
    """Store the rows of a file."""
    if arguments.file != "-":
        with open(arguments.file, "rb") as file:  # noqa: PTH123 (a path as typed, bytes and all)
            return _import(file, arguments)
    if sys.stdin is None:
        raise CommandError("no rows: standard input is closed")
    return _import(sys.stdin.buffer, arguments)


def rows_of(file: BinaryIO, encoding: str | None) -> Iterator[Row]:
    """Yield the rows of a file, JSON Lines or CSV. Raises: BadLine."""
    read = json_lines.read if is_json(file) else csv_table.read
    text = text_of(file, encoding)
    try:
        yield from read(lines_of(text))
    finally:
        text.detach()  # the file is the caller's


def _import(file: BinaryIO, arguments: Arguments) -> int:
    count = 0
    if file.seekable():
        count = sum(1 for _ in rows_of(file, arguments.encoding))  # a bad line ends it here
        file.seek(0)
    addresses = target.reachable(arguments)
    began = time.monotonic()
    tally = Imported()
    try:
        with progress("imported", files=count, noun="keys") as shown:
            asyncio.run(_through(arguments, addresses, file, tally, shown))
    except BaseException:
        _tell(tally, began)
        raise
    return _tell(tally, began)


def _tell(tally: Imported, began: float) -> int:
    report(tally, (_FAILED,))
    done = terminal.count(tally.files, "key")
    late = f", {tally.expired:,} had expired" if tally.expired else ""
    took = terminal.seconds(time.monotonic() - began)
    print(f"imported {done} in {took}: {tally.count(_FAILED):,} failed{late}")
    return FAILED if tally.count(_FAILED) else 0


async def _through(
    arguments: Arguments,
    addresses: tuple[str, ...],
    file: BinaryIO,
    tally: Imported,
    shown: Progress,
) -> None:
    async with kvclient.AsyncClient(addresses, timeout=arguments.timeout, session=False) as client:
        target.refuse_another(client.topology.cluster_id, arguments)
        keyspace = client.keyspace(arguments.keyspace)
        loading = Loading(keyspace.stored(), jobs=_PARTS, shown=shown)
        importing = Importing(keyspace, loading, tally, shown)
        await importing.run(rows_of(file, arguments.encoding))


class Collections(Protocol):
    """What importing needs of a keyspace beside a store of its keys."""

    def collection(self, key: bytes, /) -> Store:
        """Return the keys in a collection."""


class Importing:
    """Stores rows, many at once."""

    def __init__(
        self, keyspace: Collections, loading: Loading, tally: Imported, shown: Progress
    ) -> None:
        self._keyspace = keyspace
        self._loading = loading
        self._tally = tally
        self._shown = shown
        self._rows = self._bytes = 0
        """Under way."""
        self._room = asyncio.Event()

    async def run(self, rows: Iterator[Row]) -> None:
        """Store all of them. Raises: BadLine, once those above it are stored."""
        bad = None
        try:
            async with asyncio.TaskGroup() as group:
                try:
                    for row in rows:
                        await self._enter(row)
                        group.create_task(self._one(row))
                except BadLine as error:
                    bad = error
        except ExceptionGroup as several:
            raise several.exceptions[0] from None
        if bad is not None:
            raise bad

    async def _enter(self, row: Row) -> None:
        """Wait for room. Raises: CommandError, if nothing succeeds any more."""
        size = len(row.key) + len(row.value)
        while self._rows and (self._rows >= _ROWS or self._bytes + size > _BYTES):
            self._room.clear()
            await self._room.wait()
        if self._tally.failures_in_a_row >= GIVE_UP_AFTER:
            raise CommandError(f"gave up after {GIVE_UP_AFTER} failures in a row")
        self._rows += 1
        self._bytes += size

    async def _one(self, row: Row) -> None:
        size = len(row.key) + len(row.value)
        try:
            await self._store(row)
        except FATAL:
            raise
        except kvclient.KVError as error:
            self._tally.note(_FAILED, row.key, str(error))
        finally:
            self._rows -= 1
            self._bytes -= size
            self._room.set()
            self._shown.file_done()

    async def _store(self, row: Row) -> None:
        ttl = row.expires_ms / 1000 - time.time() if row.expires_ms else 0.0
        if ttl < 0:
            self._tally.expired += 1
            return
        if row.collection:
            await self._keyspace.collection(row.collection).put(row.key, row.value, ttl=ttl or None)
        elif len(row.value) > PART_BYTES:
            await self._loading.in_parts(row.key, _Held(row.value), ttl or None)
        else:
            await self._loading.store.put(row.key, whole(row.value), ttl=ttl or None)
        self._tally.succeed(len(row.value))


class _Held:
    """A value in memory, as `Loading` reads one."""

    def __init__(self, value: bytes) -> None:
        self._value = value
        self.size = len(value)

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly `length` bytes."""
        return self._value[offset : offset + length]

    def check(self) -> None:
        """Nobody changes it."""
