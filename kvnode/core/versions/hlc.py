"""A hybrid logical clock (HLC), which follows physical time and never runs backwards.

A timestamp has 64 bits: milliseconds since 1970 in the upper 48, and a logical counter in the lower
16. Timestamps order only concurrent versions; dots track causality.

Each `tick` is greater than every timestamp issued or observed before, except timestamps more than
`max_skew_ms` ahead of physical time. Those come from a wrong clock. The node ignores them from
peers, and forgets its own once its physical clock is corrected.

See Kulkarni et al., "Logical Physical Clocks" (2014), figure 5 and section 4.
"""

from __future__ import annotations

from typing import NewType

from kvproto.formats.timestamps import LOGICAL_BITS as LOGICAL_BITS

Timestamp = NewType("Timestamp", int)
"""A hybrid logical timestamp: (milliseconds since 1970 << 16) | logical counter."""


def timestamp(wall_ms: int, logical: int = 0) -> Timestamp:
    """Return the timestamp of a physical instant (ms since 1970) and a logical count."""
    return Timestamp(wall_ms << LOGICAL_BITS | logical)


def wall_ms(stamp: Timestamp) -> int:
    """Return the physical part of a hybrid logical timestamp, in ms since 1970."""
    return stamp >> LOGICAL_BITS


class HybridClock:
    """One node's hybrid logical clock. Callers pass in physical time, in ms since 1970."""

    __slots__ = ("_max_skew_ms", "abandoned", "last")

    def __init__(self, *, max_skew_ms: int) -> None:
        self.last = Timestamp(0)
        """The greatest timestamp issued or observed."""
        self.abandoned = Timestamp(0)
        """The greatest value of `last` that was discarded because physical time stepped back."""
        self._max_skew_ms = max_skew_ms

    def tick(self, now_ms: int) -> Timestamp:
        """Advance the clock, and return a timestamp greater than all those issued or observed so
        far.

        More than 65,535 ticks within one millisecond carry into the physical part.
        """
        self.last = Timestamp(max(self._known(now_ms) + 1, now_ms << LOGICAL_BITS))
        return self.last

    def read(self, now_ms: int) -> Timestamp:
        """Return the current timestamp for a message to a peer, without advancing the clock."""
        # `_known` is inlined here for speed, because this runs for every frame.
        if self.last >> LOGICAL_BITS > now_ms + self._max_skew_ms:
            self._abandon()
        last = self.last
        physical = now_ms << LOGICAL_BITS
        return last if last > physical else physical  # type: ignore[return-value]

    def observe(self, stamp: Timestamp, now_ms: int) -> None:
        """Advance the clock to a received timestamp, unless the timestamp is more than the allowed
        clock skew ahead of `now_ms`.
        """
        # `_known` is inlined here for speed, because this runs for every write on every replica.
        latest_ms = now_ms + self._max_skew_ms
        known = self.last if self.last >> LOGICAL_BITS <= latest_ms else self._abandon()
        if stamp > known and stamp >> LOGICAL_BITS <= latest_ms:
            self.last = stamp

    def _known(self, now_ms: int) -> Timestamp:
        """Return the last timestamp, or 0 if the physical clock has since been set far back."""
        is_plausible = self.last >> LOGICAL_BITS <= now_ms + self._max_skew_ms
        return self.last if is_plausible else self._abandon()

    def _abandon(self) -> Timestamp:
        """Reset the last timestamp to 0, and return that."""
        self.abandoned, self.last = max(self.abandoned, self.last), Timestamp(0)
        return self.last

    def past_ms(self, now_ms: int) -> int:
        """Return the latest time that has passed on every clock within the allowed skew."""
        return now_ms - self._max_skew_ms

    def latest_ms(self, now_ms: int) -> int:
        """Return the first time, in ms since 1970, that is more than the allowed clock skew after
        `now_ms`.
        """
        return now_ms + self._max_skew_ms + 1

    def is_too_far(self, stamp: Timestamp, now_ms: int) -> bool:
        """Return whether a timestamp is more than the allowed clock skew ahead of `now_ms`.

        A client's write with such a timestamp is refused.
        """
        return stamp >> LOGICAL_BITS > now_ms + self._max_skew_ms
