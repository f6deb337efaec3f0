"""Records when the nodes were out of contact, which the excuses for weak responses depend on.

The nodes are *in contact* if all of them run, can store writes, and regard each other as healthy,
and no link loses or holds back frames. A read must then find a write even if it is still in a hint.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from kvnode.core.constants import WEAK_WAIT_US
from kvnode.core.messages.events import NodeNumber

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.host import Host

_SAMPLE_US = 10_000
_NOTICE_US = 200_000
"""The time in which a replica must learn of its hints after an outage that it did not notice."""
_RECOVERY_US = 2_000_000
"""The time in which the nodes reconnect after a fault."""


class Contact:
    """Samples the state of a cluster, and answers questions about its past."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._sampled_us = -_SAMPLE_US
        self._lost_us: list[int] = []
        self._delivered_us: list[int] = []
        """The times at which the nodes were in contact, and none held a hint."""
        self._away_us: dict[NodeNumber, list[int]] = {}
        """By node, the times at which it was paused or not running."""
        self._troubled_us: list[int] = []
        """The times at which a link or the disk of a running node was not working."""
        self._moved_us = -1
        """When a partition last moved, which can leave a hint addressed to a former replica."""
        self._restored: set[NodeNumber] = set()
        """The nodes that have been restored from an old copy, and have not caught up yet."""
        self.risky_restore_us = -1
        """When such a node last met a second fault, which can hide the rollback."""

    def on_restore(self, node: NodeNumber) -> None:
        """Record that a node's disk has been replaced by an old copy."""
        self._restored.add(node)
        self._sample()

    def look(self) -> None:
        """Take a sample if one is due."""
        if self._cluster.now_us >= self._sampled_us + _SAMPLE_US:
            self._sample()

    def _sample(self) -> None:
        cluster = self._cluster
        self._sampled_us, hosts = cluster.now_us, cluster.hosts.values()
        if cluster.topology.transfers or any(each.other for each in cluster.topology.keyspaces):
            self._moved_us = cluster.now_us
        if any(map(self._meets_second_fault, self._restored)):
            self.risky_restore_us = cluster.now_us
        if not all(map(self._is_in_contact, hosts)):
            self._lost_us.append(cluster.now_us)
            for host in hosts:
                if host.incarnation is None or host.is_paused:
                    self._away_us.setdefault(host.number, []).append(cluster.now_us)
                elif not self._works(host):
                    self._troubled_us.append(cluster.now_us)
            return
        if all(host.incarnation.replica.is_proven for host in hosts):
            self._restored.clear()
        if not any(host.incarnation.hints.pending for host in hosts):
            self._delivered_us.append(cluster.now_us)

    def on_response(self, began_us: int, deadline_us: int) -> None:
        """Count it as a loss of contact if a request has used up its wait for slow nodes."""
        now_us = self._cluster.now_us
        if now_us - began_us >= min(WEAK_WAIT_US, (deadline_us - began_us) // 2):
            self._lost_us.append(now_us)

    def was_lost(self, began_us: int, ended_us: int | None = None) -> bool:
        """Return whether the nodes were out of contact during a call, which may be ending now."""
        if self._sampled_us < self._cluster.now_us:
            self._sample()
        return _has_any(self._lost_us, began_us - _NOTICE_US, ended_us or self._cluster.now_us)

    def was_away(self, node: NodeNumber, began_us: int, ended_us: float) -> bool:
        """Return whether a node was paused or not running at some time in a period."""
        return _has_any(self._away_us.get(node, []), began_us, ended_us)

    def lacks_at_most_one_node(self, began_us: int, ended_us: float) -> bool:
        """Return whether the only fault in a period, or just before, was one node's absence."""
        began_us = max(0, began_us - _RECOVERY_US)
        if self.may_be_misplaced(began_us) or _has_any(self._troubled_us, began_us, ended_us):
            return False
        return sum(self.was_away(node, began_us, ended_us) for node in self._away_us) <= 1

    def may_be_undelivered(self, began_us: int, ended_us: int, at_us: int) -> bool:
        """Return whether the hints of a write may not have reached its replicas by `at_us`."""
        healed_us = self._cluster.watch.healed_us
        if healed_us is not None and ended_us <= healed_us <= at_us:
            return False
        return self.may_be_misplaced(began_us) or not _has_any(self._delivered_us, ended_us, at_us)

    def may_hide(self, write: tuple[int, int], began_us: int, ended_us: int | None = None) -> bool:
        """Return whether a read may miss a hinted write. Both are given by their start and end."""
        return self.may_be_undelivered(*write, began_us) and (
            self.may_be_misplaced(write[0]) or self.was_lost(began_us, ended_us)
        )

    def may_be_misplaced(self, began_us: int) -> bool:
        """Return whether a write's hint may be lost, or be meant for a former replica."""
        return began_us <= max(self._cluster.watch.damaged_us, self._moved_us)

    def _meets_second_fault(self, restored: NodeNumber) -> bool:
        hosts = self._cluster.hosts.values()
        expected = (host for host in hosts if host.incarnation or host.number != restored)
        return self._cluster.watch.disk_faults > 1 or not all(map(self._works, expected))

    def _is_in_contact(self, host: Host) -> bool:
        peers = self._cluster.hosts
        return self._works(host) and all(map(host.incarnation.coordinator.is_healthy, peers))

    def _works(self, host: Host) -> bool:
        node, disk, links = host.incarnation, host.disk, self._cluster.network.links
        if node is None or host.is_paused or disk.hangs or disk.is_stalled or node.replica.refuses:
            return False
        for peer in self._cluster.hosts:
            link = links.get((host.number, peer))
            if link and (link.is_cut or link.drops or link.clogged_until_us):
                return False
        return True


def _has_any(times: list[int], first_us: int, last_us: float) -> bool:
    at = bisect_left(times, first_us)
    return at < len(times) and times[at] <= last_us
