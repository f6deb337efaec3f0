"""Checks that a node reports a range as lost only if no replica can have kept it (5-loss-is-true).

The faults are recorded here as they happen, without asking the nodes what they have noticed. A
report is true if damage has destroyed records of the partition, and every replica has either lost
the whole range or become a replica in the meantime. A power failure alone takes no range from a
store. The record of a partition begins again once the cluster has recovered completely.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from kvnode.core.base.spans import EVERYTHING, Spans, intersection, single, union
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.host import Host


class LossReports:
    """The ranges that faults have taken from each store, and the reports that they justify."""

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._taken: defaultdict[NodeNumber, Spans] = defaultdict(tuple)
        self._destroyed: Spans = ()
        """The ranges that damage has taken from some store."""
        self._steady: dict[tuple[int, str], set[NodeNumber]] = {}
        """For each partition and keyspace, the nodes that have been its replicas all the while."""
        self._true: dict[tuple[int, str], Spans] = {}
        """The true reports so far, which a restored disk may repeat at any time."""

    def on_forgotten(self, node: NodeNumber) -> None:
        """Record that a store was wiped or rolled back, or has lost its metadata."""
        self._taken[node] = EVERYTHING

    def on_destroyed(self, node: NodeNumber, spans: Spans) -> None:
        """Record that damage has destroyed these ranges of a store."""
        self._taken[node] = union(self._taken[node], spans)
        self._destroyed = union(self._destroyed, spans)

    def check(self) -> None:
        """Check the current reports of all nodes. Call this before any of them is accepted."""
        hosts = self._world.hosts.values()
        for host in hosts:
            self.on_destroyed(host.number, union(single(key) for key, _ in host.disk.garbled))
        self._follow_replicas()
        for host in hosts:
            if host.incarnation is not None:
                self._check_reports(host)
        if all(map(_has_recovered, hosts)):
            self._taken.clear()
            self._steady.clear()
            self._destroyed = ()
            self._follow_replicas()

    def _follow_replicas(self) -> None:
        topology = self._world.topology
        for partition in range(topology.partitions):
            for keyspace in topology.keyspaces:
                now = topology.active(topology.current_replicas(partition, keyspace.n))
                steady = self._steady.setdefault((partition, keyspace.stored), {*now})
                steady.intersection_update(now)

    def _check_reports(self, host: Host) -> None:
        proofs = host.incarnation.replica.proofs
        for label, partitions in proofs.lost.losses().items():
            name = host.incarnation.replica.topology.keyspace(label).stored
            for partition in partitions:
                spans = proofs.lost.reports[partition][name]
                known = self._true.get((partition, name), ())
                if not _covers(known, spans):
                    if why := self._why_false(partition, name, spans, known):
                        claim = f"node {host.number} reports a loss in {name}/{partition}: {why}"
                        self._world.watch.fail("5-loss-is-true", None, claim)
                    self._true[partition, name] = union(known, spans)

    def _why_false(self, partition: Partition, name: str, spans: Spans, known: Spans) -> str:
        if not known and not intersection(spans, self._destroyed):
            return "no damage has destroyed any of it"
        for node in sorted(self._steady.get((partition, name), ())):
            if not _covers(union(known, self._taken[node]), spans):
                return f"node {node} has kept that range"
        return ""


def _covers(outer: Spans, inner: Spans) -> bool:
    return intersection(inner, outer) == inner


def _has_recovered(host: Host) -> bool:
    if host.incarnation is None or host.losses.is_recovering:
        return False
    replica = host.incarnation.replica
    return replica.is_proven and not replica.proofs.lost.reports
