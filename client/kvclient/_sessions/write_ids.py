"""What a client calls its writes, so that nodes know one write by all its attempts.

Laws: no two writes have one id, whatever becomes of this process or its machine; ids of one session
rise with its stamps. Tests: tests/unit/client/routing/test_engine.py, tests/sim/test_duplicates.py.
Source: docs/client.md. Left out: what nodes do with them (kvnode.core.versions.duplicates).
"""

from __future__ import annotations

from collections.abc import Callable

WRITE_ID_BYTES = 16
CLIENT_BYTES = 8
"""Of a write id: they name the client."""


class WriteIds:
    """Names for the writes of one session: eight bytes of its own, then the write's stamp.

    So nodes know the order of its puts, wherever these meet. Another session has other eight bytes;
    they are what nodes call a client. Stamps, and no count: a machine that is put back to a
    snapshot, or a copy of a running process, would count again from where it was, and nodes would
    take its writes for late attempts of those that they know.
    """

    __slots__ = ("_client", "_last", "_left", "_random_bytes")

    def __init__(self, random_bytes: Callable[[int], bytes]) -> None:
        self._random_bytes = random_bytes
        self._client = random_bytes(CLIENT_BYTES)
        self._last = 0
        self._left = (b"", 0)
        """The name before this one, and the last stamp under it."""

    def disown(self, write_id: bytes, stamp: int) -> bool:
        """Say whether a write by the name in `write_id` that has this stamp was never drawn here:
        then this memory is older, or a copy. It goes on under another name."""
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
        """Return the id of a write with this stamp, which no other one has. It is greater than
        those before, or, where the clock was set back, another client's."""
        if stamp <= self._last:
            self._rename()
        self._last = stamp
        return self._client + stamp.to_bytes(WRITE_ID_BYTES - CLIENT_BYTES, "big")

    def draw_all(self, first: int, count: int) -> list[bytes]:
        """Return the ids of so many writes, whose stamps follow each other."""
        names, client = [self.draw(first)], self._client
        stamps = range(first + 1, first + count)
        names += [client + each.to_bytes(WRITE_ID_BYTES - CLIENT_BYTES, "big") for each in stamps]
        self._last = first + count - 1
        return names
