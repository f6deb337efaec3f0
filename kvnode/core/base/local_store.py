"""Lets the core read ranges of its node's store, through a function that the runtime injects.

A scan shows the store with the current turn's batch applied, so its result is never stale within
that turn. Point reads are prefetched instead, because they may wait for the disk in another thread
(kvnode.core.turns.prefetch).

Invariants:
- A page has at least one pair, unless it is the last one.
- A scan that fails raises `StoreError`, which abandons the turn and stops the node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from kvnode.core.base.batch import Family, WriteBatch, is_end
from kvnode.core.constants import SCAN_BYTES

TURN_PAIRS = 2_048
"""Once a turn has scanned this many pairs, or `SCAN_BYTES`, its remaining tasks wait a turn."""
_SEEK_PAIRS = 32
"""Beginning a scan costs about as much as this many pairs."""

Pair = tuple[bytes, bytes]


class ScanFunction(Protocol):
    """The signature of `kvnode.storage.port.Reader.scan`."""

    def __call__(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        keyspace: bytes = b"",
    ) -> list[Pair]:
        """Return up to `limit` pairs with start <= key < end."""


class Page(NamedTuple):
    """The result of one scan."""

    pairs: list[Pair]
    is_last: bool
    """Whether the pairs reach the end of the range."""

    @property
    def next(self) -> bytes | None:
        """The key at which an ascending scan continues, or None after the last page."""
        return None if self.is_last else self.pairs[-1][0] + b"\x00"


class LocalStore:
    """A read-only view of the store, which counts how much each turn has read."""

    __slots__ = ("_batch", "_bytes", "_counted_batch", "_pairs", "_scan")

    def __init__(self, scan: ScanFunction, batch: Callable[[], WriteBatch]) -> None:
        """`batch` returns the write batch of the current turn."""
        self._scan, self._batch = scan, batch
        self._counted_batch: WriteBatch | None = None
        self._pairs = self._bytes = 0

    @property
    def is_turn_full(self) -> bool:
        """Whether this turn has read enough, so that further scans should wait for the next."""
        is_over = self._pairs >= TURN_PAIRS or self._bytes >= SCAN_BYTES
        return is_over and self._counted_batch is self._batch()

    def scan(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        keyspace: bytes = b"",
    ) -> Page:
        """Return up to `limit` pairs with start <= key < end.

        With a `keyspace`, the result may leave out the records of other keyspaces.
        """
        batch = self._batch()
        if batch is not self._counted_batch:
            self._counted_batch, self._pairs, self._bytes = batch, 0, 0
        while True:
            stored = self._scan(family, start, end, limit, is_reverse=is_reverse, keyspace=keyspace)
            self._pairs += _SEEK_PAIRS + len(stored)
            self._bytes += sum([len(value) for _, value in stored])
            if is_last := is_end(stored, limit):
                read = start, end
            elif is_reverse:
                read, end = (stored[-1][0], end), stored[-1][0]
            else:
                read, start = (start, stored[-1][0] + b"\x00"), stored[-1][0] + b"\x00"
            pairs = _with_batch(stored, batch, family, read, is_reverse=is_reverse)
            if pairs or is_last:  # Otherwise the batch deletes all that was read.
                return Page(pairs[:limit], is_last and len(pairs) <= limit)


_Range = tuple[bytes, bytes | None]


def _is_in(key: bytes, start: bytes, end: bytes | None) -> bool:
    return start <= key and (end is None or key < end)


def _with_batch(
    stored: list[Pair], batch: WriteBatch, family: Family, read: _Range, *, is_reverse: bool
) -> list[Pair]:
    """Return the pairs that a range will hold once a batch has been written."""
    for each, start, end in batch.ranges:
        if each == family:
            stored = [pair for pair in stored if not _is_in(pair[0], start, end)]
    start, end = read
    changed = {
        key: value
        for each, key, value in batch.changes
        if each == family and start <= key and (end is None or key < end)
    }
    if not changed:
        return stored
    merged = sorted((dict(stored) | changed).items(), reverse=is_reverse)
    return [(key, value) for key, value in merged if value is not None]
