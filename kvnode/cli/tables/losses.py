"""Stops the queries of tables that may have lost index entries through disk damage."""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Iterable

import kvclient
from kvclient._api.tables.stored_table import (
    Declarations,
    StoredTable,
    all_tables,
    complete_indexes,
)
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target


async def make_incomplete(table: StoredTable) -> list[str]:
    """Mark the complete indexes of a table as incomplete, and return their ids."""
    ids = [each.id for each in complete_indexes(await table.declarations() or Declarations())]
    await table.mark(ids, is_complete=False)
    return ids


def before_accepting_losses(arguments: Arguments, keyspaces: Iterable[str]) -> None:
    """Make the indexes of some keyspaces incomplete, as lost entries are about to read as absent."""

    async def run(keyspace: str) -> None:
        async with kvclient.AsyncClient(
            target.reachable(arguments), session=False, **target.region_options(arguments)
        ) as client:
            db = client.keyspace(keyspace)
            for name in sorted(await all_tables(db)):
                if await make_incomplete(StoredTable(db, name)):
                    print(
                        f"note: table {name!r} may have lost index entries, and cannot be queried "
                        f"until `kvnode table build {name} --keyspace {shlex.quote(keyspace)}`",
                        file=sys.stderr,
                    )

    for keyspace in keyspaces:
        asyncio.run(run(keyspace))
