"""Writes node metadata outside a turn, and retries while the store is stalled or full."""

from __future__ import annotations

from collections import deque

from kvnode.core.base.batch import WriteBatch
from kvnode.runtime.peers.membership import Later
from kvnode.storage.port import Engine, StorageFull, StorageStalled

RETRY_S = 0.05
"""The seconds between two attempts to write to a stalled or full store."""


class MetadataWriter:
    """Writes batches in order, so that a retry never overwrites a newer value."""

    def __init__(self, engine: Engine, later: Later) -> None:
        self._engine, self._later = engine, later
        self._unwritten: deque[WriteBatch] = deque()
        """Metadata writes that wait for a stalled or full store to accept writes again.

        There is one for each incarnation (run of a node) that was seen in the meantime.
        """

    def write(self, batch: WriteBatch) -> None:
        """Write a batch after any queued ones, unless it is empty. This does not sync."""
        if batch:
            self._unwritten.append(batch)
            if len(self._unwritten) == 1:
                self._write_queued()

    def _write_queued(self) -> None:
        while self._unwritten:
            try:
                self._engine.write(self._unwritten[0])
            except (StorageStalled, StorageFull):
                self._later(RETRY_S, self._write_queued)
                return
            self._unwritten.popleft()
