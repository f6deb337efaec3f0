"""`import`: stores the rows of a file or a pipe in a keyspace.

A file is checked completely before anything is stored; from a pipe, the rows above a bad line are
stored. Many rows are written at once, but the last row of a key always wins. Memory is bounded by
the writes in flight, plus 24 bytes per key. However the import ends, it reports what was stored.

Records are written through their tables (kvnode.cli.tables.writer). The export of a table also has
its entries, which are skipped, and its declarations, whose indexes are added to the table's.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from typing import BinaryIO, Protocol

import kvclient
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools.recognition import declarations_in, declared_table, is_derived
from kvclient._base.ttl import TTL, exact_expiry
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.data.files import FATAL, GIVE_UP_AFTER, Loader, Store, Tally, report, value_limit
from kvnode.cli.errors import FAILED, CommandError, UsageError
from kvnode.cli.exports import csv_table, json_lines
from kvnode.cli.exports.background_reading import abandonable, read_in_background
from kvnode.cli.exports.from_redis.command import import_redis
from kvnode.cli.exports.from_redis.urls import is_redis_url
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine, Row
from kvnode.cli.exports.seen_keys import SeenKeys
from kvnode.cli.exports.source import decode
from kvnode.cli.exports.typed_writes import Commands, TypedWriter
from kvnode.cli.progress import Progress, progress
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.cli.tables.writer import TableWriter

_ROWS = 1_024
_BYTES = 32 << 20
"""The maximum number of rows (`_ROWS`) and of bytes (`_BYTES`) that an import has in flight."""
_PARTS = 16
"""The maximum number of chunks of large values that are written concurrently."""
_PAUSE_MIN_S, _PAUSE_MAX_S = 0.01, 1.0
_FAILED = "failed"


@dataclass(slots=True)
class ImportTally(Tally):
    """The results of an import so far."""

    expired: int = 0
    """The number of rows whose expiry time had already passed."""
    repeated: int = 0
    """The number of rows that repeat the key of an earlier row. Each key is counted as imported
    only once.
    """
    notes: Notes = field(default_factory=Notes)
    indexes: IndexOutcome = field(default_factory=IndexOutcome)


def import_rows(arguments: Arguments) -> int:
    """Run `kvnode import`, which stores the rows of a file or the keys of a Redis server."""
    if is_redis_url(arguments.file):
        return import_redis(arguments)
    if arguments.file != "-":
        with open(arguments.file, "rb") as file:  # noqa: PTH123 (Path would normalise the name)
            return _import(file, arguments)
    if sys.stdin is None:
        raise CommandError("no rows: standard input is closed")
    return _import(sys.stdin.buffer, arguments)


def rows_of(file: BinaryIO, options: Options, notes: Notes) -> Iterator[Row]:
    """Return the rows of a JSON file or a table. The iterator raises BadLine."""
    if options.pairs and not options.is_export:
        raise UsageError("--pairs takes keys and values from the fields: omit --key and --value")
    is_json, text = decode(file, options.encoding)
    if options.no_header and is_json:
        raise UsageError("--no-header applies to tables, but this file is JSON")
    if options.pairs and not is_json:
        raise UsageError("--pairs applies to JSON objects, but this file is not JSON")
    return (json_lines.read if is_json else csv_table.read)(text, options, notes)


def _rows(file: BinaryIO, arguments: Arguments, notes: Notes) -> Iterator[Row]:
    flags = {flag.name: getattr(arguments, flag.name) for flag in fields(Options)}
    yield from rows_of(file, Options(**flags), notes)


def _without_table_data(rows: Iterator[Row], copied: dict[str, Declarations]) -> Iterator[Row]:
    """Yield the rows to store, and add the declarations of tables to `copied`."""
    for row in rows:
        if not row.collection:
            yield row
        elif (name := declared_table(row.collection, row.key)) and (
            found := declarations_in(name, row.value)
        ):
            copied[name] = found
        elif not is_derived(row.collection, row.key, row.value):
            yield row


def _import(file: BinaryIO, arguments: Arguments) -> int:
    count, copied = 0, dict[str, Declarations]()
    if file.seekable():
        start = file.tell()
        # Validate the whole file first, so that an invalid line raises BadLine before anything is
        # stored.
        count = sum(1 for _ in _without_table_data(_rows(file, arguments, Notes()), copied))
        file.seek(start)
    addresses = target.reachable(arguments)
    began = time.monotonic()
    tally = ImportTally()
    try:
        with progress("imported", files=count, noun="rows") as shown:
            asyncio.run(_store_rows(arguments, addresses, file, copied, tally, shown))
    except BaseException as error:
        _print_problems(tally)
        # An interrupt prints the progress in its own message.
        if (tally.files or tally.problems) and not interrupts.is_cause_of(error):
            print(_describe_progress(tally), file=sys.stderr)
        raise
    interrupts.set_outcome("the import had finished before the interrupt, so no work was cut short")
    _print_problems(tally)
    status = _print_summary(tally, began)
    tally.indexes.report()
    return status


def _describe_progress(tally: ImportTally) -> str:
    return (
        f"the import is incomplete: at least {terminal.count(tally.files, 'key')} stored, "
        f"{tally.count(_FAILED):,} failed; import the whole input again to store all rows"
    )


def _print_problems(tally: ImportTally) -> None:
    for note in tally.notes.texts:
        print(f"note: {note}", file=sys.stderr)
    report(tally, (_FAILED,))


def _print_summary(tally: ImportTally, began: float) -> int:
    done = terminal.count(tally.files, "key")
    late = f", {tally.expired:,} had expired" if tally.expired else ""
    if tally.repeated:
        late += f", {terminal.count(tally.repeated, 'row')} replaced an earlier row of the same key"
    took = terminal.seconds(time.monotonic() - began)
    print(f"imported {done} in {took}: {tally.count(_FAILED):,} failed{late}")
    return FAILED if tally.count(_FAILED) else 0


async def _store_rows(
    arguments: Arguments,
    addresses: tuple[str, ...],
    file: BinaryIO,
    copied: dict[str, Declarations],
    tally: ImportTally,
    shown: Progress,
) -> None:
    async with kvclient.AsyncClient(
        addresses, timeout=arguments.timeout, session=False, **target.region_options(arguments)
    ) as client:
        target.check_cluster(client.topology.cluster_id, arguments)
        keyspace = client.keyspace(arguments.keyspace)
        value_bytes = await value_limit(addresses)
        tables = TableWriter(keyspace, tally.indexes, timeout_s=arguments.timeout)
        loading = Loader(
            keyspace.stored(), jobs=_PARTS, shown=shown, value_bytes=value_bytes, tables=tables
        )
        settings = client.topology.keyspaces.get(arguments.keyspace)
        # An unknown keyspace is reported by the first write.
        default_ms = settings.ttl_ms if settings else 0
        importing = Importer(keyspace, loading, tally, shown, timeout_s=arguments.timeout)
        interrupts.set_outcome(lambda: _describe_progress(tally))
        await tables.declare(copied, is_first=True)
        try:
            with abandonable(file) as source:
                rows = _without_table_data(_rows(source, arguments, tally.notes), copied)
                await importing.run(with_ttl(rows, arguments.ttl, default_ms, tally.notes))
        except BadLine:
            await tables.finish()  # The rows above the line stay.
            raise
        await tables.declare(copied, is_first=False)  # A pipe's are known only now.
        await tables.finish()


def with_ttl(
    rows: Iterator[Row], ttl_s: float | None, default_ms: int, notes: Notes
) -> Iterator[Row]:
    """Apply --ttl to rows that have no expiry. Without --ttl, warn that they get the keyspace's
    default TTL.
    """
    note = (
        f"rows without an expiry got the keyspace's default TTL of {default_ms // 1000:,} s; pass "
        "`--ttl never` to store such rows without a TTL"
    )
    for row in rows:
        if row.expires_ms or row.ttl_s:
            yield row
        elif ttl_s is not None:
            yield row._replace(ttl_s=ttl_s)
        else:
            if default_ms:
                notes.add(note)
            yield row


class Collections(Commands, Protocol):
    """The part of a keyspace's interface that an import uses for collections and typed keys."""

    def collection(self, key: bytes, /) -> Store:
        """Return the interface for reading and writing the keys of a collection."""


class Importer:
    """Stores rows concurrently."""

    def __init__(
        self,
        keyspace: Collections,
        loading: Loader,
        tally: ImportTally,
        shown: Progress,
        *,
        timeout_s: float,
    ) -> None:
        self._timeout_s = timeout_s
        self._keyspace = keyspace
        self._loading = loading
        self._tally = tally
        self._shown = shown
        self._rows = self._bytes = 0
        """The rows and bytes in flight."""
        self._capacity = asyncio.Event()
        self._seen = SeenKeys()
        self._typed = TypedWriter(keyspace, tally, shown)
        self._has_typed_rows = False
        self._next: dict[tuple[bytes, bytes], Row | None] = {}
        """For each key with a write in flight, the latest row for that key that is queued behind
        the write, if any.
        """

    async def run(self, rows: Iterator[Row]) -> None:
        """Store all rows. Raises: BadLine, after the rows above that line are stored."""
        bad = None
        try:
            async with asyncio.TaskGroup() as group:
                try:
                    async for row in read_in_background(rows):
                        await self._admit(row, group)
                except BadLine as error:
                    bad = error
                await self._typed.flush(group)
        except ExceptionGroup as several:
            raise several.exceptions[0] from None
        if bad is not None:
            raise bad

    async def _admit(self, row: Row, group: asyncio.TaskGroup) -> None:
        """Start the write of a row, or queue it behind the write of the same key."""
        name = (row.collection, row.key)
        if row.key_type is not None:
            await self._admit_member(row, group)
            return
        if self._has_typed_rows and not row.collection:
            await self._typed.flush(group)
            if (earlier := self._typed.in_flight.get(row.key)) is not None:
                await earlier
        if 0 < row.expires_ms <= time.time() * 1000:
            self._tally.expired += 1
            # Skip an expired row, leaving the stored value alone, unless it has to overwrite an
            # earlier row of this file.
            if not self._seen.contains(*name):
                self._shown.file_done()
                return
        await self._enter(row)
        is_new = self._seen.add(*name)
        self._tally.repeated += not is_new
        if name not in self._next:
            self._next[name] = None
            group.create_task(self._write_key(row, is_new=is_new))
            return
        if (superseded := self._next[name]) is not None:
            self._leave(superseded)
        self._next[name] = row

    async def _admit_member(self, row: Row, group: asyncio.TaskGroup) -> None:
        """Pass the row of a typed key on, once no earlier plain row of that key is in flight."""
        if 0 < row.expires_ms <= time.time() * 1000:
            self._tally.expired += 1
            self._shown.file_done()
            return
        while (b"", row.key) in self._next:
            self._capacity.clear()
            await self._capacity.wait()  # It is set whenever a row has been written.
        self._has_typed_rows = True
        await self._typed.add(row, group)

    async def _enter(self, row: Row) -> None:
        """Wait for capacity. Raises: CommandError, after too many consecutive failures."""
        size = len(row.key) + len(row.value)
        while self._rows and (self._rows >= _ROWS or self._bytes + size > _BYTES):
            self._capacity.clear()
            await self._capacity.wait()
        if self._tally.failures_in_a_row >= GIVE_UP_AFTER:
            raise CommandError(f"gave up after {GIVE_UP_AFTER} failures in a row")
        self._rows += 1
        self._bytes += size

    def _leave(self, row: Row) -> None:
        self._rows -= 1
        self._bytes -= len(row.key) + len(row.value)
        self._capacity.set()
        self._shown.file_done()

    async def _write_key(self, row: Row, *, is_new: bool) -> None:
        """Write a row, and then the rows of the same key that arrive meanwhile."""
        name = (row.collection, row.key)
        await self._write(row, is_new=is_new)
        while (following := self._next.pop(name)) is not None:
            self._next[name] = None
            await self._write(following, is_new=False)

    async def _write(self, row: Row, *, is_new: bool) -> None:
        try:
            await self._store_with_backoff(row)
        except FATAL:
            raise
        except kvclient.KVError as error:
            self._tally.note(_FAILED, row.key, str(error))
        else:
            self._tally.failures_in_a_row = 0
            if is_new:
                self._tally.succeed(len(row.value))
        finally:
            self._leave(row)

    async def _store_with_backoff(self, row: Row) -> None:
        """Store a row, and retry while the nodes are overloaded, up to the timeout.

        A waiting row keeps its place among the rows in flight, which slows the import down.
        """
        deadline, pause = time.monotonic() + self._timeout_s, 0.0
        while True:
            try:
                return await self._store(row)
            except kvclient.Overloaded as error:
                pause = max(error.retry_after, min(2 * pause, _PAUSE_MAX_S), _PAUSE_MIN_S)
                if time.monotonic() + pause > deadline:
                    raise
            await asyncio.sleep(pause)

    async def _store(self, row: Row) -> None:
        ttl: TTL = exact_expiry(row.expires_ms) if row.expires_ms else row.ttl_s or None
        if row.collection:
            await self._keyspace.collection(row.collection).put(row.key, row.value, ttl=ttl)
        else:
            await self._loading.put(row.key, row.value, ttl)
