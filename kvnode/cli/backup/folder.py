"""A backup directory: snapshots, and the segments that they share.

    snapshots/2026-12-31T23-59-59Z.json    the keyspaces, their settings and their segments
    snapshots/2026-12-31T23-59-59Z.users   the users and their rights, if they were saved
    snapshots/2026-12-31T23-59-59Z.stale   an empty file, if the snapshot may lack writes
    data/3f/3fa9…                          a compressed segment, named by the SHA-256 of its bytes
    lock                                   held with flock by the backup that is being taken

A segment is stored once, however many snapshots use it. A snapshot appears only after all its
segments are durable, and disappears durably before any of them is removed. A read returns what was
written, or raises an error that names the file. Other users of the machine can read none of it.
Only the holder of the lock removes files, so a running backup never loses its unlisted segments.

A snapshot has several files because earlier releases reject unknown fields in the first one.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from kvnode.cli.backup.segments import SEGMENT_MOST
from kvnode.cli.errors import CommandError
from kvnode.storage.durable import (
    PRIVATE_FILE,
    PRIVATE_FOLDER,
    make_folder,
    remove_file,
    sync_folder,
    sync_open,
    write_file,
)
from kvnode.storage.privacy import close_to_others

FORMAT = 3
"""The format that is written. Formats 1 and 2 are the same, without some keyspace settings."""
_NAME = re.compile(r"[0-9a-f]{64}")
_BYTES_MAX = 4 * SEGMENT_MOST
"""The maximum size in bytes to which a data file is decompressed. No valid one is larger."""
_DRAFT = re.compile(r"\..*\.tmp")
"""Matches the names of temporary files that a killed backup can leave behind."""
_VOLUME_ENTRIES = frozenset({
    "lost+found", ".snapshot", ".zfs", ".fseventsd", ".Spotlight-V100", ".Trashes", ".DS_Store",
    "System Volume Information",
})  # fmt: skip
"""Entries that operating systems create on an empty volume."""


class DamagedBackup(CommandError):
    """A backup file is corrupt or missing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedKeyspace:
    """A keyspace in a snapshot: its settings and the segments that hold its keys."""

    name: str
    n: int
    r: int
    w: int
    sloppy: bool
    resolve: str
    ttl_ms: int
    durability: str
    isolate_commands: bool = True
    feed_s: int = 0
    notify_keyspace_events: str = ""
    max_bytes: int = 0
    evict: str = "none"
    consistency: str = "global"
    home: str = ""
    keys: int = 0
    """The number of keys. Backups from older versions also count tombstones."""
    segments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """One backup: the data read from a cluster between a start time and an end time."""

    name: str
    """The file name without its extension, which is the backup's start time in UTC."""
    cluster: str
    cluster_id: str
    ended: str
    keyspaces: tuple[SavedKeyspace, ...] = field(default=())
    conflicts: tuple[str, ...] = ()
    """The segments that hold the conflict log, as JSON Lines."""
    may_lack_writes: bool = False
    """Whether replicas were read before they had caught up (kvnode.cli.repair.missed_writes),
    or a keyspace was flushed or recreated during the backup.
    """

    @property
    def keys(self) -> int:
        """The number of keys in all keyspaces of the backup."""
        return sum(space.keys for space in self.keyspaces)


class BackupFolder:
    """Reads and writes a backup directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._data = path / "data"
        self._snapshots = path / "snapshots"

    @contextmanager
    def written(self) -> Iterator[None]:
        """Lock the directory for writing, and create it if necessary.

        Raises:
            CommandError: The directory holds other files, or another backup into it is running.
        """
        entries = {entry.name for entry in self.path.iterdir()} if self.path.is_dir() else set()
        if (others := sorted(entries - _VOLUME_ENTRIES)) and not self._snapshots.is_dir():
            raise CommandError(
                f"{self.path} holds other files: name a new directory, an empty one, or one "
                f"that holds backups (found: {others[0]})"
            )
        for folder in (self.path, self._snapshots, self._data):
            make_folder(folder, mode=PRIVATE_FOLDER)
        for folder in (self._snapshots, self._data):  # Version 0.2.0 made them world-readable.
            close_to_others(folder)
        lock = os.open(self.path / "lock", os.O_WRONLY | os.O_CREAT, PRIVATE_FILE)
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandError(f"another backup into {self.path} is running") from None
            yield
        finally:
            os.close(lock)

    @contextmanager
    def being_read(self) -> Iterator[None]:
        """Hold a shared lock, so that no backup is pruned while the block runs. This needs no write
        access.
        """
        with self._lock_snapshots(fcntl.LOCK_SH):
            yield

    @contextmanager
    def _lock_snapshots(self, operation: int) -> Iterator[bool]:
        """Lock the directory of snapshots; yield False if another process holds the lock."""
        if not self._snapshots.is_dir():
            raise CommandError(f"{self.path} holds no backup")
        descriptor, is_free = os.open(self._snapshots, os.O_RDONLY), True
        try:
            try:
                fcntl.flock(descriptor, operation)
            except OSError as error:  # Some network file systems cannot lock a directory at all.
                is_free = not isinstance(error, BlockingIOError)
            yield is_free
        finally:
            os.close(descriptor)

    def add(self, data: bytes) -> tuple[str, bool]:
        """Store a segment durably; return its name, and whether it had to be written.

        An existing file is reused only if it reads back correctly.
        """
        name = hashlib.sha256(data).hexdigest()
        place = self._place(name)
        try:
            self.read(name)
        except (DamagedBackup, OSError):
            make_folder(place.parent, mode=PRIVATE_FOLDER)
            write_file(place, zlib.compress(data, 1), mode=PRIVATE_FILE)
            return name, True
        # Sync the reused file, which may not be durable yet: the backup that wrote it may have been
        # killed before syncing, or was made by version 0.2.0.
        with place.open("rb") as file:
            sync_open(file.fileno())
        sync_folder(place.parent)
        return name, False

    def read(self, name: str) -> bytes:
        """Read, decompress and verify a data file (segment). Raises DamagedBackup if it is missing
        or corrupt.
        """
        place = self._place(name)
        try:
            packer = zlib.decompressobj()
            data = packer.decompress(place.read_bytes(), _BYTES_MAX)
        except FileNotFoundError:
            raise DamagedBackup(f"{place} is missing") from None
        except zlib.error:
            raise DamagedBackup(f"{place} is damaged") from None
        if not packer.eof or hashlib.sha256(data).hexdigest() != name:
            raise DamagedBackup(f"{place} is damaged")
        return data

    def new_name(self, began: datetime) -> str:
        """Return an unused name for a snapshot that started at `began`."""
        name = f"{began:%Y-%m-%dT%H-%M-%SZ}"
        taken = [each.removeprefix(name) for each in self.names() if each.startswith(name)]
        # Number above the highest existing suffix. Reusing a name that --keep has freed would make
        # the new backup sort before older ones.
        numbers = [int(suffix[1:]) for suffix in taken if suffix[1:].isdecimal()]
        return f"{name}-{max(numbers, default=1) + 1:02}" if taken else name

    def save(self, snapshot: Snapshot, users: list[dict[str, Any]] | None = None) -> None:
        """Publish a snapshot durably, with its users if there are any to save."""
        sync_folder(self._data)
        sync_folder(self.path)
        if users is None:
            # A killed backup may have left a users file under this name.
            remove_file(self._users_file(snapshot.name))
        else:
            _write_document(self._users_file(snapshot.name), {"users": users})
        fields = asdict(snapshot)
        if fields.pop("may_lack_writes"):
            write_file(self._stale_file(snapshot.name), "", mode=PRIVATE_FILE)
        else:
            remove_file(self._stale_file(snapshot.name))
        _write_document(self._snapshot_file(snapshot.name), fields)

    def names(self) -> list[str]:
        """Return the snapshots' names, the oldest first."""
        if not self._snapshots.is_dir():
            return []
        # Unlike glob, iterdir reports a directory that this user may not read.
        return sorted(path.stem for path in self._snapshots.iterdir() if path.suffix == ".json")

    def load(self, name: str) -> Snapshot:
        """Return a snapshot. Raises: CommandError, if it is missing or cannot be read."""
        place = self._snapshot_file(name)
        if place.parent != self._snapshots or not place.exists():
            there = ", ".join(self.names()[-10:]) or "none"
            raise CommandError(f"snapshot {name!r} not found; available: {there}")
        # Use the file's name rather than the name stored in it, because the user may have renamed
        # the file.
        fields = _read_document(place) | {"name": name}
        return _snapshot(fields | {"may_lack_writes": self._stale_file(name).exists()})

    def users(self, name: str) -> list[dict[str, Any]] | None:
        """Return the users of a snapshot, or None if they were not saved. Raises CommandError if
        their file cannot be read.
        """
        place = self._users_file(name)
        return list(_read_document(place)["users"]) if place.exists() else None

    def check_segments(self, snapshot: Snapshot) -> None:
        """Raise DamagedBackup if a segment is missing, as it can be where locks have no effect."""
        for place in map(self._place, segments_of(snapshot)):
            if not place.exists():
                raise DamagedBackup(f"no backup was saved: another process has removed {place}")

    def remove(self, names: Collection[str]) -> bool:
        """Remove snapshots, which makes leftovers of the files that only they use.

        Returns:
            False if nothing was removed because another process is reading the folder.
        """
        with self._lock_snapshots(fcntl.LOCK_EX | fcntl.LOCK_NB) as is_free:
            if is_free:
                for name in names:
                    self._snapshot_file(name).unlink(missing_ok=True)
            return is_free

    def leftovers(self) -> Iterator[Path]:
        """Yield the files that backups have written, and that no snapshot uses.

        Raises:
            CommandError, OSError: A snapshot cannot be read, so it may use any segment.
        """
        files = [*self._data.glob("*/*"), *self._snapshots.iterdir()]
        yield from (each for each in files if _DRAFT.fullmatch(each.name))
        used: set[str] = set()
        for name in self.names():
            snapshot = _snapshot(_read_document(self._snapshot_file(name)))
            # The two names differ if the user has renamed the file.
            used.update((name, snapshot.name), segments_of(snapshot))
        for each in files:
            is_ours = _NAME.fullmatch(each.name) or each.suffix in (".users", ".stale")
            if is_ours and each.stem not in used:
                yield each

    def remove_leftovers(self) -> None:
        """Remove the `leftovers`, which needs no free space. The folder must be `written`."""
        sync_folder(self._snapshots)  # A removed snapshot must not return after a power cut.
        for place in self.leftovers():
            place.unlink(missing_ok=True)

    def _snapshot_file(self, name: str) -> Path:
        return self._snapshots / f"{name}.json"

    def _users_file(self, name: str) -> Path:
        return self._snapshots / f"{name}.users"

    def _stale_file(self, name: str) -> Path:
        return self._snapshots / f"{name}.stale"

    def _place(self, name: str) -> Path:
        assert _NAME.fullmatch(name)
        return self._data / name[:2] / name


def segments_of(snapshot: Snapshot) -> Iterator[str]:
    """Yield the names of all segments of a snapshot."""
    for keyspace in snapshot.keyspaces:
        yield from keyspace.segments
    yield from snapshot.conflicts


def _write_document(place: Path, fields: dict[str, Any]) -> None:
    """Write JSON, followed by a line with its checksum."""
    text = json.dumps({"format": FORMAT, **fields}, indent=1)
    write_file(place, f"{text}\n{_sum(text)}\n", mode=PRIVATE_FILE)


def _read_document(place: Path) -> dict[str, Any]:
    text, _, checksum = place.read_text("utf-8", "replace").rstrip("\n").rpartition("\n")
    if _sum(text) != checksum:
        raise DamagedBackup(f"{place} is damaged")
    found: dict[str, Any] = json.loads(text)
    if found.pop("format") not in range(1, FORMAT + 1):
        raise CommandError(f"{place} was written by a newer version of kvnode")
    return found


def _snapshot(found: dict[str, Any]) -> Snapshot:
    spaces = [{**each, "segments": tuple(each["segments"])} for each in found.pop("keyspaces")]
    conflicts = tuple(found.pop("conflicts"))
    keyspaces = tuple(SavedKeyspace(**each) for each in spaces)
    return Snapshot(keyspaces=keyspaces, conflicts=conflicts, **found)


def _sum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
