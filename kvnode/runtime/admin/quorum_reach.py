"""Decides whether a load balancer should send requests to this node, for `/available`.

A node is *available* while it reaches a quorum in at least half of the partitions. Demanding all
partitions would remove every node from the balancer when two of five have died, although most
requests still succeed. If a network partition has two sides, the side with most quorums stays.
"""

from __future__ import annotations

from kvnode.core.node import Node
from kvnode.core.ring.availability import served_partitions
from kvnode.core.ring.topology import Topology
from kvproto.text.formatting import FEW, count, listed


class QuorumReach:
    """Counts the partitions with a quorum whenever a link or the topology has changed."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._topology: Topology | None = None
        self._reachable: frozenset[int] = frozenset()
        self._why_not = ""

    def poll(self) -> str:
        """Return why the node reaches too few quorums, or "". Call this in the node's thread."""
        # A suspected peer still counts, because suspicion is often brief.
        topology, reachable = self._node.topology, self._node.coordinator.reachable
        if topology is not self._topology or reachable != self._reachable:
            self._topology, self._reachable = topology, frozenset(reachable)
            self._why_not = self._judge(topology, self._reachable | {self._node.number})
        return self._why_not

    def _judge(self, topology: Topology, linked: frozenset[int]) -> str:
        missing = [member.id for member in topology.members if member.number not in linked]
        if not missing:
            return ""
        served = served_partitions(topology, self._node.number, linked)
        if 2 * served >= topology.partitions:
            return ""
        return (
            f"this node cannot reach {listed(missing, FEW)}, "
            f"so it has a quorum in only {served:,} of "
            f"{count(topology.partitions, 'partition')}"
        )
