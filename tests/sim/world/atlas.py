"""Limits disk faults so that they never damage every copy of a record (the fault atlas).

Only one node's disk is damaged at a time. Another may be damaged only when the first is intact
again and its data is fully replicated. That is decided per partition: at some instant since the
damage, all replicas were up, proven and equal, every keyspace with n >= 2 had at least two of them,
and no hint was pending. Until then an acknowledged write may exist on only one other disk.

As a result, damage alone never loses an acknowledged write unless the plan is unsafe. This does not
hold for w = 1, so a plan either uses w >= 2 or is marked unsafe. Power loss is not limited here,
because it never loses synced data.
"""

from __future__ import annotations

from kvnode.core.base.batch import Family
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber
from tests.sim.world.cluster import Cluster

Spot = tuple[Family, bytes]


class Atlas:
    """Tracks the disk damage in one cluster that has not been repaired yet."""

    def __init__(self, world: Cluster, *, is_unsafe: bool) -> None:
        self.damaged: NodeNumber | None = None
        """The node whose disk may have lost data, if any."""
        self._world = world
        self._is_unsafe = is_unsafe
        self._behind: set[int] = set()
        """The partitions that may not have been repaired yet."""
        self._garbled: dict[NodeNumber, list[tuple[Spot, bytes]]] = {}
        """For each disk, the values that were corrupted without failing a block checksum. Repaired
        ones stay listed, because restoring an old image may bring them back.
        """

    def may_damage(self, node: NodeNumber) -> bool:
        """Return whether a fault may damage this node's disk now."""
        self.look()
        return self._is_unsafe or self.damaged in (None, node)

    def on_damage(self, node: NodeNumber, garbled: Spot | None = None) -> None:
        """Record that a node's disk has just lost or corrupted data."""
        self.damaged = node
        self._world.watch.on_damage()
        self._behind = set(range(self._world.topology.partitions))
        if garbled is not None:
            (value,) = self._world.hosts[node].disk.multi_get(garbled[0], [garbled[1]])
            if isinstance(value, bytes):
                self._garbled.setdefault(node, []).append((garbled, value))

    @property
    def is_whole(self) -> bool:
        """Whether no disk has latent damage that could still be discovered."""
        return self.damaged is None or self._is_whole(self.damaged)

    def look(self) -> None:
        """Check which partitions have been repaired since the last call. Call this periodically."""
        if self.damaged is None or not self._is_quiet() or not self._is_whole(self.damaged):
            return
        self._behind = {each for each in self._behind if not self._is_repaired(Partition(each))}
        if not self._behind:
            self.damaged = None

    def _is_quiet(self) -> bool:
        """Return whether every node is up and has no pending hints."""
        incarnations = [host.incarnation for host in self._world.hosts.values()]
        return all(
            incarnation is not None and not incarnation.hints.pending
            for incarnation in incarnations
        )

    def _is_whole(self, node: NodeNumber) -> bool:
        """Return whether a node's disk has no latent damage that could still be discovered."""
        if node not in self._world.hosts:
            return True  # the node has left the cluster, and its disk with it
        disk = self._world.hosts[node].disk
        if disk.damaged_keys or disk.has_flipped_log:
            return False
        garbled = self._garbled.get(node, ())
        return all(disk.multi_get(family, [key]) != [value] for (family, key), value in garbled)

    def _is_repaired(self, partition: Partition) -> bool:
        topology = self._world.topology
        if any(
            len(topology.current_replicas(partition, each.n)) < min(each.n, 2)
            for each in topology.keyspaces
        ):
            return False
        row = topology.current_replicas(partition, topology.replicas)
        incarnations = [self._world.hosts[number].incarnation for number in row]
        is_proven = all(
            incarnation and incarnation.replica.proofs.is_proven(partition)
            for incarnation in incarnations
        )
        return is_proven and self._world.is_equal(partition)
