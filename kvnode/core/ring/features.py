"""Feature levels, which let nodes of different releases share a cluster during an upgrade.

Every node announces its level in the handshake (kvnode.runtime.peers.handshakes). A node supports
all features up to its level, and uses a feature only if the peers that it affects support it too.

A feature that the previous release would misunderstand gets a name in `FeatureLevel`, for the level
of the next release. The name is deleted once `OLDEST_LEVEL` includes it. The numbers never change,
because they are stored and sent to peers.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum

from kvnode.core.ring.topology import Topology


class FeatureLevel(IntEnum):
    """One level for each supported release, followed by the names of its new features."""

    V0_9 = 9
    """Release 0.9.0."""

    V0_10 = 10
    """Release 0.10.0."""
    INCREMENT_STAMPS = V0_10
    """A hash's field has the timestamp of its latest increment."""


OLDEST_LEVEL = FeatureLevel.V0_9
"""The lowest level that a peer may have (kvnode.runtime.peers.version_gate)."""
CURRENT_LEVEL = max(FeatureLevel)
"""The feature level that this node supports and announces to its peers."""


class PeerLevels:
    """The feature level of each peer, as of its latest handshake with this node.

    The levels outlast a restart (kvnode.runtime.peers.remembered_levels). A peer that has never
    announced a level counts as having the one with which the cluster was created, so a new cluster
    has all features before its last node has started.

    Args:
        own_number: This node's number.
        topology: Returns the current topology.
    """

    __slots__ = ("_levels", "_topology")

    def __init__(self, own_number: int, topology: Callable[[], Topology]) -> None:
        self._levels, self._topology = {own_number: CURRENT_LEVEL}, topology

    def record(self, node: int, level: FeatureLevel) -> None:
        """Record the feature level that a peer announced. A downgrade of the peer lowers its
        level.
        """
        self._levels[node] = level

    def supports(self, node: int, feature: FeatureLevel) -> bool:
        """Return whether one peer supports a feature."""
        assumed = max(OLDEST_LEVEL, self._topology().founding_level)
        return self._levels.get(node, assumed) >= feature

    def lacking(self, feature: FeatureLevel) -> list[str]:
        """Return the ids of the members that do not support a feature."""
        members = self._topology().members
        return [member.id for member in members if not self.supports(member.number, feature)]
