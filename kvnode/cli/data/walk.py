"""Lists the regular files in a directory tree, and reads files that may change meanwhile.

Invariants:
- Nothing is skipped silently. Symbolic links and special files count as skipped, and unreadable
  entries as failed.
- Links are never followed, so a walk terminates and stays inside the directory.
- A change to a file while it is read is detected.
"""

from __future__ import annotations

import os
import stat
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from kvnode.cli.errors import CommandError
from kvnode.core.constants import KEY_BYTES_MAX


class Changed(Exception):
    """A file changed while it was read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class File:
    """One regular file, as it was when the directory was walked."""

    key: bytes
    """The prefix followed by the relative path, with `/` separators and the names' exact bytes."""
    path: bytes
    size: int


@dataclass(slots=True)
class Found:
    """The result of walking a directory tree."""

    files: list[File] = field(default_factory=list)
    skipped: Counter[str] = field(default_factory=Counter)
    """The number of skipped entries of each kind."""
    failed: list[tuple[bytes, str]] = field(default_factory=list)
    """The key and reason of each entry that cannot be loaded."""

    @property
    def size(self) -> int:
        """The total size of the files, in bytes."""
        return sum(file.size for file in self.files)


def walk(folder: Path, prefix: bytes = b"") -> Found:
    """Return every file below `folder`, in the order of their keys."""
    root = os.fsencode(folder)
    if not os.path.isdir(root):  # noqa: PTH112 (names are bytes here)
        what = "not a directory" if folder.exists() else "no such directory"
        raise CommandError(f"{folder}: {what}")
    found = Found()
    waiting = [(root, prefix)]
    while waiting:
        waiting += _scan_directory(*waiting.pop(), found)
    found.files.sort(key=lambda file: file.key)
    return found


def _scan_directory(folder: bytes, prefix: bytes, found: Found) -> list[tuple[bytes, bytes]]:
    """Record the files in `folder`, and return its subdirectories."""
    folders: list[tuple[bytes, bytes]] = []
    try:
        with os.scandir(folder) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    folders.append((entry.path, prefix + entry.name + b"/"))
                else:
                    _note(entry, prefix + entry.name, found)
    except OSError as error:
        found.failed.append((prefix or folder, f"cannot be read: {error.strerror}"))
    return folders


def _note(entry: os.DirEntry[bytes], key: bytes, found: Found) -> None:
    status = entry.stat(follow_symlinks=False)
    if not stat.S_ISREG(status.st_mode):
        found.skipped[_kind(status.st_mode)] += 1
    elif len(key) > KEY_BYTES_MAX:
        found.failed.append(
            (key, f"path of {len(key):,} bytes: a key has at most {KEY_BYTES_MAX:,}")
        )
    else:
        found.files.append(File(key=key, path=entry.path, size=status.st_size))


def _kind(mode: int) -> str:
    return "symbolic link" if stat.S_ISLNK(mode) else "special file"


class Reader:
    """Reads a file in pieces, and detects whether it changes meanwhile."""

    def __init__(self, file: File) -> None:
        """Open the file.

        Raises:
            OSError: The file cannot be opened.
            Changed: It is no longer a regular file.
        """
        # The file may have been replaced by a symbolic link or a pipe since the walk.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        self._descriptor = os.open(file.path, flags)
        self._before = os.fstat(self._descriptor)
        if not stat.S_ISREG(self._before.st_mode):
            self.close()
            raise Changed
        self.size = self._before.st_size

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly `length` bytes.

        Raises: Changed, if the file ends before.
        """
        data = os.pread(self._descriptor, length, offset)
        while len(data) < length:
            more = os.pread(self._descriptor, length - len(data), offset + len(data))
            if not more:
                raise Changed
            data += more
        return data

    def check(self) -> None:
        """Raise Changed if the file's size or modification time has changed since it was opened."""
        now = os.fstat(self._descriptor)
        if (now.st_size, now.st_mtime_ns) != (self._before.st_size, self._before.st_mtime_ns):
            raise Changed

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
