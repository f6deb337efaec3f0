"""`kvnode save`: writes the values of all keys with a prefix to files; the inverse of `load`.

Invariants:
- Nothing is written outside the destination directory, whatever the keys contain.
- Each file is written atomically.
- Other users can read no saved file. An existing destination directory keeps its mode.
- Memory use is bounded by the number of jobs, for values of any size.
"""

from __future__ import annotations

import asyncio
import os
import stat
import sys
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

import kvclient
from kvclient._routing.outages import QuorumLost
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.cluster.generations import GenerationGuard
from kvnode.cli.data.files import FATAL, GIVE_UP_AFTER, Tally, report
from kvnode.cli.errors import FAILED, MAY_LACK_WRITES, CommandError, describe_error
from kvnode.cli.progress import Progress, progress
from kvnode.cli.repair.missed_writes import wait_for_replicas
from kvnode.storage.durable import PRIVATE_FOLDER, make_folder, writing
from kvnode.storage.privacy import is_open_to_others
from kvproto.text.formatting import printable

_FAILED = "failed"


class Keyspace(Protocol):
    """The keyspace operation that saving uses."""

    async def get_merged_pieces(self, key: bytes, /) -> AsyncIterator[bytes] | None:
        """Return a value as a stream of pieces, or None if the key does not exist."""


class InvalidPath(Exception):
    """A key cannot be used as a file path."""


def save(arguments: Arguments) -> int:
    """Write a file for each key with a prefix."""
    addresses = target.reachable(arguments)
    began, tally = time.monotonic(), Tally()
    interrupts.set_outcome(lambda: _describe_progress(tally))
    try:
        with progress("saved", noun="files") as shown:
            is_complete = asyncio.run(_save_files(arguments, addresses, tally, shown))
    except BaseException as error:
        report(tally, (_FAILED,))
        # An interrupt prints the progress in its own message.
        if (tally.files or tally.problems) and not interrupts.is_cause_of(error):
            print(_describe_progress(tally), file=sys.stderr)
        raise
    interrupts.set_outcome("the save had finished before the interrupt, so no work was cut short")
    report(tally, (_FAILED,))
    _print_summary(tally, began)
    if tally.count(_FAILED):
        return FAILED
    return 0 if is_complete else MAY_LACK_WRITES


def _describe_progress(tally: Tally) -> str:
    return (
        f"not all files were saved: at least {terminal.count(tally.files, 'file')} written, "
        "and no file is partially written; run the same command again to save the current keys"
    )


def _print_summary(tally: Tally, began: float) -> None:
    done = f"{terminal.count(tally.files, 'file')}, {terminal.size(tally.size)}"
    took = terminal.seconds(time.monotonic() - began)
    print(f"saved {done} in {took}: {tally.count(_FAILED):,} failed")


async def _save_files(
    arguments: Arguments, addresses: tuple[str, ...], tally: Tally, shown: Progress
) -> bool:
    """Save the files, and return whether the scan had every acknowledged write."""
    async with kvclient.AsyncClient(
        addresses,
        timeout=arguments.timeout,
        session=False,
        bounds=target.scan_bounds(arguments),
        **target.region_options(arguments),
    ) as client:
        target.check_cluster(client.topology.cluster_id, arguments)
        is_complete = await wait_for_replicas(
            client.topology, [arguments.keyspace], arguments.timeout
        )
        keyspace = client.keyspace(arguments.keyspace)
        saving = Saver(keyspace.stored(), os.fsencode(arguments.folder), tally, shown)
        async with GenerationGuard(client) as guard:
            guard.add(arguments.keyspace)
            await saving.run(keyspace.keys(arguments.prefix), arguments.prefix, jobs=arguments.jobs)
        if saving.typed_keys:
            _note_skipped(terminal.count(saving.typed_keys, "typed key"))
        await _note_collections(keyspace, arguments.prefix)
    return is_complete


async def _note_collections(keyspace: kvclient.AsyncKeyspace, prefix: bytes) -> None:
    """Mention the collections with a prefix. A failed search does not fail the finished save."""
    try:
        name = await anext(keyspace.collections(prefix), None)
    except kvclient.KVError:
        _note_skipped("collections, if there are any")
        return
    if name is not None:
        _note_skipped(f"collections such as {printable(name)}")


def _note_skipped(what: str) -> None:
    print(f"note: skipped {what}; `kvnode export` writes those", file=sys.stderr)


class Saver:
    """Writes files, several at a time."""

    def __init__(self, keyspace: Keyspace, folder: bytes, tally: Tally, shown: Progress) -> None:
        self._keyspace = keyspace
        self._root = os.path.realpath(folder)
        self._tally = tally
        self._shown = shown
        self._withheld = 0
        """The permissions that no file or directory in the destination gets."""
        self.typed_keys = 0
        """The number of keys that were skipped because they hold members, and not a value."""

    async def run(self, keys: AsyncIterator[bytes], prefix: bytes, *, jobs: int) -> None:
        """Save keys that share a prefix. The rest of each key is its file's relative path."""
        make_folder(self._root, mode=PRIVATE_FOLDER)
        if is_open_to_others(Path(os.fsdecode(self._root))):
            self._withheld = stat.S_IRWXO
        slots = asyncio.Semaphore(jobs)
        try:
            async with asyncio.TaskGroup() as group:
                async for key in keys:
                    await slots.acquire()
                    if self._tally.failures_in_a_row >= GIVE_UP_AFTER:
                        raise CommandError(f"gave up after {GIVE_UP_AFTER} failures in a row")
                    task = group.create_task(self._one(key, key[len(prefix) :]))
                    task.add_done_callback(lambda _: slots.release())
        except ExceptionGroup as several:
            raise several.exceptions[0] from None

    async def _one(self, key: bytes, name: bytes) -> None:
        try:
            pieces = await self._keyspace.get_merged_pieces(key)
            if pieces is not None:  # None means that the key was deleted after the scan.
                self._tally.succeed(await self._written(self._place(name), pieces))
        except (*FATAL, QuorumLost):
            raise
        except kvclient.WrongType:
            self.typed_keys += 1
        except (kvclient.KVError, InvalidPath) as error:
            self._tally.note(_FAILED, key, str(error))
        except OSError as error:
            self._tally.note(_FAILED, key, f"cannot be written: {describe_error(error)[0]}")
        self._shown.file_done()

    def _place(self, name: bytes) -> bytes:
        """Return a file's path, and create its directory. Raises InvalidPath or OSError."""
        if not name:
            raise InvalidPath("a file is named by what follows the prefix: use a shorter prefix")
        parts = name.split(b"/")
        if b"\0" in name or any(part in (b"", b".", b"..") for part in parts):
            raise InvalidPath("the key is not a valid file name")
        place = os.path.join(self._root, *parts)  # noqa: PTH118
        if os.path.commonpath([self._root, os.path.realpath(place)]) != self._root:
            raise InvalidPath("a symbolic link leads outside the destination directory")
        for depth in range(1, len(parts)):
            folder = os.path.join(self._root, *parts[:depth])  # noqa: PTH118
            make_folder(folder, mode=0o777 & ~self._withheld)
        return place

    async def _written(self, place: bytes, pieces: AsyncIterator[bytes]) -> int:
        """Write a file; return its size."""
        size = 0
        with ExitStack() as stack:
            file = stack.enter_context(writing(place, mode=0o666 & ~self._withheld))
            async for piece in pieces:
                await asyncio.to_thread(file.write, piece)
                self._shown.bytes_done(len(piece))
                size += len(piece)
            # Close in a thread, so that the fsync does not block the other files.
            await asyncio.to_thread(stack.pop_all().close)
        return size
