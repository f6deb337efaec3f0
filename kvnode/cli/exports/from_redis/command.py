"""Runs `kvnode import` for a Redis URL: checks the options and the server, and reports."""

from __future__ import annotations

import asyncio
import re
import sys
import time
from dataclasses import fields

import kvclient
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.data.files import Loader, value_limit
from kvnode.cli.errors import FAILED, CommandError, UsageError
from kvnode.cli.exports.from_redis.connection import Connection, Refused, refusal
from kvnode.cli.exports.from_redis.copying import Copier, Destination, Tally
from kvnode.cli.exports.from_redis.urls import Server, parse_url
from kvnode.cli.exports.options import Options
from kvnode.cli.progress import Progress, progress
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.cli.tables.writer import TableWriter

_PARTS = 16
"""The most parts of large values that are written concurrently."""


def import_redis(arguments: Arguments) -> int:
    """Copy a Redis database into a keyspace, and return the exit status."""
    server = parse_url(arguments.file)
    for option in fields(Options):
        if option.name != "prefix" and getattr(arguments, option.name) != option.default:
            raise UsageError(f"--{option.name.replace('_', '-')} applies to files, not to Redis")
    addresses = target.reachable(arguments)
    count = asyncio.run(_check_server(server, arguments.timeout))
    began, tally, indexes = time.monotonic(), Tally(), IndexOutcome()
    try:
        with progress("imported", files=count, noun="keys") as shown:
            asyncio.run(_copy(arguments, addresses, server, tally, shown, indexes))
    except BaseException as error:
        if (tally.copied or tally.failed) and not interrupts.is_cause_of(error):
            print(_describe_progress(tally))
        raise
    interrupts.set_outcome("the import had finished before the interrupt, so no work was cut short")
    took = terminal.seconds(time.monotonic() - began)
    summary = f"imported {terminal.count(tally.copied, 'key')} in {took}: {tally.failed:,} failed"
    summary += f", {tally.incomplete:,} incomplete" if tally.incomplete else ""
    summary += f", {tally.gone:,} had expired or were deleted meanwhile" if tally.gone else ""
    print(summary)
    indexes.report()
    return FAILED if tally.failed or tally.incomplete else 0


async def _check_server(server: Server, timeout_s: float) -> int:
    """Print what the import will leave out, and return the number of keys, or 0 if it is unknown.

    Raises:
        CommandError: The server cannot be imported.
    """
    connection = Connection(server, timeout_s)
    try:
        info, count, hello = await connection.pipeline([("INFO",), ("DBSIZE",), ("HELLO", 2)])
    finally:
        connection.close()
    if isinstance(count, Refused) and str(count).startswith(("NOAUTH", "LOADING", "DENIED")):
        raise refusal(server, "to be read", count)
    text = info.decode(errors="replace") if isinstance(info, bytes) else ""
    if "server_name:kvnode" in text:
        # It may be the destination itself, where replacing a key would delete it before it is read.
        raise CommandError(
            f"{server} is a kvnode cluster: copy it with `kvnode backup` or `kvnode export`"
        )
    has_hello = isinstance(hello, list)  # Since Redis 6, every user may run HELLO.
    if not text:
        unknown = "other databases" if has_hello else "other databases or cluster nodes"
        _note(f"the server refuses INFO, so {unknown} may have keys that are not copied")
    if "cluster_enabled:1" in text or (has_hello and b"cluster" in hello):
        _note("this is one node of a Redis Cluster; import each of the other primaries too")
    numbers = re.findall(r"(?m)^db(\d+):keys=", text)
    if others := [number for number in numbers if int(number) != server.database]:
        _note(f"only database {server.database} is copied; others with keys: {', '.join(others)}")
    return count if isinstance(count, int) else 0


async def _copy(
    arguments: Arguments,
    addresses: tuple[str, ...],
    server: Server,
    tally: Tally,
    shown: Progress,
    indexes: IndexOutcome,
) -> None:
    async with kvclient.AsyncClient(
        addresses, timeout=arguments.timeout, session=False, **target.region_options(arguments)
    ) as client:
        target.check_cluster(client.topology.cluster_id, arguments)
        keyspace = client.keyspace(arguments.keyspace)
        if (settings := await keyspace.stored().settings()) is None:
            raise CommandError(f"keyspace {arguments.keyspace} does not exist")
        value_bytes = await value_limit(addresses)
        tables = TableWriter(keyspace, indexes, timeout_s=arguments.timeout)
        loader = Loader(
            keyspace.stored(), jobs=_PARTS, shown=shown, value_bytes=value_bytes, tables=tables
        )
        destination = Destination(keyspace, loader, arguments.prefix, arguments.ttl)
        interrupts.set_outcome(lambda: _describe_progress(tally))
        await Copier(server, destination, tally, shown, timeout_s=arguments.timeout).run()
        await tables.finish()
    if settings.ttl_ms and tally.got_default_ttl:
        _note(
            f"keys without an expiry got the keyspace's default TTL of {settings.ttl_ms // 1000:,} "
            "s; pass `--ttl never` to store such keys without a TTL"
        )


def _describe_progress(tally: Tally) -> str:
    return (
        f"the import is incomplete: at least {terminal.count(tally.copied, 'key')} stored, "
        f"{tally.failed:,} failed, and some may lack members; run the same command again"
    )


def _note(text: str) -> None:
    print(f"note: {text}", file=sys.stderr)
