"""`kvnode export`: writes a keyspace as JSON, JSON Lines, CSV or TSV, to a file or a pipe.

An output file is written atomically and contains each key once. A typed key has a row for each of
its members. A key that cannot be exported is reported, and the export continues with the others.

An export first lists all keys, and then scans the plain values. Each listed key that this scan has
not returned is read with Redis commands, so a key that changes its type is exported exactly once.
"""

from __future__ import annotations

import asyncio
import io
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice, repeat
from typing import BinaryIO

import kvclient
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.cluster.generations import GenerationGuard
from kvnode.cli.data.files import SHOWN_MAX
from kvnode.cli.data.spool import Spool
from kvnode.cli.errors import FAILED, MAY_LACK_WRITES
from kvnode.cli.exports import csv_table, json_lines
from kvnode.cli.exports.rows import Missing, Row
from kvnode.cli.exports.seen_keys import SeenKeys
from kvnode.cli.exports.source import VALUE_MAX
from kvnode.cli.exports.typed_reads import KeyAndType, listed_keys, member_rows
from kvnode.cli.progress import progress
from kvnode.cli.repair.missed_writes import wait_for_replicas
from kvnode.storage.durable import PRIVATE_FILE, is_stream, writing
from kvproto.text.formatting import printable

_SEPARATORS = {"csv": ",", "tsv": "\t"}
"""The separator of each table format, by file extension."""
_SPOOLED_AT_ONCE = 4_096
_COMPRESSED = (".gz", ".bz2", ".xz", ".zst", ".zip")
_INCOMPLETE = "the output is incomplete; nothing was changed in the cluster"
_FINISHED = "the export had finished before the interrupt, so no work was cut short"


def export(arguments: Arguments) -> int:
    """Export the keys with a prefix, and the entries of collections whose names have it."""
    began, exported, missing = time.monotonic(), 0, 0
    with (
        target.client(
            arguments, bounds=target.scan_bounds(arguments), **target.region_options(arguments)
        ) as client,
        _written(arguments.out) as file,
        GenerationGuard(client) as guard,
        Spool[KeyAndType]() as listed,
    ):
        is_complete = asyncio.run(
            wait_for_replicas(client.topology, [arguments.keyspace], arguments.timeout)
        )
        guard.add(arguments.keyspace)
        kind = arguments.format or (arguments.out or "").casefold().rpartition(".")[2]
        keyspace = client.keyspace(arguments.keyspace)
        settings = client.topology.keyspaces.get(arguments.keyspace)
        # If the keyspace has a default TTL, write "never" for values without an expiry. Otherwise a
        # re-import would give them that TTL.
        writes_never = settings is not None and settings.ttl_ms > 0
        keys = listed_keys(keyspace, arguments.prefix, arguments.timeout)
        while some := list(islice(keys, _SPOOLED_AT_ONCE)):
            listed.add(some)
        has_typed_keys, last_typed = any(key_type for _, key_type in listed), None
        sheet = RowWriter(file, kind, has_typed_keys=has_typed_keys)
        rows = _all_rows(keyspace, listed, arguments.prefix, arguments.timeout)
        if kind in _SEPARATORS and not has_typed_keys:
            rows = _without_typed_keys(rows)
        with progress("exported", noun="keys") as shown, ExitStack() as stack:
            stack.callback(sheet.end)
            for row in rows:
                if isinstance(row, Row):
                    sheet.write(row._replace(ttl_s=math.inf) if writes_never else row)
                    shown.bytes_done(len(row.value))
                    if row.key != last_typed:
                        exported += 1
                        shown.file_done()
                    last_typed = row.key if row.key_type else None
                else:
                    missing += 1
                    _report_failure(row, missing)
            sheet.complete()
    took = terminal.seconds(time.monotonic() - began)
    done = f"exported {terminal.count(exported, 'key')} in {took}: {missing:,} failed"
    print(done, file=sys.stderr)
    if (arguments.out or "").casefold().endswith(_COMPRESSED):
        advice = "to compress an export, pipe it into gzip or a similar program"
        print(f"kvnode: {arguments.out} is not compressed; {advice}", file=sys.stderr)
    if missing:
        return FAILED
    return 0 if is_complete else MAY_LACK_WRITES


def _all_rows(
    keyspace: kvclient.Keyspace, listed: Iterable[KeyAndType], prefix: bytes, timeout_s: float
) -> Iterator[Row | Missing]:
    """Yield the values and the entries, and then the rows of the other listed keys."""
    seen = SeenKeys()
    for row in rows_of(keyspace, prefix, timeout_s):
        if not row.collection:
            seen.add(b"", row.key)
        yield row
    others = (each for each in listed if not seen.contains(b"", each[0]))
    yield from member_rows(keyspace, others, timeout_s)


def _without_typed_keys(rows: Iterator[Row | Missing]) -> Iterator[Row | Missing]:
    """Report each typed key once in place of its rows, for a table that lacks their columns."""
    reported = None
    for row in rows:
        if isinstance(row, Missing) or row.key_type is None:
            yield row
        elif row.key != reported:
            reported = row.key
            why = "it became a typed key after the table's header was written: export again"
            yield Missing(row.key, why)


def rows_of(
    keyspace: kvclient.Keyspace, prefix: bytes, timeout_s: float
) -> Iterator[Row | Missing]:
    """Yield the rows to export. `timeout_s` applies to each page."""
    # Use `zip` rather than a generator, because a generator would end when the scan raises
    # an error for one key.
    yield from _listed(zip(repeat(b""), keyspace.rows(prefix, timeout=timeout_s).read_ahead()))
    yield from _listed(keyspace.collection_rows(prefix, timeout=timeout_s).read_ahead())


def _listed(listing: Iterator[tuple[bytes, kvclient.Row]]) -> Iterator[Row | Missing]:
    while True:
        try:
            collection, (key, value, expires_ms) = next(listing)
        except StopIteration:
            return
        except kvclient.WrongType:
            continue  # `member_rows` reads the typed keys.
        except kvclient.MultipleValues as several:
            why = f"{len(several.values)} concurrent values to merge: see `kvnode get --explain`"
            yield Missing(several.key or b"", why, several.collection or b"")
            continue
        if len(value) > VALUE_MAX:
            size = terminal.size(len(value))
            yield Missing(key, f"a value of {size} is too large to export: use `kvnode save`")
        else:
            yield Row(key, value, expires_ms, collection)


def _report_failure(row: Missing, number: int) -> None:
    if number <= SHOWN_MAX:
        name = printable(row.key)
        if row.collection:
            name += f" in collection {printable(row.collection)}"
        print(f"failed: {name}: {row.why}", file=sys.stderr)
    elif number == SHOWN_MAX + 1:
        print("failed: … and more", file=sys.stderr)


@contextmanager
def _written(name: str | None) -> Iterator[BinaryIO]:
    """Yield the output stream: standard output, or a file that is replaced atomically."""
    if name is None or name == "-":
        sys.stdout.flush()
        interrupts.set_outcome(_INCOMPLETE)
        yield sys.stdout.buffer
        sys.stdout.flush()
        interrupts.set_outcome(_FINISHED)
    elif is_stream(name):
        with writing(name) as file:
            interrupts.set_outcome(_INCOMPLETE)
            yield file
        interrupts.set_outcome(_FINISHED)
    else:
        interrupts.set_outcome(f"nothing was exported, and {name} was not created or changed")
        with ExitStack() as stack:
            yield stack.enter_context(writing(name, mode=PRIVATE_FILE))
            with interrupts.deferred():
                stack.close()
                interrupts.set_outcome(_FINISHED)


class RowWriter:
    """Writes rows in the format `csv`, `tsv` or `json`, and for any other name as JSON Lines."""

    def __init__(self, file: BinaryIO, kind: str, *, has_typed_keys: bool = False) -> None:
        self._text = io.TextIOWrapper(file, "utf-8", newline="")
        self.write: Callable[[Row], None] = self._as_line
        self._is_array, self._is_empty = kind == "json", True
        if self._is_array:
            self._text.write("[")
            self.write = self._as_item
        elif separator := _SEPARATORS.get(kind):
            table = csv_table.Writer(self._text, separator, has_typed_keys=has_typed_keys)
            self.write = table.write

    def _as_line(self, row: Row) -> None:
        self._text.write(json_lines.encode_row(row))

    def _as_item(self, row: Row) -> None:
        self._text.write(("\n" if self._is_empty else ",\n") + json_lines.encode_row(row)[:-1])
        self._is_empty = False

    def complete(self) -> None:
        """Mark the end of the rows. An array that was cut short stays open, and so is invalid."""
        if self._is_array:
            self._text.write("\n]\n")

    def end(self) -> None:
        """Flush the output, and leave the file open."""
        self._text.detach()
