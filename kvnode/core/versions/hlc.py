"""Hybrid logical clocks: one number that follows physical time and never runs backwards.

A timestamp is 64 bits: milliseconds since 1970 in the upper 48, a logical count in the lower 16,
so timestamps compare as integers. It orders *concurrent* versions and nothing else: causality
is in the dots (kvnode.core.versions.record).

Laws: each `tick` is greater than everything ticked or observed before, but for what is further
than `max_skew_ms` ahead of physical time. That is of a clock that is wrong: another's drags nobody
along, and what the node's own said is forgotten once physical time was set right.
Tests: tests/unit/core/versions/test_hlc.py, tests/property/test_hlc_laws.py.
Source: Kulkarni et al., "Logical Physical Clocks" (2014), figure 5, with the bound of section 4.
"""

from __future__ import annotations

from typing import NewType

Timestamp = NewType("Timestamp", int)
"""ms since 1970 << 16 | logical count."""

LOGICAL_BITS = 16


def timestamp(wall_ms: int, logical: int = 0) -> Timestamp:
    """Return the timestamp of a physical instant (ms since 1970) and a logical count."""
    return Timestamp(wall_ms << LOGICAL_BITS | logical)


def wall_ms(stamp: Timestamp) -> int:
    """Return the physical part, in ms since 1970."""
    return stamp >> LOGICAL_BITS


class HybridClock:
    """The hybrid clock of one node. Physical time is an argument, in ms since 1970."""

    __slots__ = ("_last", "_max_skew_ms")

    def __init__(self, *, max_skew_ms: int) -> None:
        self._last = Timestamp(0)
        self._max_skew_ms = max_skew_ms

    @property
    def last(self) -> Timestamp:
        """The greatest timestamp ticked or observed."""
        return self._last

    def tick(self, now_ms: int) -> Timestamp:
        """Return a timestamp greater than all before it.

        More than 65,535 ticks within one millisecond carry into the physical part.
        """
        self._last = Timestamp(max(self._known(now_ms) + 1, now_ms << LOGICAL_BITS))
        return self._last

    def read(self, now_ms: int) -> Timestamp:
        """Return the current time without claiming it: what frames carry."""
        self._last = self._known(now_ms)
        return Timestamp(max(self._last, now_ms << LOGICAL_BITS))

    def observe(self, stamp: Timestamp, now_ms: int) -> None:
        """Take note of another's timestamp, unless it is too far ahead."""
        # `_known` and `is_too_far`, written out: each write comes here at each of its owners.
        latest_ms = now_ms + self._max_skew_ms
        known = self._last if self._last >> LOGICAL_BITS <= latest_ms else 0
        if stamp > known and stamp >> LOGICAL_BITS <= latest_ms:
            self._last = stamp

    def _known(self, now_ms: int) -> Timestamp:
        """Return the last timestamp, unless physical time was set back far below it since."""
        return Timestamp(0) if self.is_too_far(self._last, now_ms) else self._last

    def past_ms(self, now_ms: int) -> int:
        """Return the latest physical time that is over by every clock that is allowed."""
        return now_ms - self._max_skew_ms

    def latest_ms(self, now_ms: int) -> int:
        """Return the first physical time that no timestamp may have yet."""
        return now_ms + self._max_skew_ms + 1

    def is_too_far(self, stamp: Timestamp, now_ms: int) -> bool:
        """Say whether a timestamp is of a wrong clock: a client's write with it is refused."""
        return stamp >> LOGICAL_BITS > now_ms + self._max_skew_ms
