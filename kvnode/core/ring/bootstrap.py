"""Whether a cluster may be founded, by nodes that know it from cluster.toml alone.

A node on an empty store cannot know by itself whether its cluster lives already. If it does, its
members hand their topology on in the first frame that answers this node's: one whose disk was lost
follows it, one that is no member serves nobody. If it does not, all others are as new as this one,
and say so by the epoch of their frames.

    planned --as many as it takes are as new--> in force, founded now
       |--a topology with this node is heard--> in force
       '--one without it--> apart: it serves nobody

Laws: whoever hears of a topology in force founds nothing; nodes that were added to cluster.toml
found no second cluster, however many they are and however long the living one is silent.
Enough are all that cluster.toml names; or more than half of them, once the others have had a moment
to answer, if those are the nodes for which the cluster's key was made: then nobody was added, and
whoever is silent is most likely not up yet.
Tests: tests/unit/core/ring/test_bootstrap.py; in a cluster: tests/sim/test_founding.py.
Left out: where more than half of all disks are lost at once, and the nodes that have theirs are
silent, the cluster cannot be told from a new one. It goes on without what the others hold until
they are back.
"""

from __future__ import annotations

from collections.abc import Collection

from kvnode.core.ring.topology import NodeId, Topology


class Bootstrap:
    """What a node has heard of the others that its cluster.toml names."""

    __slots__ = ("_is_as_meant", "_members", "_unheard", "has_waited")

    def __init__(self, here: NodeId, planned: Topology, meant: Collection[str]) -> None:
        """Begin with nobody heard.

        Args:
            here: this node.
            planned: what cluster.toml says.
            meant: the nodes for which the cluster's key was made; none: it does not say.
        """
        members = [member.id for member in planned.members]
        self._members = len(members)
        self._is_as_meant = {*members} == {*meant}
        self._unheard = dict.fromkeys(member for member in members if member != here)
        self.has_waited = False
        """Whether the others have had their moment."""

    @property
    def waits_for(self) -> tuple[NodeId, ...]:
        """Who was not heard yet, in the order of cluster.toml."""
        return tuple(self._unheard)

    @property
    def is_due(self) -> bool:
        """Whether the cluster is to be founded now."""
        are_most = 2 * len(self._unheard) < self._members
        return not self._unheard or (are_most and self._is_as_meant and self.has_waited)

    def on_new(self, peer: str) -> None:
        """Another node is as new as this one, and takes the same nodes for owners."""
        self._unheard.pop(NodeId(peer), None)
