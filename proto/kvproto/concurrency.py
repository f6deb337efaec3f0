"""A limit on the operations in flight that follows their latency. Clients and nodes both use it.

No fixed limit suits every machine. A thousand operations keep a fast node efficient, and make a
slow one miss all of their deadlines. So the limit starts low, and is set after each round trip to
the number of operations that would have completed within a target latency.

If even the lowest limit misses the target, as with a slow disk or a distant node, the latency does
not come from load. The target is then twice that latency.

See Brakmo and Peterson, "TCP Vegas" (1995).
"""

from __future__ import annotations

LOWEST_LIMIT = 32
_GROWTH = 4.0
"""The largest factor by which one round trip raises the limit."""
_VALID_S = 5.0
"""A limit that no load has tested for this long returns to the lowest."""


class ConcurrencyLimit:
    """The limit for one queue. Times are in seconds.

    While at most `light` operations are in flight, its owner need not call it at all.
    """

    def __init__(self, most: int, target_s: float) -> None:
        self._most, self._target_s = most, target_s
        self._least = self.size = min(LOWEST_LIMIT, most)
        self.light = self._least // 2
        self.latency_s = 0.0
        """The duration of the latest round trip."""
        self.sampled = 0
        """The operations in flight when the current round trip began, or 0 if there is none."""
        self._started_since = 0
        self._began = self._ended = self._unloaded_s = 0.0

    def on_started(self, count: int, in_flight: int, now: float) -> None:
        """Count operations that have started. `in_flight` includes them."""
        if self.sampled:
            self._started_since += count
        elif in_flight > self.light:
            self.sampled, self._started_since, self._began = in_flight, 0, now

    def update(self, in_flight: int, now: float) -> int:
        """End the round trip if as many operations have completed as it had. Return the limit."""
        if not self.sampled:
            if now - self._ended > _VALID_S:
                self.size = self._least
        elif in_flight <= self._started_since:
            self._resize(self.sampled, now - self._began)
            self.sampled, self._ended = 0, now
        return self.size

    def _resize(self, load: int, took_s: float) -> None:
        self.latency_s = took_s
        self._unloaded_s = took_s if load <= self._least else min(self._unloaded_s, took_s)
        target_s = max(self._target_s, 2 * self._unloaded_s)
        fitting = int(load * target_s / max(took_s, target_s / _GROWTH))
        size = min(self.size, fitting) if took_s > target_s else max(self.size, fitting)
        self.size = max(self._least, min(size, self._most))
