"""Detects nodes that have outstanding requests but send nothing at all.

A node with outstanding requests sends a frame at least every 100 ms, if only a heartbeat. A node
that has sent nothing for twice that long is suspected. The timeout grows while nodes are slow in
general: otherwise busy nodes would be suspected, receive each other's work, and become busier. On a
command stream, the outstanding request is the client's heartbeat (`_routing.command_links`).

While a large message is in transit, any transferred bytes count as a sign of life (see
`_transport.progress`). Progress on the bulk stream excuses missing responses to small operations
only for a limited time, because the kernel of a stopped node keeps sending and receiving buffered
data, for seconds on a slow link.

Invariants:
- This module performs no I/O.
- A node without outstanding requests is never suspected.
- When this process itself was stalled, each node's timeout restarts, but only once until the node
  next responds. Otherwise a process that stalls repeatedly would never detect a failure.
- Except under overload, the timeout is at most `MAX_TIMEOUT_FACTOR` times the configured one.

See Hayashibara et al., "The phi accrual failure detector" (2004), for measuring the timeout instead
of configuring it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TypeVar

from kvclient._routing.operation import MAX_TIMEOUT_FACTOR, ConnectionState, Link, NodeConnection
from kvclient.bounds import Bounds

GAP_FACTOR = 2.0
"""A node is suspected once it has been silent for this multiple of the longest recent gap between
messages.
"""
GAP_HALF_LIFE_S = 2.0
"""The half-life, in seconds, with which an observed gap between a node's messages decays, so that a
brief pause is soon forgotten.
"""
OVERLOAD_FACTOR = 15.0
"""The factor that applies instead while all nodes are silent or the cluster is overloaded. Sending
every operation twice would then only slow the nodes down further.
"""
_OVERLOAD_MEMORY_S = 5.0
_POLL_LATENCIES = 4.0
_POLL_SHARE = 1 / 3
"""The next poll comes when an operation has taken this multiple of the fastest node's latency, or
after this share of the time until a node could be suspected.
"""

LinkT = TypeVar("LinkT", bound=Link)


class FailureDetector:
    """Tracks the responsiveness of all nodes for one client."""

    def __init__(self, bounds: Bounds) -> None:
        self._silence_s = bounds.silence_ms / 1000
        self._tick_s = bounds.tick_ms / 1000
        self._shortest_s = self._silence_s / GAP_FACTOR
        self._gap_s = 0.0
        self._gap_at = 0.0
        self._restarted: set[Link] = set()
        """The nodes whose failure timeout was restarted because this process stalled. A node is
        removed from the set when it next sends something.
        """

    def on_activity(self, connection: Link, at: float) -> None:
        """Record that a node sent a frame, or gave another sign of life."""
        if self._restarted:
            self._restarted.discard(connection)
        # A gap of at most `_shortest_s` would not stretch the timeout, so it is not recorded. Nor
        # is a remote node's gap, which measures the link and not the load.
        is_long = at - connection.last_activity_at > self._shortest_s
        if is_long and connection.has_outstanding and not connection.is_remote:
            factor = OVERLOAD_FACTOR if connection.waiting else MAX_TIMEOUT_FACTOR
            gap_s = min(at - connection.last_activity_at, self._shortest_s * factor)
            if gap_s > self._recent_gap_s(at):
                self._gap_s, self._gap_at = gap_s, at
        connection.last_activity_at = at

    def timeout_s(self, connection: Link, now: float) -> float:
        """Return after how much silence a node is suspected, unless all nodes are struggling."""
        return connection.bounds.silence_ms / 1000 * self._gap_factor(now)

    def poll_interval_s(self, connections: Sequence[NodeConnection], waited_s: float) -> float:
        """Return the time until the next check for slow and unresponsive nodes.

        On a busy machine, a check every `tick_ms` would cost as much as the calls themselves, and
        would find nothing, because a response is late only after several times the usual latency.
        Checks are frequent again once the oldest operation, which has `waited_s`, is that late.
        """
        latency_ms = min([each.answer_ms for each in connections if each.answer_ms], default=0.0)
        until_late_s = _POLL_LATENCIES * latency_ms / 1000 - waited_s
        return max(self._tick_s, min(until_late_s, _POLL_SHARE * (self._silence_s - waited_s)))

    def timed_out(self, connections: Sequence[LinkT], now: float, late_s: float) -> list[LinkT]:
        """Return the nodes that have timed out since the last poll. `late_s` is how many seconds
        late this poll is running.
        """
        quiet = []
        for connection in connections:
            if connection.has_outstanding and connection.state < ConnectionState.SUSPECTED:
                if (at := connection.latest_activity(now)) > connection.last_activity_at:
                    self.on_activity(connection, at)
                if now - connection.last_activity_at >= self._silence_s:
                    quiet.append(connection)
        if late_s > self._silence_s / 2:
            self._restart_timeouts(connections, now)
        if not quiet:
            return quiet
        factor = self._timeout_factor(connections, now)
        return [connection for connection in quiet if connection.is_silent(now, factor)]

    def _restart_timeouts(self, connections: Sequence[Link], now: float) -> None:
        """Restart the timeouts after this process was stalled, since responses may be waiting
        unread.
        """
        for connection in connections:
            if connection.has_outstanding and connection not in self._restarted:
                self._restarted.add(connection)
                connection.last_activity_at = now

    def _timeout_factor(self, connections: Sequence[Link], now: float) -> float:
        """Return the factor by which to stretch the timeout, given how slow the nodes currently
        are.
        """
        quiet = [
            connection.is_silent(now, 0.5)
            for connection in connections
            if connection.has_outstanding
        ]
        are_all_quiet = len(quiet) > 1 and all(quiet) and not any(map(_is_free, connections))
        if are_all_quiet or is_overloaded(connections, now):
            return OVERLOAD_FACTOR
        return self._gap_factor(now)

    def _gap_factor(self, now: float) -> float:
        return max(1.0, GAP_FACTOR * self._recent_gap_s(now) / self._silence_s)

    def _recent_gap_s(self, now: float) -> float:
        """Return the longest recent gap between frames, decayed by its age."""
        return self._gap_s * math.exp2((self._gap_at - now) / GAP_HALF_LIFE_S)


def is_overloaded(connections: Sequence[Link], now: float) -> bool:
    """Return whether several nodes have recently queued or refused this client's operations for
    lack of capacity. A single such node is more likely to be sick.
    """
    return sum(now - each.overloaded_at < _OVERLOAD_MEMORY_S for each in connections) > 1


def _is_free(connection: Link) -> bool:
    """Return whether a node is ready and has no outstanding requests."""
    return connection.state is ConnectionState.READY and not connection.has_outstanding
