"""A coarse timer wheel that wakes operations at their deadlines.

Adding a timer costs O(1). Times are rounded up to a slot of 4.096 ms, so a timer never fires early
and fires at most one slot late. Timers are not cancelled: the timer of a finished operation is
either skipped, or ignored by the caller.
"""

from __future__ import annotations

from collections.abc import Container

from kvnode.core.base.instants import Instant

_NOTCH_BITS = 12
_NEAR_US = 1 << 16
_COARSE_BITS = 14


def earliest(*instants: Instant | None) -> Instant | None:
    """Return the earliest of the given times, or None if all are None.

    This runs several times per turn. The loop is three times as fast as `min` over a generator.
    """
    first = None
    for at in instants:
        if at is not None and (first is None or at < first):
            first = at
    return first


def at_common_instant(at: int, *, now: Instant) -> Instant:
    """Round `at` up by as much as 16 ms if it is more than 66 ms away.

    Many timers then share one deadline, so an idle node wakes up less often.
    """
    return Instant(at | (1 << _COARSE_BITS) - 1 if at - now > _NEAR_US else at)


class TimerWheel:
    """Operation ids, grouped by the time slot in which they are due."""

    __slots__ = ("_next", "_notches")

    def __init__(self) -> None:
        self._notches: dict[int, list[int]] = {}
        self._next: int | None = None

    def add(self, at: Instant, op_id: int) -> None:
        """Wake `op_id` at time `at`, or up to one slot later."""
        notch = (at >> _NOTCH_BITS) + 1
        queue = self._notches.get(notch)
        if queue is not None:
            queue.append(op_id)
            return
        self._notches[notch] = [op_id]
        if self._next is None or notch < self._next:
            self._next = notch

    def next_due(self, live: Container[int]) -> Instant | None:
        """Return the earliest deadline of an operation whose id is in `live`.

        Earlier timers of finished operations are discarded, so they do not wake the node. The cost
        is amortised O(1) per timer, plus one scan of all slots for each slot that empties.
        """
        while self._next is not None:
            queue = self._notches[self._next]
            while queue and queue[-1] not in live:
                queue.pop()
            if queue:
                return Instant(self._next << _NOTCH_BITS)
            del self._notches[self._next]
            self._next = min(self._notches, default=None)
        return None

    def take_due(self, now: Instant) -> list[int]:
        """Remove the timers that are due, and return their operation ids, earliest first. This
        scans all time slots.
        """
        limit = now >> _NOTCH_BITS
        if self._next is None or self._next > limit:
            return []
        due = sorted(notch for notch in self._notches if notch <= limit)
        taken = [op_id for notch in due for op_id in self._notches.pop(notch)]
        self._next = min(self._notches, default=None)
        return taken
