"""Decides when a node whose disk has stopped responding must turn its clients and peers away.

Such a node still echoes heartbeats and serves some reads, so no failure detector suspects it, while
every request that needs the disk waits for its timeout. The node therefore judges itself. Once the
same sync or read has been pending for `silence_ms`, it closes its connections, and the cluster
treats it like a node that is down. It returns as soon as that sync or read completes.

A node steps aside only while a majority of its region remains without it. If all disks are slow at
once, as on shared storage, a slow service is better than none. Nodes that have stepped aside
together see each other as down, so they return, and wait twice as long before they try again.

Time during which the whole process was paused does not count as a stall of the disk.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits

SLOW_SYNC_US = 100_000
"""A sync that has been seen for this long counts as slow."""
_BRIEF_STALL_US = 500_000
"""A sync that has been seen for this long counts as a stall, although the node keeps serving."""
_DOUBLINGS = 6
"""How often the time after which a node steps aside can double."""
_QUIET_US = 60_000_000
"""The doubling is forgotten once the disk has had no stall for this long."""


def can_be_spared(topology: Topology, own: NodeNumber, is_up: Callable[[NodeNumber], bool]) -> bool:
    """Return whether a majority of a node's region is reachable without that node. For a region
    that is too small for that, the whole cluster counts.
    """
    everyone = [member.number for member in topology.members]
    region = [node for node in everyone if not topology.is_remote(own, node)]
    nodes = region if len(region) > 2 else everyone
    return 2 * sum(node != own and is_up(node) for node in nodes) > len(nodes)


class DiskStall:
    """Measures for how long one node's disk has made no progress.

    Args:
        limits: The node's limits.
        can_be_spared: Returns whether the other nodes can serve requests without this one.
    """

    def __init__(self, limits: Limits, can_be_spared: Callable[[], bool]) -> None:
        self._timeout_us = 1_000 * limits.silence_ms
        self._step_us = 500 * limits.heartbeat_ms
        """The most that one poll adds to a stall, which is twice the usual time between polls."""
        self._can_be_spared = can_be_spared
        self._polled_at = self._stalled_at = 0
        self._pending = {"sync": (0, 0), "read": (0, 0)}
        """For each kind of request, when the oldest began, and for how long it has been seen."""
        self._doublings = 0
        self.slow_syncs = 0
        self.stalls = 0
        """How often the disk has stalled, however briefly."""
        self.long_stalls = 0
        """How many of those stalls lasted for `silence_ms`."""
        self._is_stalling = False
        self.stalled = ""
        """`sync` or `read` while such a request is overdue, and otherwise empty."""
        self.steps_aside = False
        """Whether the node must turn clients and peers away."""

    def poll(self, now: Instant, *, sync_since: int, read_since: int) -> None:
        """Update the verdict from the start times of the oldest pending sync and read, or 0."""
        step_us, self._polled_at = min(now - self._polled_at, self._step_us), now
        was_stalled, self.stalled, longest_us = self.stalled, "", 0
        for kind, since in (("read", read_since), ("sync", sync_since)):
            before, seen_us = self._pending[kind]
            seen_us = seen_us + step_us if since and since == before else 0
            self._pending[kind] = since, seen_us
            self.slow_syncs += kind == "sync" and seen_us - step_us < SLOW_SYNC_US <= seen_us
            if seen_us >= self._timeout_us:
                self.stalled, longest_us = kind, max(longest_us, seen_us)
        is_stalling = bool(self.stalled) or self._pending["sync"][1] >= _BRIEF_STALL_US
        self.stalls += is_stalling and not self._is_stalling
        self.long_stalls += bool(self.stalled) and not was_stalled
        self._is_stalling = is_stalling
        if not self.stalled:
            self.steps_aside = False
            if now - self._stalled_at >= _QUIET_US:
                self._doublings = 0
            return
        self._stalled_at = now
        is_due = longest_us >= self._timeout_us << self._doublings
        if self._can_be_spared():
            self.steps_aside = is_due
        elif self.steps_aside:
            self.steps_aside = False
            self._doublings = min(self._doublings + 1, _DOUBLINGS)
            self._pending = {
                kind: (since, min(seen_us, self._timeout_us))
                for kind, (since, seen_us) in self._pending.items()
            }
