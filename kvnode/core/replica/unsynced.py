"""Tracks the keys whose latest write is not durable yet, so that replies about those keys can be
delayed until the write-ahead log is synced.

A key is listed from the main loop iteration (turn) that writes it until its last write is synced.
Each write costs O(1).
"""

from __future__ import annotations

from collections import deque


class UnsyncedKeys(dict[bytes, int]):
    """Maps each key whose latest write is not durable yet to the number of the main loop iteration
    (turn) that wrote it.

    This is a dict so that `key in unsynced`, which every reply checks, costs no Python call.
    """

    __slots__ = ("_order",)

    def __init__(self) -> None:
        self._order: deque[tuple[int, bytes]] = deque()

    def add(self, key: bytes, turn: int) -> None:
        """Record that main loop iteration `turn` has written a key. `turn` must never decrease."""
        self[key] = turn
        self._order.append((turn, key))

    def on_synced(self, turn: int) -> None:
        """Forget the writes of main loop iterations up to and including `turn`, which are now
        durable.
        """
        order = self._order
        while order and order[0][0] <= turn:
            written, key = order.popleft()
            if self.get(key) == written:
                del self[key]
