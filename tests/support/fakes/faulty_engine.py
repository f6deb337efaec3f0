"""The memory engine with the crashes and faults of a disk, which replaces RocksDB in tests.

It keeps what a disk would keep. `crash` undoes all unflushed writes, or only the later ones, as if
the log were truncated in its unsynced tail. Tests inject faults through `faults` and
`spaces.unreadable`. Stalls and a full disk occur only when they are injected.

It meets the engine contract (tests/contract/test_engine_contract.py). A change costs O(log n), and
an unflushed write also keeps the values that it replaced.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from threading import Lock

from kvnode.core.base.batch import Change, Family, WriteBatch
from kvnode.storage.memory import MemoryEngine
from kvnode.storage.port import (
    Position,
    StorageFull,
    StorageStalled,
)
from tests.support.fakes.spaces import Spaces


@dataclass(slots=True)
class Faults:
    """The injected faults of an engine. Tests may set and clear the fields at any time."""

    is_stalled: bool = False
    """Writes raise `StorageStalled`."""
    is_full: bool = False
    """Writes raise `StorageFull`."""
    fails_next_flush: bool = False
    """The next flush fails, which fences the engine."""
    cold: set[bytes] = field(default_factory=set)
    """Keys that a real store would have to read from disk."""


class FaultyEngine(MemoryEngine):
    """An engine whose durable image is an object in memory."""

    spaces: Spaces

    def __init__(self) -> None:
        """Start empty."""
        super().__init__(Spaces())
        self.faults = Faults()
        self.staged: list[tuple[Family, bytes, bytes]] = []
        # The changes that undo each unflushed write.
        self._undo: list[list[Change]] = []
        # The event loop writes while the storage thread flushes.
        self._lock = Lock()

    @property
    def is_full(self) -> bool:
        """Whether a full disk is injected."""
        return self.faults.is_full

    @property
    def reserve_used(self) -> float:
        return float(self.faults.is_full)

    @property
    def is_exhausted(self) -> bool:
        """The same as `is_full`, because this engine has no reserve."""
        return self.faults.is_full

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return the keys that the test has marked as not cached. See kvnode.storage.port."""
        return super().cold(family, keys) + [key for key in keys if key in self.faults.cold]

    def warm(self, family: Family, keys: Sequence[bytes]) -> None:
        """Mark `keys` as cached. See kvnode.storage.port."""
        self.faults.cold.difference_update(keys)
        super().warm(family, keys)

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Take two steps that do nothing, and record them in `staged`."""
        yield from super().stage(family, key, end)
        if not end or not self._is_writable or self.fenced is not None or self.is_full:
            return
        for _ in range(2):
            self.staged.append((family, key, end))
            yield

    def write(self, batch: WriteBatch) -> Position:
        """Apply the batch at once, not yet durably. See kvnode.storage.port."""
        self._refuse_by_fault()
        with self._lock:
            return super().write(batch)

    def _apply(self, batch: WriteBatch) -> None:
        self._undo.append(self.spaces.apply(batch.changes, batch.ranges))

    def flush(self) -> Position:
        """Make everything written before the call durable. See kvnode.storage.port."""
        if self.faults.fails_next_flush:
            self.faults.fails_next_flush = False
            self.fenced = self.fenced or "IO error: injected"
        self._require_writable()
        with self._lock:
            self._undo.clear()
            self.durable = self.written
        return self.durable

    def reopen(self) -> None:
        """Reopen the engine after `close`, keeping all writes."""
        self.crash(keep=len(self._undo))

    def crash(self, *, keep: int = 0) -> None:
        """Discard all but the first `keep` unflushed writes, and reopen the engine."""
        with self._lock:
            while len(self._undo) > keep:
                self.spaces.take_back(self._undo.pop())
            self._undo.clear()
        self._open()

    def _refuse_by_fault(self) -> None:
        self._require_writable()
        if self.faults.is_stalled:
            raise StorageStalled("injected")
        if self.faults.is_full:
            raise StorageFull("injected")
