"""Describes the files of a column family, from RocksDB's `sstables` property.

rocksdict has no other call that says which family a table belongs to, or how much garbage each blob
file has. tests/unit/storage/test_compaction.py fails if the text of the property changes.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple, Protocol

from kvnode.core.base.batch import Family

_LEVEL, _BLOB_FILES = "--- level ", "--- blob files "
_TABLE = re.compile(r"^ \d+:(\d+)\[.*?\]\['(\w*)' .*? \.\. '(\w*)' ", re.MULTILINE)
_OLDEST_BLOB_FILE = re.compile(r" blob_file:(\d+)")
_BLOB_FILE = re.compile(r"number: (\d+) .*? total_blob_bytes: (\d+) .*? garbage_blob_bytes: (\d+)")


class CompactableStore(Protocol):
    """The part of `RocksStore` that measures and reclaims space."""

    @property
    def families(self) -> Sequence[Family]:
        """All column families of the store."""

    def int_property(self, family: Family, name: str) -> int:
        """Return an integer RocksDB property of a column family."""

    def text_property(self, family: Family, name: str) -> str:
        """Return a RocksDB property of a column family as text."""

    def size_bytes(self) -> int:
        """Return the approximate size of the store in bytes."""

    def set_options(self, family: Family, options: dict[str, str]) -> None:
        """Change the options of a column family."""

    def compact(self, family: Family, first: bytes | None, last: bytes | None) -> None:
        """Compact the keys from `first` to `last`, and wait for that."""


class Table(NamedTuple):
    """An SST file, with its smallest and its largest key."""

    size: int
    first: bytes
    last: bytes


class BlobFile(NamedTuple):
    """A file of large values. `garbage` counts the bytes that no table refers to any more."""

    number: int
    size: int
    garbage: int


class Layout:
    """The files of one column family at one instant."""

    __slots__ = ("_base", "_blobs", "_levels")

    def __init__(self, store: CompactableStore, family: Family) -> None:
        tables, _, self._blobs = store.text_property(family, "sstables").partition(_BLOB_FILES)
        self._levels = tables.split(_LEVEL)[1:]
        self._base = store.int_property(family, "base-level")
        """The level into which level 0 is compacted."""

    def last_tables(self) -> list[Table]:
        """Return the tables of the last level, in key order."""
        return _tables(self._levels[-1])

    def level_0_merge(self) -> int:
        """Return the bytes of level 0 and of the base level, which RocksDB compacts at once."""
        return sum(one.size for one in _tables(self._levels[0] + self._levels[self._base]))

    def largest_merge(self, first: bytes, last: bytes) -> int:
        """Return the most bytes that compacting these keys must rewrite at once.

        RocksDB compacts all of level 0 together, and at least one whole table of any other level.
        Either takes along all tables of the next level that it overlaps, whatever the keys.
        """
        newest, *levels = map(_tables, self._levels)
        sizes = [self.level_0_merge()] if newest else []
        for upper, lower in pairwise([*filter(None, levels), []]):
            firsts, lasts = [one.first for one in lower], [one.last for one in lower]
            before = [0, *accumulate(one.size for one in lower)]
            sizes += [
                one.size
                + before[bisect_right(firsts, one.last)]
                - before[bisect_left(lasts, one.first)]
                for one in upper
                if one.first <= last and first <= one.last
            ]
        return max(sizes, default=0)

    def blob_files(self) -> list[BlobFile]:
        """Return the blob files, oldest first."""
        return [BlobFile(*map(int, found)) for found in _BLOB_FILE.findall(self._blobs)]

    def unmerged_bytes(self) -> int:
        """Return an upper bound on the data that has not reached the last level yet."""
        upper = "".join(self._levels[:-1])
        size = sum(table.size for table in _tables(upper))
        if oldest := min(map(int, _OLDEST_BLOB_FILE.findall(upper)), default=0):
            size += sum(one.size - one.garbage for one in self.blob_files() if one.number >= oldest)
        return size


def total(store: CompactableStore, name: str) -> int:
    """Return the sum of an integer property over all column families."""
    return sum(store.int_property(family, name) for family in store.families)


def table_total(store: CompactableStore, family: Family, name: str) -> int:
    """Return the sum of a table property. This may read every table's footer, so call it rarely."""
    found = re.search(rf"{name}=(\d+)", store.text_property(family, "aggregated-table-properties"))
    return int(found[1]) if found else 0


def _tables(text: str) -> list[Table]:
    return [
        Table(int(size), bytes.fromhex(first), bytes.fromhex(last))
        for size, first, last in _TABLE.findall(text)
    ]
