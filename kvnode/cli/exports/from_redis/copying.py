"""Copies the keys of a Redis database, many at a time.

Invariants:
- A key replaces the key of the same name, so an import can be repeated.
- A key is never copied by two tasks at once, although SCAN can return it twice.
- A key that fails after its first write is deleted if possible, so that no part of it stays.
- Every key that is not copied in full is reported by name.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import kvclient
from kvclient._base.ttl import exact_expiry
from kvnode.cli.data.files import GIVE_UP_AFTER, Loader
from kvnode.cli.errors import CommandError
from kvnode.cli.exports.from_redis.connection import (
    Command,
    Connection,
    CursorLost,
    Refused,
    refusal,
)
from kvnode.cli.exports.from_redis.reading import PIECE_BYTES, TYPES, Changed, Reader, SpooledString
from kvnode.cli.exports.from_redis.urls import Server
from kvnode.cli.exports.seen_keys import SeenKeys
from kvnode.cli.exports.typed_writes import expiry_commands
from kvnode.cli.progress import Progress
from kvproto.text.formatting import printable

KEYS_AT_ONCE = 512
"""The most keys in flight, and the COUNT of a SCAN."""
SMALL_STRING_BYTES = 16 << 10
"""A string of less than this size is read together with its type and TTL."""
_READERS = 16
"""The number of typed keys and larger strings in flight. Each has its own connection to Redis."""
_PAUSES_S = (0.1, 1.0)
"""The pauses before a key is copied again after a failure that may pass."""
_SCANS_MAX = 5
"""The import fails once this many scans have lost their cursors."""
_NO_KEY, _NO_EXPIRY = -2, -1
_HYPERLOGLOG_MARK = b"HYLL"
_FATAL = (kvclient.UnknownKeyspace, kvclient.Unauthenticated)
_TRANSIENT = (kvclient.Unavailable, kvclient.Uncertain, kvclient.Timeout, kvclient.Overloaded)


@dataclass(slots=True)
class Tally:
    """The results of an import so far."""

    copied: int = 0
    incomplete: int = 0
    """The copied keys that lack something which kvnode does not support."""
    failed: int = 0
    gone: int = 0
    """The keys that expired or were deleted between the scan and their read."""
    got_default_ttl: bool = False


class Destination(NamedTuple):
    """Where keys are written, and how.

    Attributes:
        keyspace: Takes the typed keys.
        loader: Takes the strings.
        prefix: Is prepended to each key.
        ttl_s: The TTL of keys without an expiry, or None for the keyspace's default.
    """

    keyspace: kvclient.AsyncKeyspace
    loader: Loader
    prefix: bytes
    ttl_s: float | None


class _Found(NamedTuple):
    """What Redis has reported about a key. `expires_ms` is 0 if it has no expiry."""

    key: bytes
    key_type: bytes
    expires_ms: int
    small_value: bytes | None


class _Unsupported(Exception):
    """A key has a type that kvnode does not have."""


class Copier:
    """Copies one database."""

    def __init__(
        self,
        server: Server,
        destination: Destination,
        tally: Tally,
        shown: Progress,
        *,
        timeout_s: float,
    ) -> None:
        self._server, self._to, self._tally, self._shown = server, destination, tally, shown
        self._scanner = Connection(server, timeout_s)
        self._connections = [Connection(server, timeout_s) for _ in range(_READERS)]
        self._idle: asyncio.LifoQueue[Connection] = asyncio.LifoQueue()
        for each in self._connections:
            self._idle.put_nowait(each)
        self._slots = asyncio.Semaphore(KEYS_AT_ONCE)
        self._seen = SeenKeys()
        self._half_written: set[bytes] = set()
        self._failures_in_a_row = 0

    async def run(self) -> None:
        """Copy all keys.

        Raises:
            CommandError: Redis cannot be read, or too many keys have failed in a row.
            KVError: The keyspace does not exist, or the cluster rejects the credentials.
        """
        try:
            async with asyncio.TaskGroup() as group:
                await self._scan(group)
        except ExceptionGroup as several:
            raise several.exceptions[0] from None
        finally:
            for each in (self._scanner, *self._connections):
                each.close()

    async def _scan(self, group: asyncio.TaskGroup) -> None:
        cursor, lost = b"", 0
        while cursor != b"0":
            try:
                cursor, keys = await self._scanner.scan(("SCAN",), cursor, KEYS_AT_ONCE)
            except CursorLost:
                cursor, lost = b"", lost + 1
                what = f"{self._server} has restarted, failed over or closed the connection"
                if lost == _SCANS_MAX:
                    raise CommandError(f"{what} {lost} times during the scan") from None
                print(f"note: {what}; scanning the keys that it has now", file=sys.stderr)
                continue
            except Refused as refused:
                raise refusal(self._server, "SCAN", refused) from None
            keys = [key for key in keys if self._seen.add(b"", key)]
            for key, found in zip(keys, await _inspect(self._scanner, keys), strict=True):
                await self._slots.acquire()
                if self._failures_in_a_row >= GIVE_UP_AFTER:
                    raise CommandError(f"gave up after {GIVE_UP_AFTER} failures in a row")
                group.create_task(self._copy_and_report(key, found))

    async def _copy_and_report(self, key: bytes, found: _Found | Refused | None) -> None:
        try:
            omissions = await self._copy_with_retries(key, found)
        except _FATAL:
            raise
        except (kvclient.KVError, Refused, Changed, CursorLost, _Unsupported) as error:
            self._tally.failed += 1
            self._failures_in_a_row += isinstance(error, (*_TRANSIENT, kvclient.StorageFull))
            print(f"failed: {printable(key)}: {_why(error)}{await self._clean_up(key)}")
        else:
            self._failures_in_a_row = 0
            self._tally.gone += omissions is None
            self._tally.copied += omissions is not None
            self._tally.incomplete += bool(omissions)
            for each in omissions or ():
                print(f"incomplete: {printable(key)}: copied without {each}")
        finally:
            self._half_written.discard(key)
            self._slots.release()
            self._shown.file_done()

    async def _copy_with_retries(
        self, key: bytes, found: _Found | Refused | None
    ) -> list[str] | None:
        """Copy a key. Return what it lacks, or None if Redis no longer has it."""
        pauses = list(_PAUSES_S)
        while found is not None:
            try:
                if isinstance(found, Refused):
                    raise found
                return await self._copy(found)
            except (*_TRANSIENT, Changed, CursorLost, Refused) as error:
                has_new_type = str(error).startswith(("WRONGTYPE", "ERR no such key"))
                if not pauses or (isinstance(error, Refused) and not has_new_type):
                    raise
            await asyncio.sleep(pauses.pop(0))
            (found,) = await self._with_reader(lambda source: _inspect(source, [key]))
        if key in self._half_written:
            await self._write(key, [("DEL",)])
        return None

    async def _copy(self, found: _Found) -> list[str]:
        if found.key_type not in (b"string", *TYPES):
            raise _Unsupported(f"kvnode has no type like {printable(found.key_type)}")
        self._tally.got_default_ttl |= not found.expires_ms and self._to.ttl_s is None
        if found.small_value is not None:
            await self._copy_small_string(found, found.small_value)
            return []
        copy = self._copy_string if found.key_type == b"string" else self._copy_members
        omissions: list[str] = await self._with_reader(lambda source: copy(source, found))
        return omissions

    async def _copy_small_string(self, found: _Found, value: bytes) -> None:
        name = self._to.prefix + found.key
        await self._to.loader.put(name, value, self._ttl(found))
        if value.startswith(_HYPERLOGLOG_MARK):
            # PFMERGE turns the string into a typed key. It refuses any other string.
            with suppress(kvclient.InvalidRequest):
                await self._to.keyspace.run_commands([("PFMERGE", name)])

    async def _with_reader(self, work: Callable[[Connection], Awaitable[Any]]) -> Any:
        source = await self._idle.get()
        try:
            return await work(source)
        finally:
            self._idle.put_nowait(source)

    async def _copy_string(self, source: Connection, found: _Found) -> list[str]:
        name = self._to.prefix + found.key
        if await source.call("STRLEN", found.key) <= PIECE_BYTES:
            if (value := await source.call("GET", found.key)) is None:
                raise Changed
            await self._to.loader.put(name, value, self._ttl(found))
            return []
        with tempfile.TemporaryFile() as file:
            spooled = SpooledString(file)
            await spooled.fill(source, found.key)
            await self._to.loader.in_parts(name, spooled, self._ttl(found))
        return []

    async def _copy_members(self, source: Connection, found: _Found) -> list[str]:
        """Write each page once the next is known, so that a small key needs a single request."""
        reader = Reader(source, found.key)
        commands: list[Command] = []
        async for page in reader.pages(found.key_type):
            if commands:
                await self._write(found.key, commands)
                self._shown.file_done(0)  # This lets a large key show its progress.
            commands = page if commands else [("DEL",), *page]
        if not commands:
            raise Changed
        await self._write(found.key, commands + expiry_commands(found.expires_ms, self._to.ttl_s))
        return reader.omissions

    async def _write(self, key: bytes, commands: list[Command]) -> None:
        name, was_touched = self._to.prefix + key, key in self._half_written
        self._half_written.add(key)
        results = await self._to.keyspace.stored().fill(
            [(each[0], name, *each[1:]) for each in commands]
        )
        if errors := [each for each in results if isinstance(each, kvclient.KVError)]:
            refused = sum(each.outcome != "uncertain" for each in errors)
            if refused == len(commands) and not was_touched:
                self._half_written.discard(key)
            raise errors[0]
        self._shown.bytes_done(sum(len(x) for each in commands for x in each if type(x) is bytes))

    async def _clean_up(self, key: bytes) -> str:
        """Delete what was written of a key that has failed. Return a warning if that fails too."""
        if key not in self._half_written:
            return ""
        with suppress(kvclient.KVError):
            await self._write(key, [("DEL",)])
            return ""
        return " (a part of it may be stored)"

    def _ttl(self, found: _Found) -> float | kvclient.ExpiresAt | None:
        return exact_expiry(found.expires_ms) if found.expires_ms else self._to.ttl_s


async def _inspect(source: Connection, keys: list[bytes]) -> list[_Found | Refused | None]:
    """Return what Redis has under each key, or None for a key that no longer exists."""
    commands: list[Command] = []
    for key in keys:
        # The TTL comes last, so a key that expires in between is not taken for an empty string.
        commands += ("TYPE", key), ("GETRANGE", key, 0, SMALL_STRING_BYTES - 1), ("PTTL", key)
    now_ms = time.time_ns() // 1_000_000  # TTLs are relative, so Redis's clock does not matter.
    replies = await source.pipeline(commands)
    return [_found(key, now_ms, *replies[3 * at : 3 * at + 3]) for at, key in enumerate(keys)]


def _found(
    key: bytes, now_ms: int, key_type: Any, head: Any, ttl_ms: Any
) -> _Found | Refused | None:
    for reply in (key_type, ttl_ms):
        if isinstance(reply, Refused):
            return reply
    if key_type == b"none" or ttl_ms == _NO_KEY:
        return None
    is_small = key_type == b"string" and isinstance(head, bytes) and len(head) < SMALL_STRING_BYTES
    expires_ms = 0 if ttl_ms == _NO_EXPIRY else now_ms + ttl_ms
    return _Found(key, key_type, expires_ms, head if is_small else None)


def _why(error: Exception) -> str:
    if isinstance(error, CursorLost):
        return "the connection to Redis kept failing while it was read"
    if isinstance(error, Changed):
        return "it kept changing while it was read"
    return f"Redis refused to return it: {error}" if isinstance(error, Refused) else str(error)
