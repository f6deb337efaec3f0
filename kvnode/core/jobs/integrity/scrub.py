"""The scrub periodically reads the whole store to find damaged data.

Without the scrub, corruption in a record that nobody reads might be found only after the other
replicas are lost too. Reading verifies RocksDB's block checksums in every column family. The scrub
also verifies each record's own checksums, which catch data that was already wrong when its block
was written. If a batch cannot be read at all, the runtime rebuilds the store.

Invariants:
- One batch (slice) of about `SLICE_BYTES` is read at a time, so the scrub never holds up the
  node's main loop for long.
- The read rate stays within its limit over any few seconds.
- A pass starts at least `PASS_US` after the start of the previous one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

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
        self.progress = 0.0
        """The fraction of the records that the current pass has checked, by its token."""
        self.passes = 0
        """The number of times that the scrub has read the whole store."""
        self.verified = 0
        """The number of records verified in all passes."""
        self.found = 0

    def run(self) -> Steps[None]:
        """Read all column families, the records first, again and again."""
        if not self._per_s:
            return
        yield Sleep(self.now + FIRST_US)
        while True:
            began = self.now
            for family in _FAMILIES:
                yield from self._read(family)
            self.passes, self.progress = self.passes + 1, 0.0
            yield Sleep(began + PASS_US)

    def _read(self, family: Family) -> Steps[None]:
        start: bytes | None = b""
        limit = _FIRST_SLICE
        while start is not None:
            page = self.store.scan(family, start, None, limit)
            start, size = page.next, sum(len(key) + len(data) for key, data in page.pairs)
            if family is Family.RECORDS:
                self.tick.out.scrubbed += (valid := self._verify(page.pairs))
                if self.tick.has_disk_space:
                    self.on_scrubbed(valid)
                token = (start or b"\xff" * 8)[:8].ljust(8, b"\x00")
                self.progress = int.from_bytes(token) / (1 << 64)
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
