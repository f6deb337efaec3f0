"""The memory engine's contents as plain sorted dictionaries, with unreadable keys and undo.

Crashes are left to the engines (tests.support.fakes.faulty_engine, and the simulator's disk).

Every call checks the preconditions of kvnode.storage.port.

Invariants:
- An unreadable key is reported as a failure, never as absent, until it is written again.
- Undoing changes restores exactly the previous contents.

A change costs O(log n), and a scan O(log n + pairs).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

from sortedcontainers import SortedDict

from kvnode.core.base.batch import Change, Family, Range
from kvnode.storage.memory import SortedSpaces
from kvnode.storage.port import (
    Found,
    ReadFailure,
    StorageDamaged,
    check_changes,
    check_keys,
)

Space: TypeAlias = "SortedDict[bytes, bytes]"


class Spaces(SortedSpaces):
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
        found: list[Found] = [*map(self.families[family].get, keys)]
        bad = self.unreadable
        for at, key in enumerate(keys if bad else ()):
            if (family, key) in bad:
                found[at] = ReadFailure(bad[family, key])
        return found

    def scan(
        self, family: Family, start: bytes, end: bytes | None, limit: int, **options: Any
    ) -> tuple[list[tuple[bytes, bytes]], StorageDamaged | None]:
        """Return the pairs before the first unreadable key, and that key's error, if any."""
        pairs, bad = super().page(family, start, end, limit, **options), self.unreadable
        for at, (key, _) in enumerate(pairs if bad else ()):
            if (family, key) in bad:
                return pairs[:at], StorageDamaged(bad[family, key])
        return pairs, None

    def page(self, *arguments: Any, **options: Any) -> list[tuple[bytes, bytes]]:
        """Return the pairs of `scan`, or raise its error."""
        pairs, error = self.scan(*arguments, **options)
        if error is not None:
            raise error
        return pairs

    def _pairs(
        self, family: Family, start: bytes, end: bytes | None, *, is_reverse: bool, keyspace: bytes
    ) -> Iterable[tuple[bytes, bytes]]:
        """Leave out about half of the other keyspaces' records, chosen by their token, so that
        callers meet both behaviours that the port allows.
        """
        values, head = self.families[family], keyspace + b"\x00"
        return (
            (key, values[key])
            for key in values.irange(start, end, inclusive=(True, False), reverse=is_reverse)
            if not keyspace or key.startswith(head, 8) or not sum(key[:8]) % 2
        )

    def apply(self, changes: Sequence[Change], ranges: Sequence[Range] = ()) -> list[Change]:
        """Delete `ranges`, then apply `changes`. Return the undo list for `take_back`."""
        check_changes(changes, ranges)
        deletes: list[Change] = [
            (family, key, None)
            for family, start, end in ranges
            for key in self.families[family].irange(start, end, inclusive=(True, False))
        ]
        before: list[Change] = []
        for family, key, value in (*deletes, *changes):
            values = self.families[family]
            before.append((family, key, old := values.get(key)))
            if value is not None:
                values[key] = value
            elif old is not None:
                del values[key]
        for family, key, _ in before if self.unreadable else ():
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
        """Return the number of records."""
        return len(self.families[Family.RECORDS])

    def size_bytes(self) -> int:
        """Return how many bytes the keys and values have. Cost: O(n)."""
        return sum(len(k) + len(v) for values in self.families for k, v in values.items())
