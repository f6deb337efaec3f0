"""The failure detector's intervals for one peer, which are longer for a peer in another region."""

from __future__ import annotations

from kvnode.core.settings import Limits


class Timeouts:
    """The intervals that follow from a link's settings, in microseconds."""

    __slots__ = ("calm_us", "failover_us", "grace_us", "probe_us", "silence_us")

    def __init__(self, limits: Limits) -> None:
        beat_us = 1_000 * limits.heartbeat_ms
        self.silence_us = 1_000 * limits.silence_ms
        self.failover_us = 1_000 * limits.failover_ms
        self.grace_us = min(self.failover_us, self.silence_us)
        """A peer that has responded within this time is never suspected."""
        self.probe_us = min(self.failover_us // 4, beat_us)
        self.calm_us = min(beat_us + self.probe_us, self.grace_us)
        """If a peer is up, has no outstanding requests and has responded within this time, a poll
        only sends it the regular heartbeat and skips all other checks.
        """
