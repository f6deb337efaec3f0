"""The scrub periodically reads the whole store to find damaged data.

Without the scrub, corruption in a record that nobody reads might be found only after the other
replicas are lost too. Reading verifies RocksDB's block checksums in every column family. The scrub
also verifies each record's own checksums, which catch data that was already wrong when its block
was written. If a batch cannot be read at all, the runtime rebuilds the store.

Invariants:
- One batch (slice) of about `SLICE_BYTES` is in flight at a time, so the scrub never holds up the
  node's main loop for long.
- The read rate stays within its limit over any few seconds.
- A pass starts at least `PASS_US` after the start of the previous one.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.batch import Family, is_end
from kvnode.core.jobs.service import NewId
from kvnode.core.keys import StorageKey
from kvnode.core.messages import Instant, Outbox, Scan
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
_NOT_YET = Instant(0)
"""A placeholder for the scrub's timestamps until `on_time` is first called."""
_TIMEOUT_US = 10_000_000
"""Microseconds after which an unanswered scan of the store is requested again."""


class Scrub:
    """Reads the whole store in the background, at a limited rate, to verify its checksums."""

    __slots__ = (
        "_began_at", "_due_at", "_family", "_limit", "_new_id", "_on_damage", "_per_s", "_place",
        "_scan", "found", "passes", "verified",
    )  # fmt: skip

    def __init__(
        self, on_damage: Callable[[StorageKey, str], None], new_id: NewId, *, bytes_per_s: int
    ) -> None:
        """`on_damage` receives each damaged key and the reason. A rate of 0 disables the scrub."""
        self._on_damage = on_damage
        self._per_s = bytes_per_s
        self._family = 0
        self._place = b""
        self._limit = _FIRST_SLICE
        self._new_id = new_id
        self._scan = 0
        self._due_at = self._began_at = _NOT_YET
        self.passes = 0
        """The number of times that the scrub has read the whole store."""
        self.verified = 0
        """The number of records verified in all passes."""
        self.found = 0

    @property
    def progress(self) -> float:
        """The fraction of the records that the current scrub has checked, estimated from its
        position on the token ring.
        """
        if self._family:
            return 1.0
        return int.from_bytes(self._place[:8].ljust(8, b"\x00")) / (1 << 64)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next. The result is None if the scrub is disabled,
        and also before the first call of `on_time`, which the node must therefore make at startup.
        """
        return self._due_at if self._per_s and self._due_at != _NOT_YET else None

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Request the next batch of stored data to verify, if the rate limit allows it."""
        if self._due_at == _NOT_YET:
            self._due_at = Instant(now + FIRST_US)
        if not self._per_s or now < self._due_at:
            return
        if not self._place and not self._family:
            self._began_at = now
        self._scan = self._new_id()
        self._due_at = Instant(now + _TIMEOUT_US)
        family = _FAMILIES[self._family]
        out.scans.append(Scan(self._scan, family, self._place, None, self._limit))

    def on_scanned(
        self, number: int, pairs: list[tuple[bytes, bytes]] | None, now: Instant, out: Outbox
    ) -> None:
        """Verify a batch of stored data, and report its valid records in `out.scrubbed`.

        `pairs` is None if the batch could not be read.
        """
        if number != self._scan:
            return  # This is the late result of a scan that has already timed out.
        self._scan = 0
        if pairs is None:
            # The read failed. It is retried after the timeout, unless the node restarts to rebuild
            # its store.
            return
        size = sum(len(key) + len(data) for key, data in pairs)
        if not self._family:
            out.scrubbed += self._verify(pairs)
        is_over = is_end(pairs, self._limit)
        if pairs:
            self._limit = min(SLICE_KEYS_MAX, max(1, SLICE_BYTES * len(pairs) // size))
        self._due_at = Instant(now + 1 + 1_000_000 * size // self._per_s)
        self._place = b"" if is_over else pairs[-1][0] + b"\x00"
        if is_over:
            self._end_family()

    def _end_family(self) -> None:
        self._family = (self._family + 1) % len(_FAMILIES)
        if not self._family:
            self.passes += 1
            self._due_at = max(self._due_at, Instant(self._began_at + PASS_US))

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
