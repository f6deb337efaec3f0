"""Decides when a client leaves its region for another, and when it returns. Performs no I/O.

The decision rests on the nodes' status reports, and not on failed operations, which can have other
causes: a session that needs a version from another region, or a `global` call during a cut.

Invariants:
- The client leaves a region that it has used only after it was lost in every report for
  `failover_ms`, and only for a region that is not lost.
- Otherwise it returns only after its own region was healthy in every report for `failback_ms`, and
  has caught up with the region in use. A region that comes and goes therefore causes one move.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvclient._routing.router import Topology
from kvclient.bounds import Bounds


class NodeReport(NamedTuple):
    """The nodes that one node reaches, including itself, and its lag behind each other region."""

    reached: frozenset[str]
    lag_ms: Mapping[str, float]


class RegionHealth(NamedTuple):
    """The share of the partitions with a quorum in a region, and the reports of its nodes."""

    share: float
    reports: Sequence[NodeReport]

    @classmethod
    def of(cls, topology: Topology, name: str, reports: Sequence[NodeReport]) -> RegionHealth:
        """Judge a region by the reports of those of its nodes that the client has reached."""
        region = next((each for each in topology.regions if each.name == name), None)
        if region is None or region.state != "joined":
            return cls(0.0, reports)
        members = [each for each in topology.members if each.region == name]
        sides = {frozenset(m.number for m in members if m.id in each.reached) for each in reports}
        served = sum(
            any(2 * len(side.intersection(walk)) > region.replicas for side in sides)
            for walk in topology.walks
        )
        return cls(served / topology.partitions, reports)

    @property
    def is_lost(self) -> bool:
        """Whether at most half of the partitions have a quorum."""
        return 2 * self.share <= 1

    def lag_ms(self, region: str) -> float:
        """Return how far the nodes are behind another region; infinite if that is unknown."""
        return max((each.lag_ms.get(region, math.inf) for each in self.reports), default=math.inf)


class Failover:
    """The failover policy of one client.

    Args:
        regions: The client's own region, and then the alternatives.
        bounds: The times after which the client moves.
        has_reached_own: Whether a node of its own region has responded. If not, and the first check
            finds that region lost, the client moves at once, because it has used no region yet.
    """

    def __init__(
        self, regions: Sequence[str], bounds: Bounds, *, has_reached_own: bool = True
    ) -> None:
        self.regions = tuple(dict.fromkeys(regions))
        self._bounds = bounds
        self._lost_since = math.inf if has_reached_own else -math.inf
        self._healthy_since = math.inf

    def regions_to_check(self, current: str, *, has_failures: bool) -> tuple[str, ...]:
        """Return the regions whose health `next_region` needs now; none while all is well."""
        if self._lost_since < math.inf:
            return tuple(dict.fromkeys((*self.regions, current)))
        own = () if current == self.regions[0] else self.regions[:1]
        return (*own, current) if has_failures else own

    def next_region(self, current: str, health: Mapping[str, RegionHealth], now: float) -> str:
        """Return the region to use, given the health of the regions in `regions_to_check`."""
        own, bounds, chosen = self.regions[0], self._bounds, current
        is_lost = current in health and health[current].is_lost
        self._lost_since = min(self._lost_since, now) if is_lost else math.inf
        is_back = current != own and health[own].share == 1
        self._healthy_since = min(self._healthy_since, now) if is_back else math.inf
        if now - self._lost_since >= bounds.failover_ms / 1000:
            usable = (x for x in self.regions if x in health and not health[x].is_lost)
            chosen = next(usable, current)
        elif (
            now - self._healthy_since >= bounds.failback_ms / 1000
            and health[own].lag_ms(current) < bounds.failback_lag_ms
        ):
            chosen = own
        if chosen != current:
            self._lost_since = self._healthy_since = math.inf
        return chosen
