"""Tracks the keys whose latest write is not durable yet, so that no reply reveals them.

A key is listed from the turn that writes it until the write-ahead log has been synced past its last
write. Each write costs O(1).
"""

from __future__ import annotations

from collections import deque


class UnsyncedKeys(dict[bytes, int]):
    """The keys whose latest write is not durable yet, each with the number of its turn.

    This is a dict so that `key in unsynced`, which every reply checks, costs no Python call.
    """

    __slots__ = ("_order",)

    def __init__(self) -> None:
        self._order: deque[tuple[int, bytes]] = deque()

    def add(self, key: bytes, turn: int) -> None:
        """Record that a turn has written a key. Turns must be reported in order."""
        self[key] = turn
        self._order.append((turn, key))

    def on_synced(self, turn: int) -> None:
        """Forget the writes up to and including this turn, which are now durable."""
        order = self._order
        while order and order[0][0] <= turn:
            written, key = order.popleft()
            if self.get(key) == written:
                del self[key]
