"""`kvnode load` and `kvnode verify`: store a directory of files, and compare it with the store.

At most --jobs requests are in flight, each with at most one part of a file, so memory use is
bounded by jobs x 512 KiB for files of any size. kvproto.formats.parts defines the format of large
values.

Invariants:
- A manifest is written only after all of its parts are acknowledged.
- A file that changes while it is read counts as failed, and is not partly stored.
- If a file fails or is interrupted before its manifest is sent, its parts are deleted again.
- Every file is counted exactly once.
- A record of a table is written through that table, and never in parts.
- If the cluster becomes unreachable, the command gives up early instead of timing out on every
  file.
"""

from __future__ import annotations

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

import kvclient
from kvclient._api.tables.tools.recognition import is_indexable
from kvclient._base.ttl import TTL
from kvclient.bounds import VALUE_BYTES
from kvnode.cli import admin_rpc, interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.data.walk import Changed, File, Found, Reader, walk
from kvnode.cli.errors import FAILED
from kvnode.cli.progress import Progress, progress
from kvnode.cli.tables.outcome import IndexOutcome
from kvnode.cli.tables.writer import TableWriter
from kvnode.core.settings import Limits
from kvnode.runtime.uploads import manifest_of
from kvproto.formats.parts import PART_BYTES, BadManifest, Card, Manifest, digest, split, whole
from kvproto.formats.timestamps import CONCURRENCY_WINDOW_MS
from kvproto.text.formatting import printable

SHOWN_MAX = 20
GIVE_UP_AFTER = 100
"""The command stops after this many consecutive failures."""
_SLOW_WRITE_S = CONCURRENCY_WINDOW_MS / 1_000
_LARGE_RECORDS = 4
"""The number of large values under the prefix of a table that are in memory at once."""
_DISCARD_S = 5.0
"""The longest time for deleting an upload's parts after an interrupt or a failed request."""

FATAL = (kvclient.UnknownKeyspace, kvclient.Unauthenticated, kvclient.PermissionDenied)
"""Errors that end the command, because every other key would fail in the same way."""
_Answer = TypeVar("_Answer")


class Store(Protocol):
    """The keyspace operations that loading and verifying use."""

    async def get(self, key: bytes, /) -> bytes | None:
        """Return the value, or None."""

    async def put(self, key: bytes, value: bytes, /, *, ttl: TTL = None) -> object:
        """Store the value."""

    async def delete(self, key: bytes, /) -> object:
        """Delete the value."""


@dataclass(slots=True)
class Tally:
    """The results so far. Each file counts either as a success or as one problem."""

    files: int = 0
    size: int = 0
    problems: dict[str, list[tuple[bytes, str]]] = field(default_factory=dict)
    """The key and reason of each problem, by kind ("failed", "missing" or "differ")."""
    failures_in_a_row: int = 0

    def succeed(self, size: int) -> None:
        """Count a successful file of `size` bytes."""
        self.files += 1
        self.size += size
        self.failures_in_a_row = 0

    def note(self, kind: str, key: bytes, why: str) -> None:
        """Record a problem with one file."""
        self.problems.setdefault(kind, []).append((key, why))
        self.failures_in_a_row = self.failures_in_a_row + 1 if kind == "failed" else 0

    def count(self, kind: str) -> int:
        """Return how many problems of that kind there are."""
        return len(self.problems.get(kind, ()))


def load(arguments: Arguments) -> int:
    """Store every regular file in a directory tree."""
    return _work(arguments, Loader, "loaded", ("failed",))


def verify(arguments: Arguments) -> int:
    """Read every file's value back and compare."""
    return _work(arguments, Verifier, "verified", ("differ", "missing", "failed"))


def _work(
    arguments: Arguments, kind: type[FileProcessor], verb: str, problems: tuple[str, ...]
) -> int:
    found = walk(arguments.folder, arguments.prefix)
    addresses = target.reachable(arguments)
    began, indexes = time.monotonic(), IndexOutcome()
    with progress(verb, files=len(found.files), size=found.size) as shown:
        tally = asyncio.run(_process_files(arguments, addresses, kind, found, shown, indexes))
    report(tally, problems)
    outcome = ", ".join(f"{tally.count(problem):,} {problem}" for problem in problems)
    done = f"{terminal.count(tally.files, 'file')}, {terminal.size(tally.size)}"
    took = terminal.seconds(time.monotonic() - began)
    print(f"{verb} {done} in {took}: {outcome}{_skipped(found)}")
    indexes.report()
    return FAILED if any(map(tally.count, problems)) else 0


async def _process_files(
    arguments: Arguments,
    addresses: tuple[str, ...],
    kind: type[FileProcessor],
    found: Found,
    shown: Progress,
    indexes: IndexOutcome,
) -> Tally:
    async with kvclient.AsyncClient(
        addresses,
        timeout=arguments.timeout,
        session=False,  # Each key is accessed only once, so no session is needed.
        **target.region_options(arguments),
    ) as client:
        target.check_cluster(client.topology.cluster_id, arguments)
        keyspace = client.keyspace(arguments.keyspace)
        value_bytes = await value_limit(addresses)
        tables = TableWriter(keyspace, indexes, timeout_s=arguments.timeout)
        work = kind(
            keyspace.stored(),
            jobs=arguments.jobs,
            shown=shown,
            value_bytes=value_bytes,
            tables=tables,
        )
        interrupts.set_outcome(lambda: work.describe_progress(len(found.files)))
        tally = await work.run(found)
        if tally.files:
            await tables.finish()
        return tally


async def value_limit(addresses: tuple[str, ...]) -> int:
    """Return the largest value that all of the nodes at `addresses` accept, in bytes."""
    limits = await asyncio.to_thread(admin_rpc.limits, addresses)
    return min(one.value_bytes for one in limits or [Limits()])


def report(tally: Tally, kinds: tuple[str, ...]) -> None:
    """Print the first few problems of each kind."""
    for kind in kinds:
        listed = sorted(tally.problems.get(kind, ()))
        for key, why in listed[:SHOWN_MAX]:
            print(f"{kind}: {printable(key)}: {why}")
        if len(listed) > SHOWN_MAX:
            print(f"{kind}: … and {len(listed) - SHOWN_MAX:,} more")


def _skipped(found: Found) -> str:
    kinds = [terminal.count(number, kind) for kind, number in sorted(found.skipped.items())]
    return f"; skipped {', '.join(kinds)}" if kinds else ""


class FileProcessor(ABC):
    """Processes files concurrently. A subclass defines what is done with each file."""

    def __init__(
        self,
        store: Store,
        *,
        jobs: int,
        shown: Progress,
        value_bytes: int = PART_BYTES,
        tables: TableWriter | None = None,
    ) -> None:
        """Use at most `jobs` concurrent requests to `store`, and values of at most `value_bytes`
        bytes. `tables` takes the writes of records.
        """
        self.store, self._tables = store, tables
        self._value_bytes = value_bytes
        self._part_bytes = min(PART_BYTES, value_bytes)
        self.tally = Tally()
        self._jobs = jobs
        self._slots = asyncio.Semaphore(jobs)
        self._large_record = asyncio.Semaphore(_LARGE_RECORDS)
        self._shown = shown

    async def run(self, found: Found) -> Tally:
        """Process all files and return the results."""
        for key, why in found.failed:
            self.tally.note("failed", key, why)
        self.tally.failures_in_a_row = 0
        waiting = iter(found.files)
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(min(self._jobs, len(found.files))):
                    group.create_task(self._worker(waiting))
        except ExceptionGroup as several:
            raise several.exceptions[0] from None
        for file in waiting:
            self.tally.note("failed", file.key, "skipped after too many failures")
        return self.tally

    async def _worker(self, waiting: Iterator[File]) -> None:
        while self.tally.failures_in_a_row < GIVE_UP_AFTER:
            file = next(waiting, None)
            if file is None:
                return
            await self._guarded(file)
            self._shown.file_done()

    async def _guarded(self, file: File) -> None:
        """Process one file, and record a non-fatal error as that file's failure."""
        try:
            await self.one(file)
        except FATAL:
            raise
        except Changed:
            self.tally.note("failed", file.key, "changed while it was being read")
        except OSError as error:
            self.tally.note("failed", file.key, f"cannot be read: {error.strerror}")
        except (kvclient.KVError, BadManifest) as error:
            self.tally.note("failed", file.key, str(error))

    @abstractmethod
    def describe_progress(self, total: int) -> str:
        """Describe how much of the work on `total` files is done, for an interrupted command."""

    @abstractmethod
    async def one(self, file: File) -> None:
        """Process one file and record the result."""

    async def in_slot(self, work: Callable[[], Awaitable[_Answer]]) -> _Answer:
        """Run `work` once a job slot is free. Each job holds at most one chunk of a file in
        memory.
        """
        async with self._slots:
            return await work()

    async def each_part(
        self,
        manifest: Manifest,
        key: bytes,
        work: Callable[[int, bytes], Coroutine[Any, Any, None]],
    ) -> None:
        """Call `work(offset, part_key)` for every chunk of a large value, and stop at the first
        failure.
        """
        numbered = enumerate(manifest.keys(key))
        while window := [pair for _, pair in zip(range(self._jobs), numbered, strict=False)]:
            try:
                async with asyncio.TaskGroup() as group:
                    for index, part in window:
                        group.create_task(work(index * manifest.part_bytes, part))
            except ExceptionGroup as several:
                raise several.exceptions[0] from None

    def moved(self, size: int) -> None:
        """Add `size` bytes to the progress display."""
        self._shown.bytes_done(size)


class Source(Protocol):
    """A value that is read piece by piece."""

    size: int

    def read(self, offset: int, length: int, /) -> bytes:
        """Return exactly `length` bytes."""

    def check(self) -> None:
        """Raise Changed if the value has changed since it was opened."""


class _MemorySource:
    """Presents an in-memory value as a `Source`."""

    def __init__(self, value: bytes) -> None:
        self._value = value
        self.size = len(value)

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly `length` bytes."""
        return self._value[offset : offset + length]

    def check(self) -> None:
        """Do nothing, because the value is immutable."""


class Loader(FileProcessor):
    """Stores files as values."""

    def describe_progress(self, total: int) -> str:
        """Describe how many files are stored."""
        return (
            f"at least {self.tally.files:,} of {terminal.count(total, 'file')} were stored, and "
            "no file is partially stored; run the same command again to load all of them"
        )

    async def one(self, file: File) -> None:
        """Store one file."""
        if file.size > self._part_bytes or not await self.in_slot(lambda: self._whole(file)):
            with await asyncio.to_thread(Reader, file) as reader:
                await self.in_parts(file.key, reader)
        self.tally.succeed(file.size)

    async def _whole(self, file: File) -> bool:
        """Store a file in one record; return False if its stored form is too large for that."""
        data = await asyncio.to_thread(_read, file)
        if not self._fits(data):
            return False
        await self.put(file.key, data)
        self.moved(len(data))
        return True

    async def put(self, key: bytes, value: bytes, ttl: TTL = None) -> None:
        """Store an in-memory value, split into chunks if it is too large for one record."""
        if not self._fits(value):
            await self.in_parts(key, _MemorySource(value), ttl)
        elif self._tables is None or not await self._tables.put(key, value, ttl):
            await self.store.put(key, whole(value), ttl=ttl)

    def _fits(self, value: bytes) -> bool:
        return len(value) <= self._part_bytes and len(whole(value)) <= self._value_bytes

    async def in_parts(self, key: bytes, source: Source, ttl: TTL = None) -> None:
        """Store a large value as chunks plus a manifest. `ttl` applies to the manifest; the chunks
        never expire.
        """
        if await self._put_large_record(key, source, ttl):
            return
        manifest = await asyncio.to_thread(_compute_manifest, source, self._part_bytes)
        sent: list[bytes] = []

        async def part(offset: int, name: bytes) -> None:
            async with self._slots:
                sent.append(name)
                await self._part(source, offset, name)

        # Write the value's ownership record (card) before its chunks, so that nodes can find and
        # clean up the chunks if this write is never completed.
        card = Card(count=manifest.count, key=key).encoded()
        await self.in_slot(lambda: self.store.put(manifest.card(key), card, ttl=math.inf))
        try:
            await self.each_part(manifest, key, part)
            source.check()
            await self._slots.acquire()  # The manifest may have to wait behind other files.
        except (Exception, asyncio.CancelledError) as error:
            is_responsive = isinstance(error, kvclient.StorageFull | Changed)
            await self._discard(sent, None if is_responsive else _DISCARD_S)
            raise
        began = time.monotonic()
        try:
            await self.store.put(key, manifest.encoded(), ttl=ttl)
        finally:
            self._slots.release()
        # A late retry can bring the manifest back after its first attempt has been overwritten,
        # and nodes have removed its parts.
        if time.monotonic() - began > _SLOW_WRITE_S and await self._is_gone(sent[0]):
            await self.in_parts(key, source, ttl)

    async def _put_large_record(self, key: bytes, source: Source, ttl: TTL) -> bool:
        """Store a value through its table if it is a record, and return whether it is."""
        if self._tables is None or not await self._tables.has_table(key):
            return False
        if source.size <= VALUE_BYTES:  # No query can read a larger value.
            async with self._large_record:
                value = await asyncio.to_thread(source.read, 0, source.size)
                source.check()
                if is_indexable(value):
                    await self._tables.put(key, value, ttl)
                    self.moved(len(value))
                    return True
        await self._tables.make_ordinary(key)
        return False

    async def _discard(self, parts: list[bytes], timeout_s: float | None) -> None:
        """Try to delete parts. Their card stays, so that nodes remove any others after a day."""
        waiting = iter(parts)

        async def work() -> None:
            for name in waiting:
                async with self._slots:
                    await self.store.delete(name)

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*(work() for _ in range(self._jobs)), return_exceptions=True)

    async def _is_gone(self, part: bytes) -> bool:
        with suppress(kvclient.KVError):  # The user may lack the right to read.
            return await self.in_slot(lambda: self.store.get(part)) is None
        return False

    async def _part(self, source: Source, offset: int, name: bytes) -> None:
        length = min(self._part_bytes, source.size - offset)
        data = await asyncio.to_thread(source.read, offset, length)
        await self.store.put(name, data, ttl=math.inf)
        self.moved(length)


class Verifier(FileProcessor):
    """Compares files with their stored values."""

    def describe_progress(self, total: int) -> str:
        """Describe how many files were compared."""
        problems = sum(map(len, self.tally.problems.values()))
        return (
            f"{self.tally.files:,} of {terminal.count(total, 'file')} were verified, "
            f"{problems:,} had problems, and the others were not compared"
        )

    async def one(self, file: File) -> None:
        """Compare one file."""
        value = await self.in_slot(lambda: self.store.get(file.key))
        if value is None:
            self.tally.note("missing", file.key, "no such key")
            return
        meaning = split(value)
        with await asyncio.to_thread(Reader, file) as reader:
            wrong = await self._compared(file.key, meaning, reader)
            reader.check()
        if wrong is None:
            self.tally.succeed(file.size)
        else:
            self.tally.note(*wrong)

    async def _compared(
        self, key: bytes, meaning: bytes | Manifest, reader: Reader
    ) -> tuple[str, bytes, str] | None:
        """Return how the file differs from its stored value, or None if they are equal."""
        stored = meaning.size if isinstance(meaning, Manifest) else len(meaning)
        if stored != reader.size:
            return "differ", key, f"{stored:,} bytes stored, {reader.size:,} in the file"
        if isinstance(meaning, Manifest):
            return await self._parts(key, meaning, reader)
        difference = await asyncio.to_thread(_difference, reader, 0, meaning)
        self.moved(stored)
        return None if difference is None else ("differ", key, difference)

    async def _parts(
        self, key: bytes, manifest: Manifest, reader: Reader
    ) -> tuple[str, bytes, str] | None:
        wrong: list[tuple[str, bytes, str]] = []

        async def compare(offset: int, name: bytes) -> None:
            length = min(manifest.part_bytes, manifest.size - offset)
            data = await self.store.get(name)
            if data is None:
                wrong.append(("missing", key, f"the chunk at byte {offset:,}"))
            elif len(data) != length:
                wrong.append(
                    ("differ", key, f"{len(data):,} bytes stored in the chunk at byte {offset:,}")
                )
            elif difference := await asyncio.to_thread(_difference, reader, offset, data):
                wrong.append(("differ", key, difference))
            self.moved(length)

        async def part(offset: int, name: bytes) -> None:
            await self.in_slot(lambda: compare(offset, name))

        await self.each_part(manifest, key, part)
        return min(wrong, default=None)


def _read(file: File) -> bytes:
    with Reader(file) as reader:
        if reader.size > PART_BYTES:
            raise Changed
        data = reader.read(0, reader.size)
        reader.check()
    return data


def _compute_manifest(reader: Source, part_bytes: int) -> Manifest:
    """Read a large value once to compute its manifest, which records its size and checksum."""
    running = digest()
    for offset in range(0, reader.size, PART_BYTES):
        running.update(reader.read(offset, min(PART_BYTES, reader.size - offset)))
    return manifest_of(reader.size, running, part_bytes)


def _difference(reader: Reader, offset: int, stored: bytes) -> str | None:
    """Return where the file, from `offset`, differs from the stored bytes."""
    length = min(len(stored), reader.size - offset)
    data = reader.read(offset, length)
    if data == stored:
        return None
    pairs = zip(data, stored, strict=False)
    first = next((i for i, (a, b) in enumerate(pairs) if a != b), length)
    return f"first difference at byte {offset + first:,}"
