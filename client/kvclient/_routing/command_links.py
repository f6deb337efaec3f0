"""Decides when a command stream sends heartbeats, and when the attempts on it end.

Each write and each heartbeat *allows* the stream's attempts to write for a little longer (`until`
in kv.proto). A heartbeat is sent only once the node has responded to the previous one. A slow call
therefore goes on for as long as its node responds, and the attempts at a frozen node end soon.

Invariants:
- This module performs no I/O.
- A node is given up only while the failure detector suspects it, and never before `end`.
- `end` is at or after the end of every attempt that the stream has cancelled or lost.

See docs/internals/retries.md.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvclient._base.clock import HybridClock
from kvclient._routing.failure_detector import FailureDetector
from kvclient._routing.operation import ConnectionState, Link
from kvproto.formats.timestamps import LOGICAL_BITS

_PER_CALL_S = 0.001
"""The allowance grows by this for each outstanding call, behind which a heartbeat may queue."""
_PER_BYTE_S = 1e-6


class End(NamedTuple):
    """The end of an attempt, as a timestamp of the nodes and as a time of the event loop."""

    until: int = 0
    at: float = 0.0


class CommandLink(Link):
    """The state of one command stream. It begins with an unanswered greeting.

    Args:
        node: The link of the node's plain operations, whose timeouts also apply here.
        detector: The client's failure detector.
        clock: The client's clock.
        received_at: Returns when the node last sent any bytes after its response to the greeting.
        now: When the stream was opened.
    """

    def __init__(
        self,
        node: Link,
        detector: FailureDetector,
        clock: HybridClock,
        received_at: Callable[[], float],
        now: float,
    ) -> None:
        super().__init__(node.bounds)
        self.is_remote, self.state = node.is_remote, ConnectionState.CONNECTING
        self._detector, self._clock, self._received_at = detector, clock, received_at
        self.end = End()
        """The end of the attempts that are running."""
        self.busy_calls = 0
        """The number of outstanding calls that are not meant to block."""
        self.sent_at = self.last_activity_at = now
        """When the latest heartbeat or the greeting was sent."""
        self.is_answered = self._is_outage = False

    @property
    def has_outstanding(self) -> bool:
        """Whether a response is due. One that ends an outage says nothing about the node's load."""
        return not (self.is_answered or self._is_outage)

    @property
    def heartbeat_s(self) -> float:
        """The interval between heartbeats."""
        interval_ms = self.bounds.silence_ms / (2 if self.busy_calls else 1)
        # No allowance exceeds half of max_skew_ms, however long the client's `silence_ms` is.
        return min(interval_ms, self._clock.max_skew_ms / 8) / 1_000

    def latest_activity(self, now: float) -> float:
        """Return when the node last sent any bytes, even part of a large response."""
        return self._received_at()

    def may_have_frozen(self, now: float) -> bool:
        """Return whether the node has been quiet for a while, and a round trip would be cheap."""
        return not self.is_remote and now - self._received_at() > self.bounds.silence_ms / 2_000

    def on_activity(self, at: float) -> None:
        """Record a sign of life."""
        self._detector.on_activity(self, at)
        self.state, self.is_answered, self._is_outage = ConnectionState.READY, True, False

    def on_heartbeat(self, now: float) -> None:
        """Record that a heartbeat is sent, from which the failure timeout counts."""
        self.sent_at = self.last_activity_at = now
        self.is_answered = False

    def gives_up(self, now: float) -> bool:
        """Return whether the calls that can be repeated must now go to another node."""
        if not self.is_answered and self._received_at() > self.sent_at:
            self.on_activity(self._received_at())
        is_due = self.state is ConnectionState.SUSPECTED and now >= self.end.at
        self._is_outage |= is_due and self._received_at() > 0
        return is_due

    def wait_for(self, now: float, least_s: float = 0, size: int = 0) -> float:
        """Put off giving up the node for a request's allowance, and return that in seconds."""
        queued_s = _PER_CALL_S * self.busy_calls + _PER_BYTE_S * size
        seconds = max(least_s, 2 * self._detector.timeout_s(self, now) + queued_s)
        self.end = End(self.end.until, max(self.end.at, now + seconds))
        return seconds

    def extend(self, now: float, least_s: float = 0, size: int = 0) -> int:
        """Move the end of the running attempts on, and return the `until` that announces it."""
        # The nodes refuse an end that is too far ahead, and a retry must be able to follow it.
        clock, allowance_ms = self._clock, int(1_000 * self.wait_for(now, least_s, size))
        until = clock.latest(now) + (min(allowance_ms, clock.max_skew_ms // 2) << LOGICAL_BITS)
        if until > self.end.until or clock.is_too_far(self.end.until, now):
            self.end = End(until, self.end.at)
        return until
