"""Predicts the load and availability of the cluster if a node or a rack fails now.

A cluster whose nodes are close to capacity is overloaded by a single failure. The model moves a
failed node's load to the nodes that replicate the same partitions, in proportion to the number of
partitions that they share with it.

Invariants:
- The total load is the same before and after a failure.
- A node that is already down takes over no load.

The model ignores disks. It is also pessimistic, because a busier node batches more and so spends
less time on each operation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from itertools import permutations
from typing import NamedTuple

from kvnode.core.ring.assignment.components import Group
from kvnode.core.ring.layout_report import (
    FatalFailures,
    default_groups,
    fatal_failures,
    stuck_in_racks,
)
from kvnode.core.ring.member_status import Unproven
from kvnode.core.ring.quorums import Scope, quorums
from kvnode.core.ring.shared_hosts import SharedHosts, shared_hosts
from kvnode.core.ring.topology import Consistency, Keyspace, Member, Topology
from kvnode.core.ring.types import VACANT, PreferenceList
from kvnode.core.ring.vacancies import under_replicated
from kvproto.text.formatting import listed

FULL = 0.8
"""The highest sustainable load, as the fraction of time that a node's main thread is busy.

Above it, latency rises steeply.
"""


class Health(IntEnum):
    """The availability of a partition, ordered from best to worst."""

    HEALTHY = 0
    """All replicas are live."""
    DEGRADED = 1
    """A replica is down or unproven, but the others still form a read quorum."""
    UNAVAILABLE = 2
    """Too few replicas are live for a read quorum."""


class FailureImpact(NamedTuple):
    """The predicted result of some nodes failing now."""

    nodes: tuple[int, ...]
    rack: str
    """The name of the rack if a whole rack fails, otherwise empty."""
    load: float
    """The load of the busiest remaining node, where 1 is full capacity. 0 if no node remains."""
    busiest: int
    """The busiest remaining node, or 0 if no node remains."""
    unavailable: int
    """The number of partitions that would have no read quorum in at least one keyspace."""


@dataclass(frozen=True)
class ReplicaOverlap:
    """Records which nodes replicate the same partitions. Built once per topology."""

    topology: Topology
    lists: Sequence[PreferenceList]
    """The preference list of each partition."""

    @classmethod
    def of(cls, topology: Topology) -> ReplicaOverlap:
        """Return the overlap of a topology's preference lists."""
        return cls(topology, topology.owner_numbers)

    @cached_property
    def rows(self) -> Counter[PreferenceList]:
        """The number of partitions for each distinct preference list."""
        return Counter(self.lists)

    def without(self, unproven: Unproven) -> ReplicaOverlap:
        """Return the overlap in which unproven replicas are vacant, because reads ignore them."""
        if not any(unproven.values()):
            return self
        behind = {node: frozenset(partitions) for node, partitions in unproven.items()}
        lists = [
            tuple(VACANT if partition in behind.get(node, ()) else node for node in row)
            for partition, row in enumerate(self.lists)
        ]
        return ReplicaOverlap(self.topology, lists)

    def impacts(self, loads: Mapping[int, float]) -> list[FailureImpact]:
        """Predict the failure of the most critical node and, with several racks, of each rack.

        That need not be the busiest node, because a small group has fewer nodes to take over.

        Args:
            loads: The current load of each live node.
        """
        if not loads:
            return []
        peaks = {node: max(self._loads_after((node,), loads).values(), default=0) for node in loads}
        worst = max(loads, key=lambda number: (round(peaks[number], 6), loads[number], -number))
        racks: dict[str, list[int]] = {}
        for member in self.topology.members:
            if member.number in loads:
                racks.setdefault(location(self.topology, member), []).append(member.number)
        impacts = [self._impact((worst,), "", loads)]
        if 1 < len(racks) < len(loads):  # A rack for each node would only repeat the nodes.
            impacts += [self._impact(tuple(nodes), rack, loads) for rack, nodes in racks.items()]
        return impacts

    def health(
        self, live: Collection[int], keyspaces: Iterable[Keyspace]
    ) -> dict[tuple[int, ...], Health]:
        """Return the health of each preference list, taking the worst among the keyspaces."""
        health = dict.fromkeys(self.rows, Health.HEALTHY)
        for row, n, spare in self._spare_replicas(live, keyspaces):
            if spare < 0:
                health[row] = Health.UNAVAILABLE
            elif not all(node in live for node in row[:n]):
                health[row] = max(health[row], Health.DEGRADED)
        return health

    def partitions_by_health(
        self, live: Collection[int], keyspaces: Iterable[Keyspace]
    ) -> Counter[Health]:
        """Count the partitions in each state of health."""
        counts = Counter[Health]()
        for row, health in self.health(live, keyspaces).items():
            counts[health] += self.rows[row]
        return counts

    def unavailable(self, live: Collection[int]) -> int:
        """Count the partitions in which the live nodes lack a read quorum for some keyspace."""
        return self.partitions_by_health(live, self.topology.keyspaces)[Health.UNAVAILABLE]

    def needed(self, live: Collection[int]) -> list[Member]:
        """Return the members that are not live, and replicate a partition that has no quorum."""
        health = self.health(live, self.topology.keyspaces)
        nodes = {node for row in health if health[row] is Health.UNAVAILABLE for node in row}
        members = self.topology.members
        return [each for each in members if each.number in nodes and each.number not in live]

    def quorum_advice(self, live: Collection[int]) -> str:
        """Return how the partitions that have no read quorum can regain one."""
        if names := listed([each.id for each in self.needed(live)]):
            return f"Too few of their replicas are up, so reads can fail. Bring back {names}."
        topology = self.topology
        if not ReplicaOverlap.of(topology).unavailable(live):
            return "Reads can fail until the unproven replicas have caught up."
        if not under_replicated(topology):
            return "The cluster has too few nodes for a keyspace's r. Add nodes (`kvnode add`)."
        if topology.is_paused or not (topology.transfers or topology.goals):
            return "Run `kvnode transfers --resume` to create their missing replicas."
        return "Reads can fail until rebalancing has created their missing replicas."

    def tolerates_any_failure(self, live: Collection[int]) -> bool:
        """Return whether every partition keeps a read quorum, whichever live node fails next."""
        found = self._spare_replicas(live, self.topology.keyspaces, failures=1)
        return all(spare > 0 for _, _, spare in found)

    def _spare_replicas(
        self, live: Collection[int], keyspaces: Iterable[Keyspace], *, failures: int = 0
    ) -> Iterator[tuple[tuple[int, ...], int, int]]:
        """For each read quorum, yield its list, n, and the live replicas beyond those it needs.

        A region without a live node receives no requests, so its own quorums are left out. The
        same holds for a region that would have no live node after `failures` further failures.
        """
        topology = self.topology
        nodes = Counter(each.region for each in topology.members if each.number in live)
        regions = [*nodes] or [""]
        reads = dict.fromkeys(
            (k.n, k.r, Scope(region, k.consistency)) for k in keyspaces for region in regions
        )
        for n, r, scope in reads:
            is_local = scope.level is Consistency.LOCAL and len(nodes) > 1
            if is_local and nodes[scope.region] <= failures:
                continue
            for row in self.rows:
                for quorum in quorums(topology, row[:n], scope, r):
                    yield row, n, quorum.count(live) - quorum.needed

    def _impact(
        self, dead: tuple[int, ...], rack: str, loads: Mapping[int, float]
    ) -> FailureImpact:
        if not (after := self._loads_after(dead, loads)):
            return FailureImpact(dead, rack, 0.0, 0, self.topology.partitions)
        busiest = max(after, key=lambda number: (after[number], -number))
        return FailureImpact(dead, rack, after[busiest], busiest, self.unavailable(after))

    def _loads_after(self, dead: tuple[int, ...], loads: Mapping[int, float]) -> dict[int, float]:
        after = dict(loads)
        for failed in dead:
            del after[failed]
        for failed in dead:
            shares = self._shares(failed, after)
            total = sum(shares.values())
            for number, share in shares.items():
                after[number] += loads[failed] * share / total
        return after

    def _shares(self, failed: int, left: Collection[int]) -> Mapping[int, int]:
        """Count the partitions that the failed node shares with each other node of its region."""
        shares = {node: count for node, count in self._shared[failed].items() if node in left}
        # If no remaining node shares a partition with the failed one, spread its load evenly.
        return shares or dict.fromkeys(left, 1)

    @cached_property
    def _shared(self) -> Mapping[int, Counter[int]]:
        shared = {member.number: Counter[int]() for member in self.topology.members}
        for row, count in self.rows.items():
            for one, other in permutations([node for node in row if node in shared], 2):
                if not self.topology.is_remote(one, other):
                    shared[one][other] += count
        return shared

    @cached_property
    def groups(self) -> list[Group]:
        """The placement groups, if there are several."""
        return default_groups(self.topology, [*self.rows])

    @cached_property
    def crowded_racks(self) -> str:
        """A description of the partitions that stay in too few racks, or ""."""
        return stuck_in_racks(self.topology)

    @cached_property
    def shared_hosts(self) -> SharedHosts | None:
        """The correction for partitions that needlessly depend on one machine, if any do."""
        return shared_hosts(self.topology)

    @cached_property
    def fatal(self) -> FatalFailures:
        """The smallest failures that stop a quorum if all nodes are up."""
        return fatal_failures(self.topology, [*self.rows])


def location(topology: Topology, member: Member) -> str:
    """Return a member's rack, preceded by its region if there are several: "eu/a", or only "eu"."""
    if not topology.is_multi_region:
        return member.rack
    return f"{member.region}/{member.rack}" if member.rack else member.region
