"""Turns away peers whose release is too old for the features that the cluster uses.

A version that does not support online topology changes cannot join a cluster that has had one. It
would store and forward only part of the topology, and find nothing in the keyspaces created since.
A version without conditional writes cannot join a cluster that uses them, because it would treat
two Paxos proposals as siblings. A version without flushes would keep the flushed data forever, and
one before 0.4.0 would drop the newer keyspace settings.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.core.node import Node
from kvnode.core.ring.features import CURRENT_LEVEL, FeatureLevel
from kvnode.core.ring.topology import FIRST_EPOCH, Topology
from kvproto import peer_pb2


def level_of(hello: peer_pb2.Hello) -> FeatureLevel:
    """Return the feature level of a handshake's sender. A newer release counts as this one."""
    if hello.feature_level:
        return FeatureLevel(min(hello.feature_level, CURRENT_LEVEL))
    return FeatureLevel.V0_2 if hello.votes else FeatureLevel.V0_1


class VersionGate:
    """Compares the peers' feature levels with the needs of the current topology."""

    def __init__(self, node: Node) -> None:
        self._replica, self._levels = node.replica, node.peer_levels

    def outdated(self, hello: peer_pb2.Hello) -> str | None:
        """Return why the version of a hello's sender is too old for this cluster, or None."""
        level, topology = level_of(hello), self._replica.topology
        for needed, version, reason in _requirements(topology):
            if level < needed:
                return _too_old(hello.node, topology, reason, version)
        if level >= FeatureLevel.TOPOLOGY_CHANGES or topology.epoch <= FIRST_EPOCH:
            return None
        return (
            f"{hello.node} runs a version of kvnode that is too old for cluster "
            f"{topology.name}, whose topology was changed online: upgrade that node"
        )

    def outdated_since_handshake(self, number: int) -> str | None:
        """Return why a connected peer's version has become too old for this cluster, or None."""
        if self._levels.supports(number, CURRENT_LEVEL):
            return None
        topology = self._replica.topology
        for needed, version, reason in _requirements(topology):
            if not self._levels.supports(number, needed):
                member = topology.by_number(number)
                peer = f"#{number}" if member is None else member.id
                return _too_old(peer, topology, reason, version)
        return None


def _requirements(topology: Topology) -> Iterator[tuple[FeatureLevel, str, str]]:
    """Yield each level that a topology needs, highest first, with its version and the reason."""
    if topology.expelled:
        yield FeatureLevel.V0_5, "0.5.0", "which has expelled a node in memory"
    if topology.regions:
        yield FeatureLevel.V0_4, "0.4.0", "which has regions"
    if (setting := topology.v0_4_setting) is not None:
        yield FeatureLevel.V0_4, "0.4.0", f"in which a keyspace has {setting}"
    if topology.has_conditional_writes:
        yield FeatureLevel.V0_3, "0.3.0", "which uses conditional writes"
    if topology.has_flushes:
        yield FeatureLevel.V0_3, "0.3.0", "in which a keyspace was flushed"


def _too_old(peer: str, topology: Topology, reason: str, version: str) -> str:
    return (
        f"{peer} runs a version of kvnode that is too old for cluster {topology.name}, "
        f"{reason}: start that node with version {version} or later"
    )
