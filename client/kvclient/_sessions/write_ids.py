"""Generates write ids, by which nodes recognize the retries of a write as duplicates.

Invariants:
- No two writes have the same id, even if this process or its machine is copied or rolled back.
- The ids of one session increase with its timestamps.

The nodes' side is in kvnode.core.versions.duplicates.
"""

from __future__ import annotations

from collections.abc import Callable

WRITE_ID_BYTES = 16
CLIENT_BYTES = 8
"""The length of the client id at the start of a write id."""


class WriteIds:
    """Generates the write ids of one session: a random 8-byte client id, then the write's
    timestamp.

    The ids let any node order the session's puts. Each session has its own client id. The second
    part is a timestamp and not a counter, because a machine restored from a snapshot, or a copy of
    a running process, would repeat counter values. Nodes would then discard its writes as late
    duplicates.
    """

    __slots__ = ("_client", "_last", "_left", "_random_bytes")

    def __init__(self, random_bytes: Callable[[int], bytes]) -> None:
        self._random_bytes = random_bytes
        self._client = random_bytes(CLIENT_BYTES)
        self._last = 0
        self._left = (b"", 0)
        """The client id that was in use before the current one, and the last timestamp used with
        it.
        """

    def disown(self, write_id: bytes, stamp: int) -> bool:
        """Check a write timestamp that a node reports for the client id in `write_id`. Return True
        if this generator never issued it.

        That means that this process was rolled back or cloned, so the generator switches to a new
        client id.
        """
        if write_id.startswith(self._client):
            if stamp <= self._last:
                return False
            self._rename()
        client, last = self._left
        return not (write_id.startswith(client) and stamp <= last)

    def _rename(self) -> None:
        self._left = (self._client, self._last)
        self._client = self._random_bytes(CLIENT_BYTES)

    def draw(self, stamp: int) -> bytes:
        """Return a unique id for the write with this timestamp.

        Ids increase with the timestamp. If the clock was set back, the generator switches to a new
        client id to keep them unique.
        """
        if stamp <= self._last:
            self._rename()
        self._last = stamp
        return self._client + stamp.to_bytes(WRITE_ID_BYTES - CLIENT_BYTES, "big")

    def draw_all(self, first: int, count: int) -> list[bytes]:
        """Return the ids for `count` writes with consecutive timestamps, starting at `first`."""
        names, client = [self.draw(first)], self._client
        stamps = range(first + 1, first + count)
        names += [client + each.to_bytes(WRITE_ID_BYTES - CLIENT_BYTES, "big") for each in stamps]
        self._last = first + count - 1
        return names
