"""Estimates the most requested keys on this node by sampling every eighth operation.

A hot key shows up reliably, while a rarely used key may not. The cost is constant per frame and per
sample. Memory is bounded, and counts are discarded after two time windows.
kvnode.runtime.admin.web_ui.activity decides when a window ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientGet, ClientWrite

STRIDE = 8
_KEYS_MAX = 4_096


class HotKeys:
    """Sampled request counts per key, for the current and the previous time window."""

    def __init__(self) -> None:
        self._now: dict[StorageKey, int] = {}
        self._before: dict[StorageKey, int] = {}
        self._skip = 0

    def note(self, operations: Sequence[ClientGet] | Sequence[ClientWrite]) -> None:
        """Count every eighth of these operations."""
        place, count = self._skip, len(operations)
        while place < count:
            key = operations[place].key
            self._now[key] = self._now.get(key, 0) + 1
            place += STRIDE
        self._skip = place - count
        if len(self._now) > _KEYS_MAX:  # keys sampled only once are not hot
            self._now = {key: times for key, times in self._now.items() if times > 1}

    def begin_span(self) -> None:
        """Start a new time window, and discard the counts of the oldest one."""
        self._before, self._now = self._now, {}

    def busiest(self, count: int) -> list[tuple[StorageKey, int]]:
        """Return the `count` hottest keys with their estimated requests in the last two windows."""
        both = Counter(dict(self._before)) + Counter(dict(self._now))
        return [(key, STRIDE * times) for key, times in both.most_common(count) if times > 1]
