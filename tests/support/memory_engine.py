"""The engine in memory: what tests give a node in the place of RocksDB.

It keeps what a disk would keep: `crash` takes back what was not flushed, or all but a part of it,
as a log does that was cut somewhere in its unsynced end. Faults are injected through `faults`, and
through what its `spaces` cannot read.

Laws: those of the port (tests/contract/test_engine_contract.py), and
tests/unit/storage/test_memory_engine.py.
Cost: O(log n) a change; an unflushed write also keeps the values that it replaced.
Left out: stalls and free space other than injected ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from threading import Lock

from kvnode.core.batch import Change, Family, WriteBatch
from kvnode.storage.port import (
    OnRead,
    Position,
    StorageFull,
    StorageStalled,
)
from tests.support.fake_engine import FakeEngine


@dataclass(slots=True)
class Faults:
    """What goes wrong in this engine; tests set and clear the fields as they like."""

    is_stalled: bool = False
    """Writes raise `StorageStalled`."""
    is_full: bool = False
    """Writes raise `StorageFull`."""
    fails_next_flush: bool = False
    """The next flush meets an error, which fences the engine."""
    cold: set[bytes] = field(default_factory=set)
    """Keys that a real store would have to ask its disk for."""


class MemoryEngine(FakeEngine):
    """An engine whose durable image is an object in memory."""

    def __init__(self) -> None:
        """Start empty."""
        super().__init__()
        self.faults = Faults()
        self.staged: list[tuple[Family, bytes, bytes]] = []
        # For each unflushed write, what takes it back.
        self._undo: list[list[Change]] = []
        # The event loop writes while the storage thread flushes.
        self._lock = Lock()

    @property
    def is_full(self) -> bool:
        """Whether the injected disk is full."""
        return self.faults.is_full

    @property
    def is_exhausted(self) -> bool:
        """Whether it is full: this one has no reserve."""
        return self.faults.is_full

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` that tests have put on a slow disk; see the port."""
        return super().cold(family, keys) + [key for key in keys if key in self.faults.cold]

    def warm(self, family: Family, keys: Sequence[bytes], on_read: OnRead | None = None) -> None:
        """Have `keys` in memory; see the port."""
        self.faults.cold.difference_update(keys)
        super().warm(family, keys, on_read)

    def _stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Take the two steps of a record that needs none; note them."""
        for _ in range(2):
            self.staged.append((family, key, end))
            yield

    def write(self, batch: WriteBatch) -> Position:
        """Apply the batch at once, not yet durably; see the port."""
        self._refuse_by_fault()
        with self._lock:
            self._undo.append(self.spaces.apply(batch.changes, batch.ranges))
            position = self.written = Position(self.written + 1)
        return position

    def flush(self) -> Position:
        """Make everything written before the call durable; see the port."""
        if self.faults.fails_next_flush:
            self.faults.fails_next_flush = False
            self.fenced = self.fenced or "IO error: injected"
        self._require_writable()
        with self._lock:
            self._undo.clear()
            self.durable = self.written
        return self.durable

    def tidy(self) -> None:
        """Do nothing: what is replaced takes no room."""

    def forget_damage(self) -> None:
        """Forget what tests said was lost."""
        self.damage = ()

    def reopen(self) -> None:
        """Be opened anew after `close`: what is visible now was on the disk all along."""
        self.crash(keep=len(self._undo))

    def crash(self, *, keep: int = 0) -> None:
        """Lose what was not flushed but for its first `keep` writes, and be opened anew."""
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
