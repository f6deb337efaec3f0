"""Changes the clocks and the disk speed of a test cluster's nodes."""

from __future__ import annotations

from kvclient.testing._cluster.nodes import ClusterNodes
from kvclient.testing.awaitables import awaitable
from kvclient.testing.files import (
    STALLED_MS,
)
from kvclient.testing.node_faults import NodeFaults


class ClusterClocks(ClusterNodes):
    """The methods of `Cluster` that move clocks and delay syncs."""

    _faults: NodeFaults

    def advance(self, seconds: float) -> None:
        """Move the cluster's time forward, and wait until the running nodes use the new time.

        TTLs and leases run out as if the application had been suspended for that long. Timeouts and
        this machine's clock are not affected.

        Args:
            seconds: The time to skip.

        Raises:
            ValueError: The time is negative, or the total exceeds 20 years.
            KitError: No node responds, or the nodes do not agree on the new time.
        """
        self._faults.advance(seconds, self._heartbeat_s())

    def time(self) -> float:
        """Return the cluster's time in seconds since 1970, including what `advance` has added."""
        return self._faults.now_ms() / 1_000

    def skew(self, name: str, offset_ms: float) -> None:
        """Offset a node's wall clock. The node applies this within 0.1 s.

        Args:
            name: The node's id.
            offset_ms: How far the clock is ahead, or behind if negative. 0 removes the offset.
        """
        self._faults.skew(self.node(name), offset_ms)

    def slow_disk(self, name: str, delay_ms: float) -> None:
        """Delay every sync of a node's write-ahead log. The node applies this within 0.1 s.

        Args:
            name: The node's id.
            delay_ms: The delay per sync. 0 removes it.
        """
        self._faults.slow_disk(self.node(name), delay_ms)

    def stall_disk(self, name: str) -> None:
        """Keep every sync of a node's write-ahead log from ending, until `slow_disk(name, 0)`.

        Args:
            name: The node's id.
        """
        self.slow_disk(name, STALLED_MS)

    async_advance = awaitable(advance)
