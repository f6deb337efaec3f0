"""The scrub periodically reads the whole store to find damaged data.

Without the scrub, corruption in a record that nobody reads might be found only after the other
replicas are lost too. Reading verifies RocksDB's block checksums in every column family. The scrub
also verifies each record's own checksums, which catch data that was already wrong when its block
was written. If a batch cannot be read at all, the runtime rebuilds the store.

Invariants:
- One batch (slice) of about `SLICE_BYTES` is read at a time, so the scrub never holds up the
  node's main loop for long.
- The read rate stays within its limit over any few seconds.
- A pass starts at least `PASS_US` after the start of the previous one, within one run of the node.
- A pass that a restart has interrupted continues at its `cursor`, which the runtime keeps
  (kvnode.lifecycle.scrub_checkpoint).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Sleep, Steps
from kvnode.core.versions.record import DamagedRecord, verify

SLICE_BYTES = 128 << 10
"""The target size in bytes of one batch (slice) that the scrub reads. Verifying its checksums takes
about 50 µs.
"""
SLICE_KEYS_MAX = 128
"""The maximum number of records in one batch of the scrub. The limit is low because the batch size
is estimated from the previous records, and the next records may be far larger.
"""
FIRST_US = 10_000_000
"""Microseconds between a node's start and the scrub's first read, since a starting node is busy."""
PASS_US = 3_600_000_000
"""The minimum time between the starts of two full scrubs of the store: one hour, in
microseconds.
"""
_FAMILIES = (Family.RECORDS, *(family for family in Family if family is not Family.RECORDS))
_FIRST_SLICE = 16


class ScrubCursor(NamedTuple):
    """The column family and the key at which a pass continues."""

    family: Family
    start: bytes


class Scrub(Service):
    """Reads the whole store in the background, at a limited rate, to verify its checksums."""

    job = JobName.SCRUBBING
    needs_disk_space = False

    def __init__(
        self, runner: Runner, on_damage: Callable[[StorageKey, str], None], *, bytes_per_s: int
    ) -> None:
        """`on_damage` receives each damaged key and the reason. A rate of 0 disables the scrub."""
        super().__init__(runner)
        self._on_damage, self._per_s = on_damage, bytes_per_s
        self.on_scrubbed: Callable[[Sequence[tuple[StorageKey, bytes]]], None] = lambda _: None
        """Receives the valid records that the scrub has read, unless the disk is full."""
        self.cursor: ScrubCursor | None = None
        """The position of the current pass, or None between two passes."""
        self.last_pass_ms = 0
        """The wall time at which the last full pass ended, or 0 if none has."""
        self.passes = 0
        """The number of times that the scrub has read the whole store."""
        self.verified = 0
        """The number of records verified in all passes."""
        self.found = 0

    @property
    def is_enabled(self) -> bool:
        """Whether the scrub runs at all."""
        return self._per_s > 0

    @property
    def progress(self) -> float:
        """The fraction of the records that the current pass has checked, by its token."""
        if (cursor := self.cursor) is None:
            return 0.0
        if cursor.family is not Family.RECORDS:
            return 1.0
        return int.from_bytes(cursor.start[:8].ljust(8, b"\x00")) / (1 << 64)

    def run(self) -> Steps[None]:
        """Read all column families, the records first, again and again."""
        if not self.is_enabled:
            return
        yield Sleep(self.now + FIRST_US)
        while True:
            # A resumed pass has skipped a part of the store in this run, so no pause follows it.
            next_at = self.now + (PASS_US if self.cursor is None else 0)
            first, start = self.cursor or ScrubCursor(Family.RECORDS, b"")
            for family in _FAMILIES[_FAMILIES.index(first) :]:
                yield from self._read(family, start if family is first else b"")
            self.passes, self.last_pass_ms = self.passes + 1, self.tick.wall_ms
            self.cursor = None
            yield Sleep(next_at)

    def _read(self, family: Family, start: bytes | None) -> Steps[None]:
        limit = _FIRST_SLICE
        while start is not None:
            self.cursor = ScrubCursor(family, start)
            page = self.store.scan(family, start, None, limit)
            start, size = page.next, sum(len(key) + len(data) for key, data in page.pairs)
            if family is Family.RECORDS:
                self.tick.out.scrubbed += (valid := self._verify(page.pairs))
                if self.tick.has_disk_space:
                    self.on_scrubbed(valid)
            if size:
                limit = min(SLICE_KEYS_MAX, max(1, SLICE_BYTES * len(page.pairs) // size))
            yield Sleep(self.now + 1 + 1_000_000 * size // self._per_s)

    def _verify(self, pairs: list[tuple[bytes, bytes]]) -> tuple[tuple[StorageKey, bytes], ...]:
        """Report the damaged records, and return the valid ones."""
        self.verified += len(pairs)
        valid = []
        for name, data in pairs:
            key = StorageKey(name)
            try:
                verify(key, data)
            except DamagedRecord as exc:
                self.found += 1
                self._on_damage(key, str(exc))
            else:
                valid.append((key, data))
        return tuple(valid)
