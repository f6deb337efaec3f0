"""A folder of backups: snapshots, and the segments that they share.

    snapshots/2026-12-31T23-59-59Z.json   what there was, and in which segments
    data/3f/3fa9…                         a segment, compressed, called by the SHA-256 of its bytes
    lock                                  held with flock by the backup that is being taken

A segment is written once, whatever number of snapshots has it. Laws: a snapshot appears once all
its segments are there; what is read is what was written, or an error that names the file. Tests:
tests/unit/cli/backup/test_folder.py. Left out: what is in a segment (`segments`).
"""

from __future__ import annotations

import fcntl
import hashlib
import itertools
import json
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from kvnode.cli.backup.segments import SEGMENT_MOST
from kvnode.cli.errors import CommandError
from kvnode.storage.durable import writing

FORMAT = 1
_NAME = re.compile(r"[0-9a-f]{64}")
_BYTES_MAX = 4 * SEGMENT_MOST
"""Of a segment that is read: none is larger."""


class DamagedBackup(CommandError):
    """A file of a backup is not what was written, or is missing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedKeyspace:
    """A keyspace, and where its keys are."""

    name: str
    n: int
    r: int
    w: int
    sloppy: bool
    resolve: str
    ttl_ms: int
    durability: str
    keys: int = 0
    """Deleted ones included, until they are reaped."""
    segments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """What a cluster held between two instants."""

    name: str
    """Its file's, without the ending: when it began, in UTC."""
    cluster: str
    cluster_id: str
    ended: str
    keyspaces: tuple[SavedKeyspace, ...] = field(default=())
    conflicts: tuple[str, ...] = ()
    """Segments of JSON Lines: what lost conflicts that are settled."""


class BackupFolder:
    """Reads and writes one."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._data = path / "data"
        self._snapshots = path / "snapshots"

    @contextmanager
    def written(self) -> Iterator[None]:
        """Have it for oneself, and make it, if it is not there. Raises: CommandError, if it holds
        something else, or another backup is being taken."""
        if self._path.is_dir() and not self._snapshots.is_dir() and any(self._path.iterdir()):
            raise CommandError(f"{self._path} holds other files: name a new folder, or a backup's")
        self._data.mkdir(parents=True, exist_ok=True)
        self._snapshots.mkdir(exist_ok=True)
        with (self._path / "lock").open("a") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandError(f"another backup into {self._path} is under way") from None
            yield

    def add(self, data: bytes) -> tuple[str, bool]:
        """Keep a segment; return its name, and whether it is new."""
        name = hashlib.sha256(data).hexdigest()
        place = self._place(name)
        if place.is_file():
            return name, False
        place.parent.mkdir(exist_ok=True)
        with writing(str(place)) as file:
            file.write(zlib.compress(data, 1))
        return name, True

    def read(self, name: str) -> bytes:
        """Return a segment. Raises: DamagedBackup."""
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
        """Return what to call a snapshot that began then: none has that name."""
        name, taken = f"{began:%Y-%m-%dT%H-%M-%SZ}", self.names()
        others = (f"{name}-{number:02}" for number in itertools.count(2))
        return next(each for each in itertools.chain([name], others) if each not in taken)

    def save(self, snapshot: Snapshot) -> None:
        """Have a snapshot appear, with a checksum of its own."""
        text = json.dumps({"format": FORMAT, **asdict(snapshot)}, indent=1)
        with writing(str(self._snapshots / f"{snapshot.name}.json")) as file:
            file.write(f"{text}\n{_sum(text)}\n".encode())

    def names(self) -> list[str]:
        """Return the snapshots' names, the oldest first."""
        return sorted(path.stem for path in self._snapshots.glob("*.json"))

    def load(self, name: str = "") -> Snapshot:
        """Return a snapshot, the latest unless one is named. Raises: CommandError."""
        names = self.names()
        if not names:
            raise CommandError(f"{self._path} holds no backup")
        if name and name not in names:
            raise CommandError(f"no snapshot {name!r}; there are: {', '.join(names[-10:])}")
        place = self._snapshots / f"{name or names[-1]}.json"
        text, _, told = place.read_text().rstrip("\n").rpartition("\n")
        if _sum(text) != told:
            raise DamagedBackup(f"{place} is damaged")
        found = json.loads(text)
        if found.pop("format") != FORMAT:
            raise CommandError(f"{place} is of a newer version of kvnode")
        return _snapshot(found)

    def thin_out(self, keep: int) -> int:
        """Keep the latest snapshots of each keyspace, remove the others and what none needs; return
        how many went."""
        left: dict[str, int] = {}
        needed: set[str] = set()
        gone = 0
        for snapshot in map(self.load, reversed(self.names())):
            names = [space.name for space in snapshot.keyspaces]
            if any(left.get(name, keep) > 0 for name in names):
                left.update((name, left.get(name, keep) - 1) for name in names)
                needed.update(segments_of(snapshot))
            else:
                (self._snapshots / f"{snapshot.name}.json").unlink()
                gone += 1
        if gone:
            for place in self._data.glob("*/*"):
                if _NAME.fullmatch(place.name) and place.name not in needed:
                    place.unlink()
        return gone

    def _place(self, name: str) -> Path:
        assert _NAME.fullmatch(name)
        return self._data / name[:2] / name


def segments_of(snapshot: Snapshot) -> Iterator[str]:
    """Yield the names of all segments of a snapshot."""
    for keyspace in snapshot.keyspaces:
        yield from keyspace.segments
    yield from snapshot.conflicts


def _snapshot(found: dict[str, Any]) -> Snapshot:
    spaces = [{**each, "segments": tuple(each["segments"])} for each in found.pop("keyspaces")]
    conflicts = tuple(found.pop("conflicts"))
    keyspaces = tuple(SavedKeyspace(**each) for each in spaces)
    return Snapshot(keyspaces=keyspaces, conflicts=conflicts, **found)


def _sum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
