"""The one way in which kvnode writes a file, so that it survives a crash or a power cut.

The content goes to a temporary file in the same directory, which is synced and then renamed over
the target. The directory is synced last, because only that makes the new name durable. Where the
file system allows it, the temporary file has no name until it is complete, so that a killed process
leaves no partial file behind.

When a call returns, its effect is on the disk. When writing fails, the previous content is intact.
The target is treated as a shell redirection treats it: symbolic links are followed, an existing
file keeps its mode, and a pipe or a device is written into rather than replaced.

Logs that grow line by line and the storage engine's own files are not written here.
Source: Pillai et al., "All File Systems Are Not Created Equal" (OSDI 2014).
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

AnyPath = str | bytes | Path

PRIVATE_FILE, PRIVATE_FOLDER = 0o600, 0o700
"""The modes of new files and directories that hold stored values or secrets."""

FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""The fcntl command for a real sync on macOS. Other systems neither have nor need it."""
_UNKNOWN = {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL}
"""The errors of file systems without F_FULLFSYNC, such as network file systems."""
_NO_HARD_LINKS = (errno.EPERM, errno.ENOTSUP)
"""The errors of file systems without hard links (vfat, some network shares)."""
_NAMELESS: int | None = getattr(os, "O_TMPFILE", None) if Path("/proc/self/fd").is_dir() else None
"""The flag that opens a file without a name, if the system can give it one later."""


def sync_open(descriptor: int) -> None:
    """Sync an open file or directory. On macOS, also flush the drive's cache.

    There, fsync only passes the data to the drive, which may write it later and out of order.
    """
    if FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, FULL_SYNC)
        except OSError as exc:
            if exc.errno not in _UNKNOWN:
                raise
        else:
            return
    os.fsync(descriptor)


@contextmanager
def writing(path: AnyPath, *, mode: int = 0o666, exclusive: bool = False) -> Iterator[BinaryIO]:
    """Open a file for writing; it takes the place of `path` when the block ends without an error.

    A pipe, a device or an open descriptor such as /dev/stdout is written into directly, so an error
    can leave partial output there.

    Args:
        path: The target. Symbolic links are followed, also to a file that does not exist yet.
        mode: The permissions of a new file, before the umask. An existing file keeps its own
            permissions, and its owner and group where this process may set them. If `mode` gives
            others no access, they lose theirs.
        exclusive: Fail if the target exists, instead of replacing it.

    Raises:
        FileExistsError: `exclusive` is set and the target exists.
        OSError: The file could not be written.
    """
    named = Path(os.fsdecode(path))
    existing = None
    if not exclusive:
        with suppress(FileNotFoundError):
            existing = named.stat()
    if existing is not None and is_stream(named):
        with _naming(named), _open_stream(named) as stream:
            yield stream
        return
    target = Path(os.path.realpath(named))
    draft = target.with_name(f".{target.name[:48]}.{secrets.token_hex(6)}.tmp")
    try:
        descriptor, has_name = _open_draft(draft, mode if existing is None else 0o600)
    except OSError as error:  # The name of the temporary file would mean nothing to the user.
        raise OSError(error.errno, error.strerror, str(target.parent)) from None
    try:
        with _naming(named), os.fdopen(descriptor, "wb") as file:
            if existing is not None:
                _copy_permissions(existing, descriptor, is_private=not mode & stat.S_IRWXO)
            yield file
            file.flush()
            if not has_name:
                _give_name(descriptor, draft)
            sync_open(descriptor)
        if exclusive:
            _link(draft, target)
        else:
            draft.replace(target)
    finally:
        draft.unlink(missing_ok=True)
    sync_folder(target.parent)


def write_file(
    path: AnyPath, content: str | bytes, *, mode: int = 0o666, exclusive: bool = False
) -> None:
    """Write a whole file, text as UTF-8. The arguments and errors are those of `writing`."""
    with writing(path, mode=mode, exclusive=exclusive) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def make_folder(path: AnyPath, *, mode: int = 0o777) -> None:
    """Create a directory and its missing parents durably; an existing one is left as it is.

    As with `mkdir -p -m`, `mode` applies to the last directory only.
    """
    target = Path(os.fsdecode(path))
    missing = [folder for folder in (target, *target.parents) if not folder.exists()]
    target.mkdir(mode, parents=True, exist_ok=True)
    for folder in missing:
        sync_folder(folder.parent)


def is_stream(path: AnyPath) -> bool:
    """Return whether `writing` writes into this target directly, instead of replacing it."""
    named = Path(os.fsdecode(path))
    return named.exists() and (not named.is_file() or _descriptor_of(named) is not None)


def is_disk_full(error: BaseException) -> bool:
    """Return whether a named file could not be written for lack of space or quota."""
    return (
        isinstance(error, OSError)
        and error.errno in (errno.ENOSPC, errno.EDQUOT)
        and error.filename is not None
    )


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Add the file name to disk-full, quota and file-too-large errors, which come without one."""
    try:
        yield
    except OSError as error:
        is_unnamed = error.filename is None or error.filename2 is not None  # A link or a rename.
        if is_unnamed and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            error.filename = str(path)
        raise


def _open_draft(draft: Path, mode: int) -> tuple[int, bool]:
    """Create a temporary file; return its descriptor, and whether it has its name already."""
    if _NAMELESS is not None:
        # Try it with an empty file first: NFS has no such files, and a sandbox may forbid links.
        with suppress(OSError):
            with os.fdopen(os.open(draft.parent, os.O_WRONLY | _NAMELESS, mode), "wb") as trial:
                _give_name(trial.fileno(), draft)
            draft.unlink()
            return os.open(draft.parent, os.O_WRONLY | _NAMELESS, mode), False
    return os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), True


def _give_name(descriptor: int, name: Path) -> None:
    # Python follows the link in /proc only if it gets a `src_dir_fd`, which is otherwise unused.
    os.link(f"/proc/self/fd/{descriptor}", name, src_dir_fd=descriptor)


def _open_stream(path: Path) -> BinaryIO:
    if (descriptor := _descriptor_of(path)) is None:
        return path.open("wb")
    # The shell may have opened this descriptor on a regular file, for instance to append to it.
    return os.fdopen(os.dup(descriptor), "wb")


def _descriptor_of(path: Path) -> int | None:
    """Return the open descriptor that an existing path such as /dev/stdout stands for, if any."""
    while path.parent.resolve() != Path("/dev/fd").resolve():
        if not path.is_symlink():
            return None
        path = path.parent / path.readlink()
    return int(path.name)


def _copy_permissions(status: os.stat_result, descriptor: int, *, is_private: bool) -> None:
    # Ignore failures: only root may change a file's owner, and some file systems have neither
    # owners nor modes.
    for owner, group in ((-1, status.st_gid), (status.st_uid, -1)):
        with suppress(OSError):
            os.fchown(descriptor, owner, group)
    withheld = stat.S_IRWXO if is_private else 0
    with suppress(PermissionError):
        os.fchmod(descriptor, stat.S_IMODE(status.st_mode) & ~withheld)


def _link(draft: Path, target: Path) -> None:
    """Give the temporary file its final name, unless another file has that name."""
    try:
        os.link(draft, target)
    except OSError as error:
        if error.errno not in _NO_HARD_LINKS:
            raise
        if target.exists():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target)) from None
        draft.replace(target)  # If two writers race here, the later one wins.


def remove_file(path: Path) -> bool:
    """Remove a file durably, and return whether it existed."""
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    sync_folder(path.parent)
    return True


def sync_folder(path: Path) -> None:
    """Sync the entries of a directory."""
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_open(folder)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Some network file systems cannot sync a directory.
            raise
    finally:
        os.close(folder)


def empty_drive(path: Path) -> None:
    """Flush the cache of the drive that holds `path`, on systems where fsync does not."""
    if FULL_SYNC is not None:
        sync_folder(path)
