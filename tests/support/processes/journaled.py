"""A node for power-cut and disk-fault tests. It records each completed sync in a journal file.

    python -m tests.support.processes.journaled KIND --node ... (the arguments of `kvnode serve`)

The kind `faithful` behaves correctly. `hasty` is the broken variant that the tests must catch: it
reports the write-ahead log as durable without syncing it. Killing the process cannot distinguish
the two. The other kinds are correct, but suffer a fault while their trouble file exists:

- `failing`: syncs fail with EIO.
- `crowded`: the disk has almost no free space.
- `stalled`: the store rejects writes.
- `doomed`: the node is killed during the sync whose number is in the trouble file.
- `behind`: syncs are late, and the node is killed just after its store opens a second log file.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

from kvnode.cli.main import main
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.lifecycle import opening
from kvnode.storage import engine
from kvnode.storage.engine import RocksEngine
from kvnode.storage.port import Position, StorageStalled
from kvnode.storage.rocks import Tuning
from tests.support.processes.syncfault import fail_syncs_of_this_thread

JOURNAL = "syncs"
_TROUBLE = "trouble"
_FREE_BYTES = 4_096
"""The free bytes that a `crowded` node sees, far below any reserve."""
_LATE_S = 0.8
_UNSYNCED = 5
"""A `behind` node is killed only when more than this many writes are unsynced."""
_FULL_BYTES = 4 << 20
"""The size at which a `behind` node starts a new log file."""
_LAST_SYNC_S = 0.1
"""The delay before the kill, long enough for any reply that skips the sync to be sent."""


def program(kind: str) -> tuple[str, ...]:
    """Return the command line that replaces `kvnode serve`."""
    return (sys.executable, "-m", "tests.support.processes.journaled", kind)


def journal_of(folder: Path) -> Path:
    """Return the path of a node's sync journal, which is next to its data directory."""
    return folder.with_name(f"{folder.name}.{JOURNAL}")


def trouble_of(folder: Path) -> Path:
    """Return the path of the file that enables the fault of the node with this data directory."""
    return folder.with_name(f"{folder.name}.{_TROUBLE}")


def _fail(trouble: Path) -> None:
    real = RocksEngine.flush

    def flush(self: RocksEngine) -> Position:
        if trouble.exists():
            fail_syncs_of_this_thread()  # Usually this is the storage thread.
        return real(self)

    RocksEngine.flush = flush  # type: ignore[method-assign]


def _crowd(trouble: Path) -> None:
    real = engine._free_bytes

    def free_bytes(path: Path) -> int:
        return _FREE_BYTES if trouble.exists() else real(path)

    engine._free_bytes = free_bytes


def _stall(trouble: Path) -> None:
    real = RocksEngine.write

    def write(self: RocksEngine, batch: WriteBatch) -> Position:
        if trouble.exists():
            raise StorageStalled("compaction is behind (injected)")
        return real(self, batch)

    RocksEngine.write = write  # type: ignore[method-assign]


def _doom(trouble: Path) -> None:
    # Count only the syncs that include records or hints, and only while the trouble file exists.
    write, sync = RocksEngine.write, RocksEngine.flush
    has_data = False
    count = 0

    def noted(self: RocksEngine, batch: WriteBatch) -> Position:
        nonlocal has_data
        position = write(self, batch)
        has_data |= any(family in (Family.RECORDS, Family.HINTS) for family, _, _ in batch.changes)
        return position

    def flush(self: RocksEngine) -> Position:
        nonlocal has_data, count
        if has_data and trouble.exists():
            has_data = False
            count += 1
            if count == int(trouble.read_text()):
                time.sleep(_LAST_SYNC_S)
                os.kill(os.getpid(), signal.SIGKILL)
        return sync(self)

    RocksEngine.write = noted  # type: ignore[method-assign]
    RocksEngine.flush = flush  # type: ignore[method-assign]


def _fall_behind(trouble: Path) -> None:
    opening.Tuning = partial(Tuning, write_buffer=_FULL_BYTES)  # type: ignore[misc,assignment]
    write, sync = RocksEngine.write, RocksEngine.flush

    def watched(self: RocksEngine, batch: WriteBatch) -> Position:
        position = write(self, batch)
        is_behind = position > self.durable + _UNSYNCED
        if is_behind and trouble.exists() and len(list(self._path.glob("*.log"))) > 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return position

    def flush(self: RocksEngine) -> Position:
        if trouble.exists():
            time.sleep(_LATE_S)
        return sync(self)

    RocksEngine.write = watched  # type: ignore[method-assign]
    RocksEngine.flush = flush  # type: ignore[method-assign]


def _claim(self: RocksEngine) -> Position:
    """Replace `RocksEngine.flush`: report all writes as durable without syncing."""
    self.durable = self.written
    return self.durable


_TROUBLES = {
    "failing": _fail,
    "crowded": _crowd,
    "stalled": _stall,
    "doomed": _doom,
    "behind": _fall_behind,
}


def serve(kind: str, *words: str) -> int:
    """Run a node of the given kind, and return its exit status."""
    if kind == "hasty":
        RocksEngine.flush = _claim  # type: ignore[method-assign]
    folder = Path(words[words.index("--data") + 1])
    if kind in _TROUBLES:
        _TROUBLES[kind](trouble_of(folder))
    os.environ["KVNODE_SYNC_JOURNAL"] = str(journal_of(folder))
    return main(["serve", *words])


if __name__ == "__main__":
    sys.exit(serve(*sys.argv[1:]))
