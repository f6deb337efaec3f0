"""Counts the records that a node stores, including tombstones and expired values.

RocksDB's own estimate counts every overwritten value that has not been compacted away yet. This
count is instead updated in the same batch as the records, and stored in Family.META under
"records":

    u64 number of the hash trees' newest ring entry | u64 count

A stored count is used only if its number matches the newest entry in the hash trees' ring buffer. A
mismatch means that another release or a repair has changed records without counting them. A whole
partition is deleted without being read, so after such a deletion the count is an estimate. The top
bit of the first field marks an estimate.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from math import log

from kvnode.core.base.batch import Family, WriteBatch

RECORDS = b"records"
_KEPT = struct.Struct("<QQ")
_ESTIMATED = 1 << 63


class RecordCount:
    """The number of records that one node stores, including tombstones and expired values."""

    __slots__ = ("_saved", "is_changed", "is_estimate", "records")

    def __init__(self) -> None:
        self.records = 0
        self.is_estimate = False
        """Whether the count may be slightly wrong."""
        self.is_changed = True
        """Whether the count may have changed since `save` was last called."""
        self._saved = (0, 0)

    def change(self, by: int) -> None:
        """Add `by` to the record count. The count stops at 0, because an estimate can be too
        low.
        """
        self.records = max(0, self.records + by)
        self.is_changed = True

    def strike(self, filled: Sequence[int], slots: int, *, parts: int) -> None:
        """Subtract the estimated number of records in a dropped partition from the count.

        `filled` gives the number of non-empty leaves, out of `slots`, in each of the partition's
        hash trees. The estimate is by linear counting; see Whang et al., "A linear-time
        probabilistic counting algorithm" (TODS 1990). If a tree has no empty leaf, the partition is
        assumed to hold 1/`parts` of all records.
        """
        self.is_estimate = True
        if filled and max(filled) < slots:
            self.change(-sum(round(-slots * log(1 - each / slots)) for each in filled))
        else:
            self.change(-self.records // max(1, parts))

    def save(self, batch: WriteBatch, number: int) -> None:
        """Add the record count to a write batch, unless the stored count is already current.

        The count is stored with `number`, the sequence number of the hash trees' newest change, so
        that `load` can detect an outdated count.
        """
        self.is_changed = False
        now = (number | _ESTIMATED * self.is_estimate, self.records)
        if now != self._saved:
            self._saved = now
            batch.put(Family.META, RECORDS, _KEPT.pack(*now))

    def load(self, kept: bytes | None, number: int, *, estimate: int) -> None:
        """Load the stored record count (`kept`), or use `estimate` if it is missing or outdated.

        The stored count is current if it was saved with `number`, the sequence number of the hash
        trees' newest change.
        """
        self.records, self.is_estimate, self.is_changed = estimate, estimate > 0, True
        if kept is not None:
            self._saved = _KEPT.unpack(kept)
            if self._saved[0] & ~_ESTIMATED == number:
                self.records, self.is_estimate = self._saved[1], self._saved[0] != number
