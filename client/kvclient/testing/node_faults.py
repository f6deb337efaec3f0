"""Sets the clocks and disk delays of a test cluster's nodes, through their fault files.

A node's clock offset is the sum of its own skew and the time by which the cluster has advanced.
The cluster's time never goes back, because timestamps and fencing tokens must keep growing.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Mapping

from kvclient.testing import node_calls, open_clients
from kvclient.testing.files import CLOCK_OFFSET, SYNC_DELAY, KitError, NodeFiles
from kvclient.testing.process import NodeProcess, responsive, until

_ADVANCE_S_MAX = 20 * 365 * 86_400
"""Nodes ignore an offset of more than about thirty years."""
_APPLY_S = 0.1
"""The time within which a node reads its fault files."""
_AGREE_S = 30.0
_TOLERANCE_MS = 2
_AHEAD_MS = 1_000
"""Nodes do not correct a smaller difference between their clocks."""


class NodeFaults:
    """The clock offsets and disk delays of one cluster."""

    def __init__(self, nodes: Mapping[str, NodeProcess]) -> None:
        self._nodes = nodes
        self._advanced_ms = 0
        self._skews_ms: dict[NodeFiles, float] = {}
        self._slow_disks: set[NodeFiles] = set()

    def now_ms(self) -> int:
        """Return the time of the nodes whose clocks are not skewed, in ms since 1970."""
        # A test may have replaced this process's clock, but not the one that dates files.
        with tempfile.TemporaryFile() as file:
            return os.fstat(file.fileno()).st_mtime_ns // 1_000_000 + self._advanced_ms

    def skew(self, node: NodeFiles, offset_ms: float) -> None:
        """Set how far a node's clock is ahead of the cluster's time."""
        self._skews_ms[node] = offset_ms
        node.suffer(CLOCK_OFFSET, self._advanced_ms + offset_ms)

    def slow_disk(self, node: NodeFiles, delay_ms: float) -> None:
        """Set the delay of a node's syncs."""
        self._slow_disks.add(node)
        node.suffer(SYNC_DELAY, delay_ms)

    def clear(self, heartbeat_s: float) -> None:
        """Remove all skews and delays, and wait until the nodes have noticed."""
        if self._slow_disks:
            while self._slow_disks:
                self._slow_disks.pop().suffer(SYNC_DELAY, 0)
            time.sleep(_APPLY_S)
        if self._skews_ms:
            self._skews_ms.clear()
            self._set_clocks(heartbeat_s)

    def advance(self, seconds: float, heartbeat_s: float) -> None:
        """Move all clocks forward, and wait until the nodes and clients use the new time."""
        if not 0 <= seconds <= _ADVANCE_S_MAX - self._advanced_ms / 1_000:
            raise ValueError(
                f"cannot advance by {seconds} s: time moves only forward, by up to 20 years in all"
            )
        self._shift(seconds, heartbeat_s)

    def rewind(self, heartbeat_s: float) -> None:
        """Undo every `advance`. The caller must then delete the data, which is from the future."""
        if self._advanced_ms:
            self._shift(-self._advanced_ms / 1_000, heartbeat_s)

    def _shift(self, seconds: float, heartbeat_s: float) -> None:
        cluster_id = node_calls.newest_topology(responsive(self._nodes)).cluster_id
        self._advanced_ms += round(1_000 * seconds)
        self._set_clocks(heartbeat_s)
        open_clients.on_advanced(cluster_id, seconds, self.now_ms)

    def _set_clocks(self, heartbeat_s: float) -> None:
        for node in self._nodes.values():
            node.files.suffer(CLOCK_OFFSET, self._advanced_ms + self._skews_ms.get(node.files, 0))
        # A node distrusts a jump of its clock until heartbeats show that its peers have jumped too.
        time.sleep(_APPLY_S + heartbeat_s)
        until(self._have_agreed, _AGREE_S, "the nodes do not agree on the time")

    def _have_agreed(self) -> bool:
        nodes = [each for each in responsive(self._nodes) if not self._skews_ms.get(each.files)]
        # Nodes follow the median clock, which can be a skewed one.
        least_ms = self.now_ms() + min([0, *self._skews_ms.values()]) - _TOLERANCE_MS
        try:
            times = [node_calls.run_commands(node, [["TIME"]]) for node in nodes]
        except KitError:
            return False
        most_ms = self.now_ms() + max([0, *self._skews_ms.values()]) + _AHEAD_MS
        times_ms = (int(s) * 1_000 + int(us) // 1_000 for s, us in times)
        return all(least_ms <= each <= most_ms for each in times_ms) and all(
            status.hlc for status in node_calls.statuses(nodes).values()
        )
