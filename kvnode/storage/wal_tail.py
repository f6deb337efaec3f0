"""How the write-ahead logs of a store end: what a crash leaves of writes that nobody synced.

RocksDB forgives an incomplete end of any log, and goes on with the next one. It is right about the
newest: nothing in that end was acknowledged. But power takes what was not synced in any order, and
so does a sync that fails: an older log can lose its end and the newer be whole, and a log can have
a hole. The store would open around it, and what was written later claims to know what is gone. So
before a store is opened it is decided here whether its logs hold all writes up to the last one that
they hold: each batch says which number its first change has, and how many changes there are.

Laws (tests/unit/storage/test_wal_tail.py): an end is torn if and only if the last record is not
whole; changes are missing if and only if some are, and later ones are there.
Source: RocksDB's wiki, "Write Ahead Log File Format"; `DBImpl::RecoverLogFiles` in 9.8.4. The
format is in kvnode.storage.wal_format.
Left out: checksums and whatever else no log has: RocksDB tells of that. Records of logs that are
used again: ours are not.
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
"""How the record of a batch begins: the number of its first change, and how many it has."""
_FRAGMENT = Struct("<HBQI")
"""Length and type, and how a batch begins, if it does there."""


class TornLog(NamedTuple):
    """A log whose last record is not whole."""

    log: str
    dropped: int
    """Bytes at its end."""


class SequenceRange(NamedTuple):
    """Changes in a log of which none is missing. The first ever has the number 1."""

    log: str
    first: int
    end: int
    """The number that the next change must have; 0: the log is empty."""


class WalTail(NamedTuple):
    """How the logs of a store end."""

    torn: TornLog | None
    """What was being written when the node died: no reason for doubt."""
    missing: str
    """What is gone though later writes are there, in one line; empty: nothing is."""


def tail_of(store: Path) -> WalTail:
    """Look at the logs of a store that nobody has open.

    Cost: they are read, and each batch takes half a microsecond: a twentieth of its replay.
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
    return WalTail(torn, f"writes are gone {where}, and later ones are there, in {after.log}")


def find_hole(runs: Iterable[SequenceRange]) -> tuple[SequenceRange, SequenceRange] | None:
    """Return the first two runs between which changes are missing, if there are any.

    An older log that is empty has lost all it had: none is begun while the present one is empty.
    """
    held = list(runs)
    while held and not held[-1].end:
        held.pop()
    return next(((one, two) for one, two in pairwise(held) if two.first != one.end), None)


class _Log:
    """What is to be known of one log."""

    def __init__(self, path: Path) -> None:
        self.runs: list[SequenceRange] = []
        self.torn = 0
        """Bytes behind the last whole record."""
        self._name = path.name
        self._first = self._end = 0
        """Of the latest run."""
        self._begun: bytes | None = None
        """How the record begins to which further fragments belong."""
        with suppress(OSError), path.open("rb") as file:  # what does not read is not there
            while block := file.read(BLOCK_BYTES):
                self._read(block)
        self._end_run()

    def _read(self, block: bytes) -> None:
        """Take note of the next block."""
        at, size, whole_until = 0, len(block), -self.torn
        padded = block + bytes(_FRAGMENT.size)
        while size - at >= HEADER_BYTES:
            length, kind, number, count = _FRAGMENT.unpack_from(padded, at + 4)
            body, end = at + HEADER_BYTES, at + HEADER_BYTES + length
            if end > size or kind == NOTHING:
                break  # RocksDB, too, goes on with the next block
            at = end
            if kind == WHOLE:
                self._note(number, count)
                whole_until = end
            elif self._joins(kind, block[body : min(end, body + _BATCH.size)]):
                whole_until = end
        # What is left may have been set aside, or be less than a header takes.
        is_all_whole = self._begun is None and not any(block[at:])
        self.torn = 0 if is_all_whole else size - whole_until

    def _joins(self, kind: int, part: bytes) -> bool:
        """Take note of a fragment of a record; say whether that is whole now."""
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
        """Take note of a batch."""
        if not count:
            return  # after a damaged log RocksDB begins the next one so, with a number of its own
        if number != self._end:
            self._end_run()
            self._first = number
        self._end = number + count

    def _end_run(self) -> None:
        if self._end:
            self.runs.append(SequenceRange(self._name, self._first, self._end))
