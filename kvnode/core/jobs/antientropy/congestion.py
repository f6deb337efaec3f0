"""Adapts the number of concurrent key repairs to the link between two regions.

Small values need a wide window to hide the round trip. The same window of large values would
overflow the send queue, or time out on a slow link, on every attempt. As in TCP's slow start, the
window therefore begins at one key and doubles with each round of prompt repairs. It halves with
each round of late ones, and is also limited by the recent size of the records.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.settings import Limits

_LATE_US = 500_000
"""A repair is late if it takes this much longer than the three round trips that it may need."""
_IDLE_US = 5_000_000
"""After this time without repairs, the window starts again, because the values may differ."""


class CongestionWindow:
    """The number of keys that may be repaired at once with peers in other regions."""

    __slots__ = ("_ended_at", "_keys", "_limits", "_record_bytes", "_round_trips_us")

    def __init__(self, limits: Limits, round_trips_us: Mapping[NodeNumber, int]) -> None:
        self._limits = limits
        self._round_trips_us = round_trips_us
        self._keys = 1.0
        self._record_bytes = 1.0
        self._ended_at = Instant(0)

    def size(self, now: Instant) -> int:
        """Return the current limit, which is at least 1."""
        return 1 if now - self._ended_at > _IDLE_US else int(self._keys)

    def on_record(self, size: int) -> None:
        """Include a repaired record in the moving average of the sizes."""
        self._record_bytes += (size - self._record_bytes) / self._keys

    def on_end(self, peer: NodeNumber, took_us: int, now: Instant) -> None:
        """Adjust the window after a repair has succeeded or failed."""
        is_late = took_us > _LATE_US + 3 * self._round_trips_us.get(peer, 0)
        keys = 1.0 if now - self._ended_at > _IDLE_US else self._keys
        fitting = self._limits.outbox_bytes / 8 / self._record_bytes
        keys = min(keys - 0.5 if is_late else keys + 1, fitting, self._limits.exchange_window)
        self._keys, self._ended_at = max(1.0, keys), now
