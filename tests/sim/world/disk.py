"""A simulated disk: a storage engine with a page cache, a write-ahead log, tables and faults.

A write goes to the log and is visible at once, and a flush makes it durable. The log moves into the
tables periodically and whenever the store opens.

Power loss drops random unsynced pages and may tear a page. The writes before the first gap survive.
If any page follows the gap, the store reports damage, as the real one would. Each log file loses
pages independently, so a newer log can be intact although the older one has lost its end. The store
then opens with a hole, which kvnode.storage.wal_tail must detect.

A bit flip in the synced log is found at the next open, which keeps the writes before it. A flip in
the tables makes a block of keys unreadable. A flip that block checksums miss (in memory, for
example) changes a record's bytes.

Invariants:
- A crash keeps every synced write. The surviving writes are a prefix, or damage is reported.
- An unreadable key is reported as a failure, never as absent.
- All randomness comes from the generator that the caller passes in.

Compactions and the log's actual bytes are not simulated; entry lengths are enough.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvnode.core.base.batch import Change, Family, Range, WriteBatch
from kvnode.core.base.spans import Spans, single
from kvnode.core.keys import StorageKey
from kvnode.core.replica.lost_ranges import UNREADABLE
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.resolve import is_open
from kvnode.storage.damage import LOSS
from kvnode.storage.memory import MemoryEngine
from kvnode.storage.port import (
    Position,
    StorageDamaged,
    StorageFull,
    StorageStalled,
)
from kvnode.storage.salvage import Salvage
from kvnode.storage.wal_tail import SequenceRange, find_hole
from tests.support.fakes.spaces import Space, Spaces

PAGE_BYTES = 512
"""The unit that a disk writes or loses."""
_LOG_BYTES = 32_768
"""The log size at which its writes move into the tables."""
_ENTRY_BYTES = 24
"""The overhead of a log entry, in addition to keys and values."""
_CHANGE_BYTES = 8
_BLOCK_KEYS = 4
"""The maximum number of keys in a block, which become unreadable together."""
_KEEP_SHARES = (0.0, 0.3, 0.7, 0.95, 1.0)
_NEWER_LOG = 0.3
"""The probability that a new log file was started after the writes that a crash loses."""


class Image(NamedTuple):
    """A snapshot of a disk's contents."""

    families: tuple[Space, ...]
    damage: tuple[str, ...]
    is_clean: bool
    incarnations: tuple[int, ...]


class _Logged(NamedTuple):
    """A write that is in the log but not yet in the tables."""

    size: int
    changes: list[Change]
    ranges: list[Range]
    undo: list[Change]


class Disk(MemoryEngine):
    """A storage engine (kvnode.storage.port) whose contents survive restarts of its node."""

    spaces: Spaces

    def __init__(self) -> None:
        """Create an empty disk."""
        super().__init__(Spaces())
        self.sync_us = 3_000
        """How long a flush takes."""
        self.noise_us = 0
        """The maximum random delay that is added to a flush."""
        self.on_synced: Callable[[], None] = lambda: None
        """Called after every flush, regardless of what requested it."""
        self.fails_next_sync = False
        self.hangs = ""
        """`sync` or `read` while such requests from a node's threads do not complete."""
        self.is_cold: Callable[[], bool] | None = None
        """Decides for each read whether its record misses the cache. None means that none does."""
        self._is_below_watermark = False
        self.is_exhausted = False
        self.reserve_used = 0.0
        """The reserve is used up, too, and writes raise `StorageFull`."""
        self.is_stalled = False
        """Writes raise `StorageStalled`."""
        self.is_clean = False
        """The data directory's clean-shutdown marker."""
        self.rebuild_reason = ""
        """The reason why the next open must rebuild the store, or "" if it need not."""
        self.has_hole = False
        """Whether writes survive that are newer than lost ones, even if opening does not report
        it.
        """
        self.incarnations: tuple[int, ...] = ()
        """The incarnations that wrote to this disk, or are known to have run elsewhere as this
        node.
        """
        self.garbled: list[tuple[bytes, bytes]] = []
        """The keys and values that `garble` has made. A crash or an image can bring one back."""
        self._log: list[_Logged] = []
        self._synced = 0
        """The number of entries in `_log` that are durable."""
        self._log_bytes = 0
        self._flipped: int | None = None
        """The index of the first corrupted entry in `_log`, if any."""

    # ---- the storage port ----------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        """Whether free space is below the watermark, so that the node refuses puts."""
        return self._is_below_watermark or self.is_exhausted

    @is_full.setter
    def is_full(self, is_full: bool) -> None:
        self._is_below_watermark = is_full

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """Return the keys whose records miss the cache; see the port."""
        super().cold(family, keys)
        return [] if self.is_cold is None else [key for key in keys if self.is_cold()]

    def open_read_only(self) -> None:
        """Allow reads of a closed store, as `kvnode.storage.engine.open_read_only` does."""
        self._is_readable = True

    def scan_readable(
        self, family: Family, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[tuple[bytes, bytes]], StorageDamaged | None]:
        """Return the pairs before the first unreadable one, and the error for that one."""
        return self.spaces.scan(family, start, end, limit)

    def write(self, batch: WriteBatch) -> Position:
        """Apply the batch at once, not yet durably; see the port."""
        self._require_writable()
        if self.is_stalled:
            raise StorageStalled("injected")
        if self.is_exhausted:
            raise StorageFull("injected")
        undo = self.spaces.apply(batch.changes, batch.ranges)
        size = _ENTRY_BYTES + _CHANGE_BYTES * len(batch)
        for _, key, value in (*batch.ranges, *batch.changes):
            size += len(key) + len(value or b"")
        self._log.append(_Logged(size, [*batch.changes], [*batch.ranges], undo))
        self._log_bytes += size
        self.written = Position(self.written + 1)
        return self.written

    def flush(self) -> Position:
        """Make everything written before the call durable; see the port."""
        return self.sync(self.written)

    def sync(self, position: int) -> Position:
        """Complete a flush that began when `position` was the newest write."""
        if self.fails_next_sync:
            self.fails_next_sync = False
            self.fenced = self.fenced or "IO error: injected"
        self._require_writable()
        self._synced = max(self._synced, len(self._log) - (self.written - position))
        self.durable = Position(max(self.durable, position))
        if self._log_bytes > _LOG_BYTES and self._flipped is None:
            self._checkpoint()
        self.on_synced()
        return self.durable

    def forget_damage(self) -> None:
        """Clear the damage report; see the port."""
        self.damage, self.has_hole = (), False

    # ---- while the node is down ----------------------------------------------------------------

    def open(self) -> None:
        """Open the store for a new incarnation, moving the readable log into the tables."""
        if self._flipped is not None and self._flipped < len(self._log):
            kept = self._flipped
            what = f"log: {len(self._log) - kept} writes behind a flipped bit were dropped"
            self._take_back(kept)
            self.damage = (*self.damage, LOSS + what)
        self._move_to_tables()
        self._open()

    def take_clean_stop(self) -> bool:
        """Return whether the last shutdown was clean, and clear the marker."""
        was_clean, self.is_clean = self.is_clean, False
        return was_clean

    def crash(self, chance: random.Random, *, keeps: bool = True) -> int:
        """Simulate power loss, and return the number of unsynced writes that survive.

        `chance` decides which unsynced pages survive, and whether they span two log files.
        """
        left, has_gap = self._left_of_log(chance) if keeps else (0, False)
        dropped = self.unsynced - left
        if has_gap and dropped and self._flipped is None:
            self.damage = (*self.damage, f"{LOSS}log: a gap before {dropped} writes")
        first, end = self._left_of_newer(chance, left) if keeps and not has_gap else (left, left)
        self.cut(left, first, end)
        return left + end - first

    @property
    def unsynced(self) -> int:
        """The number of writes that are not durable yet."""
        return len(self._log) - self._synced

    def cut(self, left: int, first: int, end: int) -> None:
        """Drop the unsynced writes, except the first `left` and those in `[first, end)`.

        The second range is in a newer log file.
        """
        self.has_hole = left < first < end
        runs = (
            SequenceRange("older log", 1, left + 1),
            SequenceRange("newer log", first + 1, end + 1),
        )
        if end > first and find_hole(runs) is not None:
            self.damage = (*self.damage, f"{LOSS}log: writes {left} to {first - 1} are gone")
        newer = self._log[self._synced + first : self._synced + end]
        self._take_back(self._synced + left)
        for logged in newer:
            undo = self.spaces.apply(logged.changes, logged.ranges)
            self._log.append(logged._replace(undo=undo))
        self._synced = len(self._log)

    def image(self) -> Image:
        """Return a copy of the current contents, like a backup of a running node."""
        families = tuple(family.copy() for family in self.spaces.families)
        return Image(families, self.damage, self.is_clean, self.incarnations)

    def restore(self, image: Image) -> None:
        """Replace the contents with an image. The store must be closed."""
        self.wipe()
        self.spaces = Spaces(family.copy() for family in image.families)
        self.damage, self.is_clean, self.incarnations = image[1:]

    def wipe(self) -> None:
        """Erase the disk. The store must be closed."""
        self.spaces = Spaces()
        self._log, self._synced, self._log_bytes, self._flipped = [], 0, 0, None
        self.damage, self.is_clean, self.rebuild_reason, self.incarnations = (), False, "", ()
        self.has_hole = False

    # ---- damage --------------------------------------------------------------------------

    def unreadable(self, family: Family, key: bytes, why: str = "Corruption: injected") -> None:
        """Make gets and scans of a key fail until it is written again."""
        self.spaces.unreadable[family, key] = why

    def put(self, family: Family, key: bytes, value: bytes) -> None:
        """Store a value directly in the tables, bypassing the log."""
        self.spaces.families[family][key] = value

    def garble(self, family: Family, key: bytes, at: int = -1) -> None:
        """Flip a bit of a value without failing a block checksum."""
        value = self.spaces.families[family][key]
        at %= len(value)
        flipped = value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]
        self.put(family, key, flipped)
        self.garbled.append((key, flipped))

    def flip(self, chance: random.Random) -> tuple[Family, bytes] | None:
        """Flip a random bit of the durable data.

        Returns a damaged key, or None if the disk is empty or the bit is in the log, where the next
        open finds it.
        """
        synced = sum(logged.size for logged in self._log[: self._synced])
        families = self.spaces.families
        counts = [len(values) for values in families]
        if chance.random() < synced / (synced + _LOG_BYTES):
            at = chance.randrange(self._synced)
            self._flipped = at if self._flipped is None else min(at, self._flipped)
            return None
        if not any(counts):
            return None
        (family,) = chance.choices(list(Family), counts)
        keys = families[family].keys()
        first = chance.randrange(len(keys))
        name: bytes = keys[first]
        if family is Family.RECORDS and chance.random() < 0.5:
            self.garble(family, name, chance.randrange(len(families[family][name])))
        else:
            for key in keys[first : first + chance.randint(1, _BLOCK_KEYS)]:
                self.unreadable(family, key, "Corruption: block checksum mismatch (injected)")
        return family, name

    @property
    def damaged_keys(self) -> list[tuple[Family, bytes]]:
        """The keys that cannot be read at present."""
        return list(self.spaces.unreadable)

    @property
    def has_flipped_log(self) -> bool:
        """Whether the next opening will find a flipped bit in the log."""
        return self._flipped is not None

    def rebuild(self, why: str) -> Spans:
        """Drop the unreadable entries while closed, and record them as a real rebuild does.

        Returns the ranges of the dropped records.
        """
        salvage, spaces = Salvage(), self.spaces
        for family, key in sorted(spaces.unreadable):
            salvage.add(family, [single(key)])
            spaces.families[family].pop(key, None)
            if family is Family.RECORDS:
                spaces.families[Family.CONFLICTS].pop(key, None)
            elif family is Family.CONFLICTS and self._is_open_conflict(key):
                self.put(family, key, b"")
        spaces.unreadable.clear()
        batch = salvage.closing_batch(spaces.families[Family.META].get(UNREADABLE))
        spaces.apply(batch.changes, batch.ranges)
        self._move_to_tables()
        if salvage.has_lost_state:
            self.damage = (*self.damage, f"rebuilt: {why}")
        self.written = self.durable = Position(0)
        self.rebuild_reason, self.is_clean = "", False
        return salvage.gaps.get(Family.RECORDS, ())

    def _is_open_conflict(self, key: bytes) -> bool:
        data = self.spaces.families[Family.RECORDS].get(key)
        with suppress(DamagedRecord):
            is_readable = data and (Family.RECORDS, key) not in self.spaces.unreadable
            return bool(is_readable) and is_open(decode(StorageKey(key), data))
        return False

    # ---- internals -----------------------------------------------------------------------------

    def _left_of_log(self, chance: random.Random) -> tuple[int, bool]:
        """Return how many unsynced writes precede the first lost page, and if later pages
        survive.
        """
        sizes = [logged.size for logged in self._log[self._synced :]]
        total, share = sum(sizes), chance.choice(_KEEP_SHARES)
        pages = [chance.random() < share for _ in range(0, total, PAGE_BYTES)]
        gap = pages.index(False) if False in pages else len(pages)
        torn = chance.randrange(PAGE_BYTES) if gap < len(pages) and chance.random() < 0.5 else 0
        ends_at, left = min(total, gap * PAGE_BYTES + torn), 0
        for size in sizes:
            if (ends_at := ends_at - size) < 0:
                break
            left += 1
        return left, any(pages[gap:])

    def _left_of_newer(self, chance: random.Random, left: int) -> tuple[int, int]:
        """Return the range of unsynced writes that survive in a newer log, after the first
        `left`.
        """
        count = self.unsynced
        if count - left < 2 or chance.random() >= _NEWER_LOG:
            return left, left
        first = chance.randrange(left, count)
        return first, chance.randint(first, count)

    def _take_back(self, kept: int) -> None:
        """Undo all but the first `kept` writes of the log."""
        for logged in reversed(self._log[kept:]):
            self.spaces.take_back(logged.undo)
        del self._log[kept:]
        self._synced = min(self._synced, kept)

    def _checkpoint(self) -> None:
        """Move the synced writes into the tables."""
        del self._log[: self._synced]
        self._synced, self._log_bytes = 0, sum(logged.size for logged in self._log)

    def _move_to_tables(self) -> None:
        self._log, self._synced, self._log_bytes, self._flipped = [], 0, 0, None
