"""Stores the rows of typed keys, with few commands for each key.

Invariants:
- The first rows of a key replace whatever the key held, so importing twice does not double a list.
- The batches of one key are written in order, and none is written after one has failed.
- Every batch ends by setting the key's expiry, so an interrupted import leaves no key without it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any, Protocol

import kvclient
from kvnode.cli.data.files import FATAL, GIVE_UP_AFTER, Tally
from kvnode.cli.errors import CommandError
from kvnode.cli.exports.rows import Row
from kvnode.cli.exports.seen_keys import SeenKeys
from kvnode.cli.progress import Progress
from kvnode.core.typed_keys import KeyType

_BATCH_MEMBERS, _BATCH_SIZE = 256, 1 << 19
"""A batch ends at this many rows or bytes, but never within an entry of a stream."""
_BATCHES_AT_ONCE = 16

Command = tuple[Any, ...]


class Commands(Protocol):
    """The part of a keyspace's interface that writes typed keys."""

    async def run_commands(self, commands: Iterable[Command], /) -> list[Any]:
        """Run Redis commands in order."""


def commands_for(rows: Sequence[Row], *, replaces: bool) -> list[Command]:
    """Return the commands that store rows which have the same key, type and expiry."""
    row = rows[0]
    deletion: list[Command] = [("DEL", row.key)] if replaces else []
    expiry = expiry_commands(row.expires_ms, row.ttl_s)
    return [*deletion, *_additions(rows), *((name, row.key, *rest) for name, *rest in expiry)]


def expiry_commands(expires_ms: int, ttl_s: float | None) -> list[Command]:
    """Return the commands that give a typed key its expiry, each without the key.

    Args:
        expires_ms: The expiry time, or 0 to use `ttl_s`.
        ttl_s: The TTL, or infinity for none. With 0 or None, the key keeps the keyspace's default.
    """
    if expires_ms:
        return [("PEXPIREAT", min(expires_ms, (1 << 63) - 1))]
    if not ttl_s:
        return []
    return [("PERSIST",) if ttl_s == math.inf else ("PEXPIRE", math.ceil(1_000 * ttl_s))]


def _additions(rows: Sequence[Row]) -> list[Command]:
    key = rows[0].key
    match rows[0].key_type:
        case KeyType.HASH:
            return [("HSET", key, *_fields(rows))]
        case KeyType.SET:
            return [("SADD", key, *(row.member for row in rows))]
        case KeyType.SORTED_SET:
            return [("ZADD", key, *(word for row in rows for word in (row.value, row.member)))]
        case KeyType.LIST:
            return [("RPUSH", key, *(row.member for row in rows))]
        case KeyType.STREAM:
            entries = groupby(rows, lambda row: row.entry_id)
            return [("XADD", key, entry_id, *_fields(fields)) for entry_id, fields in entries]
        case _:
            # PFMERGE turns a string in the format of Redis into a HyperLogLog.
            return [("SET", key, rows[-1].value), ("PFMERGE", key)]


def _fields(rows: Iterable[Row]) -> list[bytes]:
    return [word for row in rows for word in (row.member, row.value)]


class TypedWriter:
    """Collects consecutive rows of a typed key into batches, and writes those concurrently."""

    def __init__(self, keyspace: Commands, tally: Tally, shown: Progress) -> None:
        self._keyspace = keyspace
        self._tally = tally
        self._shown = shown
        self._batch: list[Row] = []
        self._size = 0
        self._slots = asyncio.Semaphore(_BATCHES_AT_ONCE)
        self._seen, self._failed = SeenKeys(), SeenKeys()
        self.in_flight: dict[bytes, asyncio.Task[None]] = {}
        """The write of each key's latest batch, until it has ended."""

    async def add(self, row: Row, group: asyncio.TaskGroup) -> None:
        """Add a row to the current batch, or begin another. `flush` must follow the last row."""
        if self._batch and not self._fits(row):
            await self.flush(group)
        self._batch.append(row)
        self._size += len(row.member) + len(row.value)

    def _fits(self, row: Row) -> bool:
        last = self._batch[-1]
        if _target(row) != _target(last):
            return False
        is_full = len(self._batch) >= _BATCH_MEMBERS or self._size >= _BATCH_SIZE
        return not is_full or (row.key_type is KeyType.STREAM and row.entry_id == last.entry_id)

    async def flush(self, group: asyncio.TaskGroup) -> None:
        """Start writing the current batch. Raises: CommandError, after too many failures."""
        rows, self._batch, self._size = self._batch, [], 0
        if not rows:
            return
        await self._slots.acquire()
        if self._tally.failures_in_a_row >= GIVE_UP_AFTER:
            raise CommandError(f"gave up after {GIVE_UP_AFTER} failures in a row")
        key = rows[0].key
        write = self._write(rows, self.in_flight.get(key), replaces=self._seen.add(b"", key))
        self.in_flight[key] = group.create_task(write)

    async def _write(
        self, rows: list[Row], before: asyncio.Task[None] | None, *, replaces: bool
    ) -> None:
        key, tally = rows[0].key, self._tally
        try:
            if before is not None:
                await before
            if not self._failed.contains(b"", key):
                await self._keyspace.run_commands(commands_for(rows, replaces=replaces))
                tally.files += replaces
                tally.failures_in_a_row = 0
        except kvclient.KVError as error:
            cause = _first_error(error)
            if isinstance(cause, FATAL):
                raise cause from None
            self._failed.add(b"", key)
            tally.files -= not replaces
            tally.note("failed", key, f"{cause}; the key may be missing or incomplete")
        finally:
            if self.in_flight[key] is asyncio.current_task():
                del self.in_flight[key]
            self._slots.release()
            self._shown.file_done(len(rows))


def _target(row: Row) -> tuple[Any, ...]:
    return row.key, row.key_type, row.expires_ms, row.ttl_s


def _first_error(error: kvclient.KVError) -> kvclient.KVError:
    results = error.results.values() if isinstance(error, kvclient.PartialFailure) else ()
    return next((each for each in results if isinstance(each, kvclient.KVError)), error)
