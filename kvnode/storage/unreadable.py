"""Finds the bounds of the key ranges that a damaged store cannot read.

RocksDB's errors name no key, and an iterator cannot pass a damaged block or value. These searches
therefore probe, with about eight scans for each byte of the key that they find.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvnode.core.base.batch import Family
from kvnode.storage.port import StorageError


class DamagedStore(Protocol):
    """A store that may be partly unreadable."""

    def scan_readable(
        self, family: Family, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[tuple[bytes, bytes]], StorageError | None]:
        """Return the pairs before the first unreadable one, and the error if there was one."""
        ...


def first_unreadable(store: DamagedStore, family: Family, start: bytes) -> bytes:
    """Return the first key from `start` on, given that its value cannot be read."""
    return _last_before(lambda end: end > start and not _reads(store, family, start, end))


def end_of_gap(store: DamagedStore, family: Family, start: bytes, end: bytes) -> bytes:
    """Return where scans succeed again after the unreadable place `start`, but at most `end`.

    `end` must directly follow a key, that is, end with the byte 00.
    """

    def reads(place: bytes) -> bool:
        return place >= end or _reads(store, family, place, end)

    # The steps grow, so that the search does not leap over intact keys into another gap.
    steps = (
        start[:at] + bytes([start[at] + (1 << power)])
        for at in reversed(range(len(start)))
        for power in range(8)
        if start[at] + (1 << power) < 256
    )
    high = next(filter(reads, steps), end)
    return _last_before(lambda place: place > start and (place > high or reads(place))) + b"\x00"


def _reads(store: DamagedStore, family: Family, start: bytes, end: bytes) -> bool:
    pairs, error = store.scan_readable(family, start, end, 1)
    return bool(pairs) or error is None


def _last_before(is_past: Callable[[bytes], bool]) -> bytes:
    """Return the greatest key for which a condition is false that holds for all greater keys."""
    key = b""
    while not is_past(key + b"\x00"):
        key += bytes([bisect_left(range(256), True, key=partial(_test, is_past, key)) - 1])
    return key


def _test(is_past: Callable[[bytes], bool], prefix: bytes, byte: int) -> bool:
    return is_past(prefix + bytes([byte]))
