"""Closes directories that hold stored values to the other users of the machine.

Only the permissions of "others" are removed. The group keeps its own, because it is how an operator
lets other users' jobs read. A closed directory protects everything in it, so its contents keep
their modes: a member of its group may depend on them.
"""

from __future__ import annotations

import errno
import os
import shlex
import stat
from contextlib import suppress
from pathlib import Path

_FOREIGN = (".*", "lost+found")
"""The entries that a volume or a home directory has of its own."""


def is_open_to_others(path: Path) -> bool:
    """Return whether users other than the owner and the group have any permission."""
    return bool(path.stat().st_mode & stat.S_IRWXO)


def close_to_others(path: Path) -> None:
    """Close a directory, or its contents if it is another user's or is shared as /tmp is.

    If the directory stays open, the caller must create further files without access for others.

    Raises:
        PermissionError: Others can still reach a file. The message names it.
    """
    status = path.stat()
    if status.st_uid == os.geteuid() and not status.st_mode & stat.S_ISVTX:
        _remove_access(path)
    if not is_open_to_others(path):
        return
    for entry in sorted(path.iterdir()):
        if entry.is_symlink() or any(map(entry.match, _FOREIGN)):
            continue
        _remove_access(entry)
        if entry.is_dir():
            close_to_others(entry)
        elif is_open_to_others(entry) and _is_reachable(entry):
            advice = (
                f"every user has access, and kvnode cannot change that: run `chmod o= "
                f"{shlex.quote(str(path))}` as its owner, or mount it without access for others"
            )
            raise PermissionError(errno.EPERM, advice, str(entry))


def _remove_access(path: Path) -> None:
    """Try to close a path. Callers check the result, because some file systems ignore modes."""
    if is_open_to_others(path):
        with suppress(OSError):
            path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXO)


def _is_reachable(path: Path) -> bool:
    return all(folder.stat().st_mode & stat.S_IXOTH for folder in path.resolve().parents)
