"""Stops the queries of tables that may have lost index entries through disk damage.

Declarations in a damaged range can be neither changed nor read by a query until the loss has ended.
A command therefore marks the indexes both before and after it ends a loss.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import kvclient
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.tools.descriptions import complete_indexes
from kvclient._api.tables.tools.lookups import all_tables
from kvclient._api.tables.tools.stored_table import StoredTable
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target


async def known_tables(db: kvclient.AsyncKeyspace, prefix: bytes, *, has_loss: bool) -> set[str]:
    """Return the tables whose names have a prefix, or none if a loss prevents the scan."""
    try:
        return await all_tables(db, prefix)
    except kvclient.CorruptData:
        if not has_loss:
            raise
        return set()


async def make_incomplete(table: StoredTable, *, has_loss: bool) -> list[str]:
    """Mark the complete indexes of a table as incomplete, and return their ids."""
    try:
        ids = [each.id for each in complete_indexes(await table.declarations() or Declarations())]
        await table.mark(ids, is_complete=False)
    except kvclient.CorruptData:
        if not has_loss:
            raise
        return []
    return ids


@contextmanager
def accepting_losses(arguments: Arguments, keyspaces: Collection[str]) -> Iterator[None]:
    """Make all indexes of some keyspaces incomplete, for a block that ends their losses."""

    async def mark(*, has_loss: bool) -> None:
        async with kvclient.AsyncClient(
            target.reachable(arguments), session=False, **target.region_options(arguments)
        ) as client:
            for db in map(client.keyspace, keyspaces):
                for name in sorted(await known_tables(db, b"", has_loss=has_loss)):
                    if await make_incomplete(StoredTable(db, name), has_loss=has_loss):
                        print(
                            f"note: table {name!r} may have lost index entries, and cannot be "
                            f"queried until you run `kvnode table build {name} --keyspace "
                            f"{shlex.quote(db.name)}`",
                            file=sys.stderr,
                        )

    if keyspaces:
        asyncio.run(mark(has_loss=True))
    yield
    if keyspaces:
        asyncio.run(mark(has_loss=False))
