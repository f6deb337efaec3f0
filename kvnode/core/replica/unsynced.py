"""Tracks the keys whose latest write is not durable yet, so that no reply reveals them.

A key is listed from the turn that writes it until the write-ahead log has been synced past its last
write. Each write costs O(1).
"""

from __future__ import annotations

from collections import deque


class UnsyncedKeys:
    """The keys whose latest write is not durable yet, each with the number of the turn that wrote
    it.
    """

    __slots__ = ("_order", "_turns")

    def __init__(self) -> None:
        self._turns: dict[bytes, int] = {}
        self._order: deque[tuple[int, bytes]] = deque()

    def add(self, key: bytes, turn: int) -> None:
        """Record that a turn has written a key. Turns must be reported in order."""
        self._turns[key] = turn
        self._order.append((turn, key))

    def on_synced(self, turn: int) -> None:
        """Forget the writes up to and including this turn, which are now durable."""
        order, turns = self._order, self._turns
        while order and order[0][0] <= turn:
            written, key = order.popleft()
            if turns.get(key) == written:
                del turns[key]

    def __contains__(self, key: bytes) -> bool:
        return key in self._turns

    def __len__(self) -> int:
        return len(self._turns)
