"""How many records a node holds: counted as they come and go, and kept with the hash trees.

Family.META   "records"   u64 number of the trees' newest entry | u64 how many

RocksDB's own figure counts every version of a key that no compaction has dropped yet. What goes as
a whole partition is not looked at, let alone counted: from then on the number is an estimate, which
the highest bit of the entry's number says.

Laws: the count changes in the batch of the records; one that is not of the trees' last entry is not
believed: another version of this program, or a repair, changed records and did not count. Tests:
tests/unit/core/replica/test_record_count.py. Left out: values that have expired, and tombstones:
both are records until they are reaped.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from math import log

from kvnode.core.batch import Family, WriteBatch

RECORDS = b"records"
_KEPT = struct.Struct("<QQ")
_ESTIMATED = 1 << 63


class RecordCount:
    """The count of one node's records."""

    __slots__ = ("_saved", "is_estimate", "records")

    def __init__(self) -> None:
        self.records = 0
        self.is_estimate = False
        """Whether it may be a little off."""
        self._saved = (0, 0)

    def change(self, by: int) -> None:
        """So many records came, or went. After an estimate more may go than there seemed to be."""
        self.records = max(0, self.records + by)

    def strike(self, filled: Sequence[int], slots: int, *, parts: int) -> None:
        """Part of the records went at once: all that were spread by chance over as many slots, some
        times over, of which so many were filled. If that tells nothing, it was one of `parts`.

        Source: Whang et al., "A linear-time probabilistic counting algorithm" (TODS 1990).
        """
        self.is_estimate = True
        if filled and max(filled) < slots:
            self.change(-sum(round(-slots * log(1 - each / slots)) for each in filled))
        else:
            self.change(-self.records // max(1, parts))

    def save(self, batch: WriteBatch, number: int) -> None:
        """Put the count into a batch whose changes the trees have noted under `number`."""
        now = (number | _ESTIMATED * self.is_estimate, self.records)
        if now != self._saved:
            self._saved = now
            batch.put(Family.META, RECORDS, _KEPT.pack(*now))

    def load(self, kept: bytes | None, number: int, *, estimate: int) -> None:
        """Take what an earlier life kept, if it is of the trees' last entry; else an estimate."""
        self.records, self.is_estimate = estimate, estimate > 0
        if kept is not None:
            self._saved = _KEPT.unpack(kept)
            if self._saved[0] & ~_ESTIMATED == number:
                self.records, self.is_estimate = self._saved[1], self._saved[0] != number
