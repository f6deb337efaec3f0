"""`kvnode table list`, `find` and `build`: work on a table without its application."""

from __future__ import annotations

import asyncio
import json
import shlex
import sys
import time
from codecs import BOM_UTF8
from typing import Any

import kvclient
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools import text_queries
from kvclient._api.tables.tools.descriptions import description, names_of
from kvclient._api.tables.tools.lookups import all_tables
from kvclient._api.tables.tools.stored_table import StoredTable
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.errors import CommandError
from kvnode.cli.progress import progress
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.cli.tables.single_keys import connected
from kvproto.text.formatting import listed, printable

_COLUMNS = ("table", "index", "field", "type", "order", "order_type", "state", "built_by")


async def _existing(db: kvclient.AsyncKeyspace, name: str) -> tuple[StoredTable, Declarations]:
    table = StoredTable(db, name)
    if (declarations := await table.declarations()) is None:
        raise CommandError(f"keyspace {db.name!r} has no table {name!r} (see `kvnode table list`)")
    return table, declarations


def show(arguments: Arguments) -> int:
    """List the tables of a keyspace, with their indexes in the order of their declaration."""
    tables = asyncio.run(_described(arguments))
    if arguments.json:
        described = [{"name": name, "indexes": indexes} for name, indexes in tables.items()]
        print(json.dumps({"keyspace": arguments.keyspace, "tables": described}, indent=2))
        return 0
    rows = [
        [name, *cells]
        for name, indexes in tables.items()
        for cells in [*map(_cells, indexes)] or [["-"] * (len(_COLUMNS) - 1)]
    ]
    terminal.table(_COLUMNS, rows, spare="order_type,type,built_by")
    return 0


async def _described(arguments: Arguments) -> dict[str, list[dict[str, Any]]]:
    tables = {}
    async with connected(arguments) as db:
        for name in sorted(await all_tables(db)) if arguments.table is None else [arguments.table]:
            _, declarations = await _existing(db, name)
            tables[name] = [description(x) for x in declarations.indexes if not x.is_companion]
    return tables


def _cells(index: dict[str, Any]) -> list[str]:
    return [
        *(printable((index[column] or "-").encode()) for column in _COLUMNS[1:-2]),
        "complete" if index["complete"] else "incomplete",
        "application" if index["needs_model"] else "any",
    ]


def find(arguments: Arguments) -> int:
    """Print the id and the value of each record that has a value in an index."""
    try:
        asyncio.run(_find(arguments))
    except kvclient.IndexIncomplete:
        raise CommandError(
            f"the index {arguments.index!r} is incomplete, and may lack records: run "
            f"`kvnode table build {arguments.table}`"
        ) from None
    return 0


async def _find(arguments: Arguments) -> None:
    query = text_queries.Query(
        arguments.index, arguments.value, arguments.start, arguments.end, arguments.reverse
    )
    async with connected(arguments) as db:
        table, _ = await _existing(db, arguments.table)
        count = 0
        async for record_id, value in text_queries.find(table, query):
            print(_line(record_id, value, is_json=arguments.json))
            if (count := count + 1) == arguments.limit:
                break
        if spelling := await text_queries.other_spelling(table, query):
            advice = f"have the text {spelling}: pass {shlex.quote(spelling)} to find those"
            if not count:
                raise CommandError(
                    f"no record matches the JSON value {query.value}, but some {advice}"
                )
            print(f"kvnode: note: other records {advice}", file=sys.stderr)
        if not count and await text_queries.needs_model(table, query):
            print(
                "kvnode: note: no record matches, but the application's model can change this "
                "field: pass the value as the model stores it",
                file=sys.stderr,
            )


def _line(record_id: str, value: bytes, *, is_json: bool) -> str:
    # In JSON, a line end or a tab can only be white space. Encoding it again could round numbers.
    record = value.removeprefix(BOM_UTF8).translate(bytes.maketrans(b"\n\r\t", b"   "))
    if not is_json:
        return f"{printable(record_id.encode())}\t{printable(record)}"
    escaped = "".join(x if " " <= x <= "~" else json.dumps(x)[1:-1] for x in record.decode())
    return f'{{"id": {json.dumps(record_id)}, "record": {escaped}}}'


def build(arguments: Arguments) -> int:
    """Index the records that lack entries, remove stale entries, and complete the indexes."""
    began, outcome = time.monotonic(), IndexOutcome()
    interrupts.set_outcome("the build is incomplete; run the same command again")
    totals = asyncio.run(_build(arguments, outcome))
    if not outcome.unfit:
        print(
            f"checked {terminal.count(totals.records, 'record')} in "
            f"{terminal.seconds(time.monotonic() - began)}: {totals.indexed:,} indexed, "
            f"{totals.removed:,} stale entries removed",
            flush=True,
        )
    outcome.report()
    return 0


async def _build(arguments: Arguments, outcome: IndexOutcome) -> kvclient.BuildProgress:
    async with connected(arguments) as db:
        table, declarations = await _existing(db, arguments.table)
        incomplete = [each for each in declarations.indexes if not each.is_complete]
        with progress("checked", noun="records") as shown:
            ids = [each.id for each in incomplete if not each.needs_model]
            totals = await outcome.build(table, ids, shown)
    if names := names_of([each for each in incomplete if each.needs_model]):
        outcome.failures.append(
            f"only the application's build_indexes() can complete {listed(names)}, because its "
            "model computes or changes the values"
        )
    return totals
