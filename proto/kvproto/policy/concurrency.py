"""A limit on the operations in flight that follows their latency. Clients and nodes both use it.

No fixed limit suits every machine. A thousand operations keep a fast node efficient, and make a
slow one miss all of their deadlines. So the limit starts low, and is set after each round trip to
the number of operations that would have completed within a target latency.

If even the initial limit misses the target, as with a slow disk or a distant node, the latency does
not come from load. The target is then twice that latency.

See Brakmo and Peterson, "TCP Vegas" (1995).
"""

from __future__ import annotations

INITIAL_LIMIT = 32
"""Latency alone never lowers the limit below this."""
FEW = 4
"""An overloaded node still queues this many operations of each client, which never sends fewer."""
CONCURRENT_PAGES = 32
"""The most scan pages of one stream that a node works on. A client holds further ones back."""
_GROWTH = 4.0
"""The largest factor by which one round trip raises the limit."""
_VALID_S = 5.0
"""A limit that no load has tested for this long returns to the initial one."""


class ConcurrencyLimit:
    """The limit for one queue. Times are in seconds.

    While fewer than `light` operations are in flight and none is `sampled`, it need not be called.
    """

    def __init__(self, most: int, target_s: float) -> None:
        self._most, self._target_s = most, target_s
        self._least = self.size = min(INITIAL_LIMIT, most)
        self.light = min(FEW, most)
        self.latency_s = 0.0
        """The shorter of the last two round trips, because a single slow one may be a pause."""
        self.sampled = 0
        """The operations in flight when the current round trip began, or 0 if there is none."""
        self._started_since = 0
        self._began = self._ended = self._took_s = self._unloaded_s = self._rate = 0.0

    def on_started(self, count: int, in_flight: int, now: float) -> None:
        """Count operations that have started. `in_flight` includes them."""
        if self.sampled:
            self._started_since += count
        elif in_flight >= self.light:
            self.sampled, self._started_since, self._began = in_flight, 0, now

    def on_refused(self, now: float) -> None:
        """Lower the limit, because the receiver is overloaded. Its quick refusal is no sample."""
        self.size, self.sampled, self._ended = max(self.light, self.size - 1), 0, now

    def forget(self, now: float) -> None:
        """Discard the measured latency and rate, and the round trip that is being measured."""
        self.sampled, self._ended = 0, now
        self.latency_s = self._took_s = self._rate = 0.0

    def update(self, in_flight: int, now: float) -> int:
        """End the round trip if as many operations have completed as it had. Return the limit."""
        if not self.sampled:
            if now - self._ended > _VALID_S:
                self.size = self._least
                self.forget(now)
        elif in_flight <= self._started_since:
            self._resize(self.sampled, now - self._began)
            self.sampled, self._ended = 0, now
        return self.size

    def rate(self, now: float) -> float:
        """Return the operations that complete in a second, or 0 if that is unknown.

        A round trip that is overdue counts as if it ended now.
        """
        if self.sampled and now - self._began > max(self._took_s, self._target_s):
            return self.sampled / (now - self._began)
        return self._rate

    def _resize(self, load: int, took_s: float) -> None:
        self.latency_s, self._took_s = min(self._took_s, took_s), took_s
        self._rate = load / took_s if took_s else 0.0
        self._unloaded_s = took_s if load <= self._least else min(self._unloaded_s, took_s)
        target_s = max(self._target_s, 2 * self._unloaded_s)
        fitting = int(load * target_s / max(took_s, target_s / _GROWTH))
        size = min(self.size, fitting) if took_s > target_s else max(self.size, fitting)
        self.size = max(min(self._least, self.size), min(size, self._most))
