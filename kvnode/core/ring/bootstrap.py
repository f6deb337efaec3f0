"""Decides when nodes with empty stores may bootstrap a new cluster from cluster.toml.

An empty node cannot know by itself whether its cluster already exists. If it does, a member sends
its topology in its first reply. The node then adopts it, or serves no requests if it is not a
member. If the cluster does not exist, the other nodes report that they are new too.

The cluster is created once all nodes in cluster.toml have reported that they are new. A majority is
enough after a short wait, provided that the file lists exactly the nodes for which the cluster key
was made. Nodes that were added to the file later therefore never form a second cluster.

If more than half of all disks are lost at once while the other nodes are down, the cluster looks
new. It then runs without the other nodes' data until they return.
"""

from __future__ import annotations

from collections.abc import Collection

from kvnode.core.ring.topology import NodeId, Topology


class Bootstrap:
    """Tracks which of the nodes in cluster.toml have reported that they are new."""

    __slots__ = ("_has_initial_nodes", "_members", "_unreported", "has_waited")

    def __init__(self, here: NodeId, planned: Topology, initial_nodes: Collection[str]) -> None:
        """Start without any report.

        Args:
            here: This node.
            planned: The topology that cluster.toml describes.
            initial_nodes: The nodes for which the cluster key was made; empty if unknown.
        """
        members = [member.id for member in planned.members]
        self._members = len(members)
        self._has_initial_nodes = {*members} == {*initial_nodes}
        self._unreported = dict.fromkeys(member for member in members if member != here)
        self.has_waited = False
        """Whether the initial wait for the other nodes is over."""

    @property
    def waits_for(self) -> tuple[NodeId, ...]:
        """The nodes that have not reported yet, in the order of cluster.toml."""
        return tuple(self._unreported)

    @property
    def is_due(self) -> bool:
        """Whether the cluster should be created now."""
        is_majority = 2 * len(self._unreported) < self._members
        return not self._unreported or (is_majority and self._has_initial_nodes and self.has_waited)

    def on_new(self, peer: str) -> None:
        """Record that a peer also has an empty store and plans the same partition assignment."""
        self._unreported.pop(NodeId(peer), None)
