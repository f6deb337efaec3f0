"""Detects torn ends and gaps in a store's write-ahead logs before RocksDB opens them.

RocksDB tolerates an incomplete end in any log, and continues with the next one. That is correct for
the newest log, whose end was never acknowledged. But a power failure or a failed sync can lose
unsynced data in any order, so an older log can lose its end, or a log can have a hole. RocksDB
would open the store anyway, and later writes would claim to cover the lost ones. Each batch records
its first sequence number and its number of changes, which lets this module find such gaps.

Invariants:
- An end is reported as torn if and only if the last record is incomplete.
- A gap is reported if and only if changes are missing and later ones are present.

RocksDB itself verifies the checksums, and kvnode never recycles logs. See
kvnode.storage.wal_format, "Write Ahead Log File Format" in RocksDB's wiki, and
`DBImpl::RecoverLogFiles` in RocksDB 9.8.4.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from kvnode.storage.wal_format import BLOCK_BYTES, FIRST, HEADER_BYTES, LAST, NOTHING, WHOLE

_BATCH = Struct("<QI")
"""The header of a batch: its first sequence number and its number of changes."""
_FRAGMENT = Struct("<HBQI")
"""A fragment's length and type, followed by a batch header if a record starts there."""


class TornLog(NamedTuple):
    """A log whose last record is incomplete."""

    log: str
    dropped: int
    """The number of bytes of the incomplete record at the end of the log."""


class SequenceRange(NamedTuple):
    """A range of consecutive sequence numbers in one log. A store's first number is 1."""

    log: str
    first: int
    end: int
    """The sequence number after the range, or 0 if the log is empty."""


class WalTail(NamedTuple):
    """The result of checking a store's logs."""

    torn: TornLog | None
    """The log whose last write was cut off by a crash, if any. That write was never
    acknowledged.
    """
    missing: str
    """A one-line description of a gap in the logs, or "" if there is none."""


def tail_of(store: Path) -> WalTail:
    """Check the logs of a store that is not open.

    This reads all logs, and takes about 0.5 us per batch, a twentieth of replaying it.
    """
    runs: list[SequenceRange] = []
    torn = None
    for path in sorted(store.glob("[0-9]*.log"), key=lambda log: (len(log.name), log.name)):
        log = _Log(path)
        runs += log.runs or [SequenceRange(path.name, 0, 0)]
        if log.runs or log.torn:
            torn = TornLog(path.name, log.torn) if log.torn else None
    if (hole := find_hole(runs)) is None:
        return WalTail(torn, "")
    before, after = hole
    where = f"in {before.log}" if before.log == after.log else f"at the end of {before.log}"
    return WalTail(torn, f"writes are missing {where}, although {after.log} has later ones")


def find_hole(runs: Iterable[SequenceRange]) -> tuple[SequenceRange, SequenceRange] | None:
    """Return the first two neighboring ranges of sequence numbers that have a gap, or None.

    An empty log that is followed by later writes counts as a gap, because RocksDB starts no new log
    while the current one is empty.
    """
    held = list(runs)
    while held and not held[-1].end:
        held.pop()
    return next(((one, two) for one, two in pairwise(held) if two.first != one.end), None)


class _Log:
    """Parses one write-ahead log, to find its sequence number ranges and any incomplete last
    record.
    """

    def __init__(self, path: Path) -> None:
        self.runs: list[SequenceRange] = []
        self.torn = 0
        """The number of bytes after the last complete record."""
        self._name = path.name
        self._first = self._end = 0
        """The bounds of the current sequence range."""
        self._begun: bytes | None = None
        """The first bytes of a record whose remaining fragments have not been read yet."""
        with suppress(OSError), path.open("rb") as file:  # unreadable data counts as missing
            while block := file.read(BLOCK_BYTES):
                self._read(block)
        self._end_run()

    def _read(self, block: bytes) -> None:
        """Process the next block."""
        at, size, whole_until = 0, len(block), -self.torn
        padded = block + bytes(_FRAGMENT.size)
        while size - at >= HEADER_BYTES:
            length, kind, number, count = _FRAGMENT.unpack_from(padded, at + 4)
            body, end = at + HEADER_BYTES, at + HEADER_BYTES + length
            if end > size or kind == NOTHING:
                break  # RocksDB also continues with the next block
            at = end
            if kind == WHOLE:
                self._note(number, count)
                whole_until = end
            elif self._joins(kind, block[body : min(end, body + _BATCH.size)]):
                whole_until = end
        # The rest of the block may be preallocated, or padding that is too short for a header.
        is_all_whole = self._begun is None and not any(block[at:])
        self.torn = 0 if is_all_whole else size - whole_until

    def _joins(self, kind: int, part: bytes) -> bool:
        """Process one fragment of a split record, and return whether the record is now complete."""
        if kind == FIRST:
            self._begun = part
        elif self._begun is not None:
            self._begun += part
        if kind != LAST or self._begun is None:
            return False
        self._note(*_BATCH.unpack_from(self._begun.ljust(_BATCH.size, b"\0")))
        self._begun = None
        return True

    def _note(self, number: int, count: int) -> None:
        """Add a batch to the current sequence range, or start a new range."""
        if not count:
            return  # after a damaged log, RocksDB starts the next with an empty batch
        if number != self._end:
            self._end_run()
            self._first = number
        self._end = number + count

    def _end_run(self) -> None:
        if self._end:
            self.runs.append(SequenceRange(self._name, self._first, self._end))
