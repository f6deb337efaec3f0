"""Sorted in-memory maps, one for each column family, on which the fake engines are built.

This module implements reads, scans and batches. Durability and crashes are left to the engines
(tests.support.fakes.memory_engine, and the simulator's disk).

Every call checks the preconditions of kvnode.storage.port. Tests that keep their data in a
dictionary answer scans with `answer_scan`, so that there is only one fake of a scan.

Invariants:
- An unreadable key is reported as a failure, never as absent, until it is written again.
- Undoing changes restores exactly the previous contents.

A change costs O(log n), and a scan O(log n + pairs).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

from sortedcontainers import SortedDict

from kvnode.core.batch import Change, Family, Range
from kvnode.core.constants import SCAN_BYTES
from kvnode.core.messages import Scan
from kvnode.storage.port import (
    Found,
    ReadFailure,
    StorageDamaged,
    check_changes,
    check_keys,
    check_scan,
)

Space: TypeAlias = "SortedDict[bytes, bytes]"


class Spaces:
    """The stored data, and the keys that are marked unreadable."""

    __slots__ = ("families", "unreadable")

    def __init__(self, families: Iterable[Space] = ()) -> None:
        """Start empty, or with these families: one for each `Family`, in order."""
        self.families: list[Space] = list(families) or [SortedDict() for _ in Family]
        self.unreadable: dict[tuple[Family, bytes], str] = {}
        """The error for each key that fails in reads and scans until it is written again."""

    def multi_get(self, family: Family, keys: Sequence[bytes]) -> list[Found]:
        """Return what is stored under each key. See kvnode.storage.port."""
        check_keys(keys)
        get, bad = self.families[family].get, self.unreadable
        if not bad:
            return [get(key) for key in keys]
        return [ReadFailure(bad[family, key]) if (family, key) in bad else get(key) for key in keys]

    def scan(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        keyspace: bytes = b"",
    ) -> tuple[list[tuple[bytes, bytes]], StorageDamaged | None]:
        """Return the pairs before the first unreadable key, and that key's error if there is one.

        With a `keyspace` it leaves out about half of the other keyspaces' records, chosen by their
        token, so that callers meet both behaviours that the port allows.
        """
        check_scan(start, end, limit)
        values, bad = self.families[family], self.unreadable
        pairs: list[tuple[bytes, bytes]] = []
        size = 0
        for key in values.irange(start, end, inclusive=(True, False), reverse=is_reverse):
            if len(pairs) == limit or size >= SCAN_BYTES:
                break
            if keyspace and not key.startswith(keyspace + b"\x00", 8) and sum(key[:8]) % 2:
                continue
            if bad and (family, key) in bad:
                return pairs, StorageDamaged(bad[family, key])
            pairs.append((key, values[key]))
            size += len(key) + len(values[key])
        return pairs, None

    def answer(self, scan: Scan) -> list[tuple[bytes, bytes]]:
        """Return the result of a scan that the core requested. Raises: StorageDamaged."""
        pairs, error = self.scan(
            scan.family,
            scan.start,
            scan.end,
            scan.limit,
            is_reverse=scan.is_reverse,
            keyspace=scan.keyspace,
        )
        if error is not None:
            raise error
        return pairs

    def apply(self, changes: Sequence[Change], ranges: Sequence[Range] = ()) -> list[Change]:
        """Delete `ranges`, then apply `changes`. Return the undo list for `take_back`."""
        check_changes(changes, ranges)
        before: list[Change] = []
        for family, start, end in ranges:
            values = self.families[family]
            for key in list(values.irange(start, end, inclusive=(True, False))):
                before.append((family, key, values.pop(key)))
                self.unreadable.pop((family, key), None)
        for family, key, value in changes:
            values = self.families[family]
            before.append((family, key, values.get(key)))
            if value is None:
                values.pop(key, None)
            else:
                values[key] = value
            if self.unreadable:
                self.unreadable.pop((family, key), None)
        return before

    def take_back(self, before: Sequence[Change]) -> None:
        """Undo what `apply` did, newest first."""
        for family, key, value in reversed(before):
            if value is None:
                self.families[family].pop(key, None)
            else:
                self.families[family][key] = value

    def count(self) -> int:
        """Return how many records there are."""
        return len(self.families[Family.RECORDS])

    def size_bytes(self) -> int:
        """Return how many bytes the keys and values have. Cost: O(n)."""
        return sum(len(k) + len(v) for values in self.families for k, v in values.items())


def answer_scan(scan: Scan, stored: Mapping[bytes, bytes]) -> list[tuple[bytes, bytes]]:
    """Return the result of a scan over `stored`, the contents of the scanned family.

    It sorts the contents on every call. A test that scans much data should keep it in `Spaces`.
    """
    spaces = Spaces()
    spaces.families[scan.family].update(stored)
    return spaces.answer(scan)
