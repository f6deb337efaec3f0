"""Recognizes the conditional calls that are small themselves, but whose key has a large value.

Every conditional call sends its key's whole record between the replicas, so such a call costs as
much as a large write. The node need not be a replica of the key, so it learns the size from the
requests and results of earlier calls.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from kvnode.core.messages.events import ClientOps, ClientWrite, PutResult, Result, SessionId
from kvnode.core.writes.conditional import Conditional

LARGE_KEYS_MAX = 65_536
"""The most keys that are remembered. The one that was used least recently is forgotten first."""


class LargeKeys:
    """The keys whose latest conditional call carried or returned more than `bulk_bytes`."""

    def __init__(self, bulk_bytes: int) -> None:
        self._bulk_bytes = bulk_bytes
        self._hashes: OrderedDict[int, None] = OrderedDict()
        self._running: dict[tuple[SessionId, int], ClientWrite] = {}

    def __len__(self) -> int:
        """Return the number of keys that are known to have large values."""
        return len(self._hashes)

    def is_bulk(self, write: ClientWrite) -> bool:
        """Return whether a write is expected to send a large value between nodes."""
        return len(write.operation.value) > self._bulk_bytes or (
            type(write.operation) is Conditional and hash(write.key) in self._hashes
        )

    def on_started(self, ops: ClientOps) -> None:
        """Note the conditional calls among operations that are passed to the core."""
        for write in ops.puts:
            if type(write.operation) is Conditional:
                self._running[ops.session, write.id] = write

    def on_answered(self, session: SessionId, results: Sequence[Result]) -> None:
        """Learn the sizes of values from the results of conditional calls."""
        for result in results if self._running else ():
            write = self._running.pop((session, result.id), None)
            if write is None or type(result) is not PutResult:
                continue
            self._hashes.pop(hash(write.key), None)
            if max(len(write.operation.value), len(result.number)) > self._bulk_bytes:
                self._hashes[hash(write.key)] = None
                if len(self._hashes) > LARGE_KEYS_MAX:
                    self._hashes.popitem(last=False)
