"""A node's data directory: the node it belongs to, its lock, and how it was last shut down.

    identity.json    cluster, node and format version; written once, before anything else
    lock             locked with flock by the process that uses the directory; holds its pid
    clean-stop       exists only between a clean stop and the next start; holds the seal
    rebuild          exists while the store is known to be damaged; holds the reason
    begun            exists once a store was created, so that a missing store is noticed
    store/           the engine's files (store.old, store.new: see kvnode.storage.rebuild)
    memory-state     replaces store/ if the node runs in memory (kvnode.storage.memory_store)

The *seal* lists the store's files at a clean stop, each with its length and, except for tables, its
digest. It detects damage that RocksDB misses: a truncated manifest describes a valid older store,
and RocksDB would delete the newer tables as unused.

Invariants:
- At most one process uses a directory, and it permanently belongs to one node of one cluster.
- A new directory is accessible only to its owner. An existing one is closed to others whenever it
  is opened, or else its contents are (kvnode.storage.privacy).
- An unusable directory is rejected with a one-line message before anything in it is changed.
- The files above are written atomically, even across a power failure.
- A mismatch with the seal is reported until `break_seal`. A start itself never causes one.

The directory may also hold the node's log and may be a mount point, so `*.log*`, `*.pid`, dot files
and lost+found are ignored when deciding whether it is empty.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

from kvnode.storage.durable import PRIVATE_FOLDER, make_folder, remove_file, write_file
from kvnode.storage.privacy import close_to_others

FORMAT_VERSION = 1
"""The data directory's format version, raised whenever an older kvnode could misread the files."""

_IDENTITY = "identity.json"
_LOCK = "lock"
_CLEAN_STOP = "clean-stop"
_REBUILD = "rebuild"
_BEGUN = "begun"
_UNREADABLE = "unreadable"
_STORE = "store"
MEMORY_STATE = "memory-state"
_SEALED = ("CURRENT", "MANIFEST-*", "*.log", "*.sst", "*.blob")
_IGNORED_FILES = (_LOCK, "*.log*", "*.pid", ".*", "lost+found", "*.tmp")


_RESTORE_ADVICE = (
    "restore it from a copy of the data directory, and keep the store, which may hold data "
    "that no other node has"
)


class DataDirectoryError(Exception):
    """The data directory cannot be used. The message is one line for the operator."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DirectoryIdentity:
    """The cluster and node that a data directory belongs to."""

    cluster_id: str
    cluster_name: str
    node_id: str
    format_version: int = FORMAT_VERSION


class DataDirectory:
    """An open data directory, locked for this process until `close`."""

    def __init__(self, path: Path, identity: DirectoryIdentity, lock: int) -> None:
        """Take ownership of the locked descriptor `lock`. Use `open` to create an instance."""
        self.path = path
        self.identity = identity
        self._lock: int | None = lock

    @classmethod
    def open(
        cls, path: Path, *, cluster_id: str, node_id: str, cluster_name: str = ""
    ) -> DataDirectory:
        """Lock the data directory for this node, initializing it if it is missing or empty.

        Child processes do not inherit the lock, and it is released however this process ends.

        Raises:
            DataDirectoryError: The path is in use, not writable or not a directory, or it belongs
                to another node, has a newer format or cannot be closed to others.
        """
        wanted = DirectoryIdentity(
            cluster_id=cluster_id, cluster_name=cluster_name, node_id=node_id
        )
        try:
            _ensure_folder(path)
            known = _read_identity(path)
            _check_owner(path, known, wanted)
            lock = _acquire(path)
        except OSError as error:
            raise _failure("use", path, error) from error
        try:
            # Check again under the lock, because two processes may both have found it empty.
            known = _read_identity(path)
            _check_owner(path, known, wanted)
            identity = known or _create(path, wanted)
            _close(path)
            return cls(path, identity, lock)
        except OSError as error:
            os.close(lock)
            raise _failure("write to", path, error) from error
        except DataDirectoryError:
            os.close(lock)
            raise

    @property
    def store_path(self) -> Path:
        """The directory of the engine's files."""
        return self.path / _STORE

    @property
    def state_path(self) -> Path:
        """The file with the topology and the promises of a node that runs in memory."""
        return self.path / MEMORY_STATE

    def check_kind(self, *, is_memory: bool) -> None:
        """Raise DataDirectoryError if the directory was used with the other kind of store."""
        if is_memory and any(each.is_dir() for each in self.path.glob(f"{_STORE}*")):
            raise DataDirectoryError(
                f"data directory {self.path} holds durable data, so its node cannot run in "
                "memory: unset memory_store_bytes in cluster.toml, or choose another directory"
            )
        if not is_memory and self.state_path.exists():
            raise DataDirectoryError(
                f"data directory {self.path} belongs to a node that runs in memory: set "
                "memory_store_bytes in cluster.toml, or choose another directory"
            )

    def mark_clean_stop(self) -> None:
        """Record a clean stop, with a fingerprint of each file of the synced and closed store."""
        write_file(self.path / _CLEAN_STOP, json.dumps(_seal_of(self.store_path), indent=0) + "\n")

    def changed_files(self) -> list[str]:
        """Return the store's files that differ from the seal of the last clean stop, if it has one.

        Call this before the store is opened.
        """
        try:
            sealed = json.loads((self.path / _CLEAN_STOP).read_text(encoding="utf-8") or "{}")
        except FileNotFoundError:
            return []
        except ValueError:
            sealed = {_CLEAN_STOP: _UNREADABLE}
        if not sealed:
            return []
        found = _seal_of(self.store_path)
        return sorted(
            name
            for name in {**sealed, **found}
            if sealed.get(name) != found.get(name) or found[name] == _UNREADABLE
        )

    def break_seal(self) -> None:
        """Discard the file fingerprints (the seal) that were saved at the last clean stop.

        Call this after recording any mismatch, and before opening the store. The emptied clean-stop
        file stays, because the last stop was still clean if the node crashes right now.
        """
        if (marker := self.path / _CLEAN_STOP).exists():
            write_file(marker, "")

    def note_begun(self) -> None:
        """Record that a store has existed here, so that a later start notices if it is missing."""
        if not (self.path / _BEGUN).exists():
            write_file(self.path / _BEGUN, "")

    def lost_store(self) -> str:
        """Return a description of the loss if a store once existed and is now missing, else ""."""
        is_lost = (self.path / _BEGUN).exists() and not (self.store_path / "CURRENT").exists()
        return "the store is missing" if is_lost else ""

    def take_clean_stop(self) -> bool:
        """Return whether the last stop was clean, and remove the marker.

        The removal is durable before this returns, so that a crash right after a start is not
        mistaken for a clean stop.
        """
        return remove_file(self.path / _CLEAN_STOP)

    def request_rebuild(self, why: str) -> None:
        """Durably record that the store is damaged, so that the next start rebuilds it."""
        write_file(self.path / _REBUILD, " ".join(why.split()) + "\n")

    def rebuild_reason(self) -> str:
        """Return the reason for a requested rebuild, or "" if none was requested."""
        try:
            return (self.path / _REBUILD).read_text("utf-8", "replace").strip()
        except FileNotFoundError:
            return ""

    def rebuild_done(self) -> None:
        """Clear the rebuild request."""
        remove_file(self.path / _REBUILD)

    def check_there(self) -> None:
        """Raise DataDirectoryError if the data directory was moved or deleted while in use.

        Writes acknowledged after such a move or deletion would be lost. The check costs one stat
        call.
        """
        assert self._lock is not None
        try:
            is_ours = os.path.samestat((self.path / _LOCK).stat(), os.fstat(self._lock))
        except (FileNotFoundError, NotADirectoryError):
            is_ours = False
        if not is_ours:
            raise DataDirectoryError(
                f"data directory {self.path} was removed or moved while it was in use"
            )

    def close(self) -> None:
        """Unlock the directory. Closing twice is allowed."""
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)


def read_identity(path: Path) -> DirectoryIdentity:
    """Return the cluster and node that a data directory belongs to, without locking it.

    Raises:
        DataDirectoryError: The path is not a data directory that this version can read.
    """
    try:
        known = _read_identity(path)
    except OSError as error:
        raise _failure("read", path, error) from error
    if known is None:
        raise DataDirectoryError(f"{path} is not a data directory: it has no {_IDENTITY}")
    return known


def is_in_use(path: Path) -> bool | None:
    """Return whether a node is running from the data directory, or None if none ever has.

    This takes the lock briefly, so a node that starts at that moment would find it in use.
    """
    try:
        lock = os.open(path / _LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return True
    finally:
        os.close(lock)
    return False


def _failure(action: str, path: Path, error: OSError) -> DataDirectoryError:
    file = "" if error.filename in (None, str(path)) else f"{error.filename}: "
    return DataDirectoryError(f"cannot {action} data directory {path}: {file}{error.strerror}")


def _ensure_folder(path: Path) -> None:
    if path.exists() and not path.is_dir():
        raise DataDirectoryError(f"data directory {path} is a file, not a directory")
    make_folder(path, mode=PRIVATE_FOLDER)


def _close(path: Path) -> None:
    try:
        close_to_others(path)
    except OSError as error:
        raise _failure("protect", path, error) from error


def _read_identity(path: Path) -> DirectoryIdentity | None:
    try:
        content = (path / _IDENTITY).read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        fields = json.loads(content)
        version = int(fields["format_version"])
        if version > FORMAT_VERSION:
            raise DataDirectoryError(
                f"data directory {path} has format {version}; this kvnode reads up to "
                f"{FORMAT_VERSION}: use a newer kvnode"
            )
        return DirectoryIdentity(
            cluster_id=str(fields["cluster_id"]),
            cluster_name=str(fields["cluster_name"]),
            node_id=str(fields["node_id"]),
            format_version=version,
        )
    except (ValueError, KeyError, TypeError) as error:
        raise DataDirectoryError(f"{path / _IDENTITY} is damaged: {_RESTORE_ADVICE}") from error


def _check_owner(path: Path, known: DirectoryIdentity | None, wanted: DirectoryIdentity) -> None:
    if known is None:
        if (path / _STORE).exists():
            raise DataDirectoryError(
                f"data directory {path} has lost its {_IDENTITY}: {_RESTORE_ADVICE}"
            )
        for entry in sorted(path.iterdir()):
            if not any(entry.match(pattern) for pattern in _IGNORED_FILES):
                raise DataDirectoryError(
                    f"data directory {path} contains {entry.name} but no {_IDENTITY}, so it "
                    "does not belong to kvnode: use an empty directory"
                )
    elif known.cluster_id != wanted.cluster_id:
        raise DataDirectoryError(
            f"data directory {path} belongs to another cluster: "
            f"{known.cluster_name or known.cluster_id}, node {known.node_id}"
        )
    elif known.node_id != wanted.node_id:
        raise DataDirectoryError(
            f"data directory {path} belongs to node {known.node_id}, not {wanted.node_id}"
        )


def _acquire(path: Path) -> int:
    lock = os.open(path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        holder = os.pread(lock, 32, 0).decode("ascii", "replace").strip()
        os.close(lock)
        raise DataDirectoryError(
            f"data directory {path} is in use by process {holder or '?'}"
        ) from error
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode("ascii"), 0)
    return lock


def _create(path: Path, identity: DirectoryIdentity) -> DirectoryIdentity:
    write_file(path / _IDENTITY, json.dumps(asdict(identity), indent=2) + "\n")
    return identity


def _seal_of(store: Path) -> dict[str, str]:
    """Return the fingerprint of each relevant file of a closed store, by name."""
    found = sorted(file for pattern in _SEALED for file in store.glob(pattern))
    return {file.name: _fingerprint(file) for file in found}


def _fingerprint(file: Path) -> str:
    try:
        length = file.stat().st_size
        if file.suffix in {".sst", ".blob"}:  # RocksDB checksums each of their blocks
            return str(length)
        with file.open("rb") as content:
            return f"{length} {hashlib.file_digest(content, 'sha256').hexdigest()}"
    except PermissionError:  # A wrong owner or mode is not damage.
        raise
    except OSError:
        return _UNREADABLE
