"""Sends `put`, `delete` and `touch` through a table if their key holds a record, or will hold one.

Each function returns None for any other key, which the command then writes directly.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TypeVar

import kvclient
from kvclient._api.tables.tools.lookups import are_tables
from kvclient._api.tables.tools.recognition import is_indexable, table_name
from kvclient._api.tables.tools.stored_table import RecordWrite, StoredTable
from kvclient._calls.default_ttl import NoDefaultTTL
from kvnode.cli import interrupts
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.errors import UsageError
from kvnode.cli.tables.writer import without_rights

T = TypeVar("T")


@asynccontextmanager
async def connected(arguments: Arguments) -> AsyncIterator[kvclient.AsyncKeyspace]:
    """Open the keyspace of --keyspace."""
    async with kvclient.AsyncClient(
        target.reachable(arguments),
        timeout=arguments.timeout,
        session=False,
        bounds=target.scan_bounds(arguments),
        **target.region_options(arguments),
    ) as client:
        target.check_cluster(client.topology.cluster_id, arguments)
        yield client.keyspace(arguments.keyspace)


def write(
    arguments: Arguments,
    value: bytes | None,
    holds: Callable[[int, bytes | None], bool] | None = None,
) -> int | None:
    """Store a value, or delete the key for None. Return the new version, or 0 if it was absent."""

    async def run(table: StoredTable, _: kvclient.AsyncKeyspace) -> int:
        ttl = None if value is None else arguments.ttl
        return await table.write_if(RecordWrite(arguments.key, value, ttl), holds)

    return _through_table(arguments, value, run)


def touch(arguments: Arguments) -> bool | None:
    """Set the TTL of a record and of its entries, and return whether the record exists."""

    async def run(table: StoredTable, db: kvclient.AsyncKeyspace) -> bool:
        settings = await db.stored().settings() if arguments.ttl is None else None
        if settings is not None and not settings.ttl_ms:
            raise NoDefaultTTL("the keyspace has no default TTL")
        return await table.touch(arguments.key, arguments.ttl)

    return _through_table(arguments, None, run)


def _through_table(
    arguments: Arguments,
    value: bytes | None,
    run: Callable[[StoredTable, kvclient.AsyncKeyspace], Awaitable[T]],
) -> T | None:
    if (name := table_name(arguments.key)) is None or arguments.collection is not None:
        return None

    async def main() -> T | None:
        async with connected(arguments) as db:
            table = StoredTable(db, name)
            if not await _belongs_to(table, db, arguments.key, value):
                return None
            if arguments.w is not None:
                raise UsageError(
                    f"--w cannot be used with a record of table {name!r}, which always needs a "
                    "majority"
                )
            interrupts.set_outcome("the record may or may not have been written")
            return await run(table, db)

    try:
        return asyncio.run(main())
    except kvclient.PermissionDenied as denial:
        raise without_rights(name) from denial


async def _belongs_to(
    table: StoredTable, db: kvclient.AsyncKeyspace, key: bytes, value: bytes | None
) -> bool:
    """Return whether a write must go through a table. A delete or a touch has no value."""
    (found,) = await are_tables(db, [table.name])
    if found is True and not is_indexable(value):
        (held,) = await table.holds_records([key])
        # The delete of an absent record removes the entries that an earlier delete has left.
        found = value is None if held is None else held
    if not isinstance(found, kvclient.KVError):
        return found
    if value is None or is_indexable(value):
        raise found
    return False  # A value that is no record needs no entry, so no query can miss it.
