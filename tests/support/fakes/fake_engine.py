"""The part of the engine port that all fake engines share.

The in-memory engine of the unit tests and the simulator's disk differ in what a crash keeps and in
the faults that can be injected. Reads, preconditions, fencing and closing are the same for both and
are implemented here. tests/contract/test_engine_contract.py compares them with RocksDB.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence

from kvnode.core.batch import Family
from kvnode.storage.port import (
    Found,
    OnRead,
    Position,
    ReadFailure,
    StorageFenced,
    check_keys,
    check_stage,
    check_warm,
)
from tests.support.fakes.spaces import Spaces

_CLOSED = "the store is closed"


class FakeEngine(ABC):
    """An engine over `Spaces`. Subclasses implement `write` and `flush`."""

    is_full: bool

    def __init__(self) -> None:
        self.spaces = Spaces()
        self.damage: tuple[str, ...] = ()
        self.fenced: str | None = None
        self.written = Position(0)
        self.durable = Position(0)
        self._is_readable = True
        self._is_writable = True

    @abstractmethod
    def flush(self) -> Position:
        """Make everything written before the call durable. See kvnode.storage.port."""

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return what is stored under each key. See kvnode.storage.port."""
        self._require_readable()
        return self.spaces.multi_get(family, keys)

    def scan(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        keyspace: bytes = b"",
    ) -> list[tuple[bytes, bytes]]:
        """Return a slice of `family`. See kvnode.storage.port."""
        self._require_readable()
        pairs, error = self.spaces.scan(
            family, start, end, limit, is_reverse=is_reverse, keyspace=keyspace
        )
        if error is not None:
            raise error
        return pairs

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return no keys, because all data is in memory."""
        self._require_readable()
        check_keys(keys)
        return []

    def warm(self, family: Family, keys: Sequence[bytes], on_read: OnRead | None = None) -> None:
        """Call `on_read` for each key that can be read. See kvnode.storage.port."""
        check_warm(family, keys)
        if on_read is None or not self._is_readable:
            return
        for key, found in zip(keys, self.multi_get(family, keys), strict=True):
            if not isinstance(found, ReadFailure):
                on_read(key, found)

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Run the steps of `_stage`, unless the engine accepts no writes. See
        kvnode.storage.port.
        """
        check_stage(family, key, end)
        if end and self._is_writable and self.fenced is None and not self.is_full:
            yield from self._stage(family, key, end)

    def approximate_count(self) -> int:
        """Return the number of records."""
        self._require_readable()
        return self.spaces.count()

    def size_bytes(self) -> int:
        """Return the total size of keys and values. Cost: O(n)."""
        self._require_readable()
        return self.spaces.size_bytes()

    def close(self, clean: bool = True) -> None:
        """Flush if `clean`, then refuse reads and writes. See kvnode.storage.port."""
        try:
            if clean and self._is_writable:
                self.flush()
        finally:
            self._is_readable = self._is_writable = False

    def open_read_only(self) -> None:
        """Allow reads of a closed store, as `kvnode.storage.engine.open_read_only` does."""
        self._is_readable = True

    def _stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Do nothing, because staging never changes what a later batch stores."""
        return iter(())

    def _open(self) -> None:
        """Accept reads and writes again, and count positions from 0."""
        self.written = self.durable = Position(0)
        self.fenced = None
        self._is_readable = self._is_writable = True

    def _require_readable(self) -> None:
        if not self._is_readable:
            raise StorageFenced(_CLOSED)

    def _require_writable(self) -> None:
        if self.fenced is not None or not self._is_writable:
            raise StorageFenced(self.fenced or _CLOSED)
