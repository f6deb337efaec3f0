"""Divides the positions of a preference list among the regions.

A region that is joining or leaving has the last positions, so that raising or lowering n adds or
removes exactly its replicas. Before n is raised and after it is lowered, it has no positions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, PreferenceList, Region, RegionState


def changing_region(topology: Topology) -> Region | None:
    """Return the region that is joining or leaving. A lost one, without replicas, comes first."""
    changing = [each for each in topology.regions if each.state is not RegionState.JOINED]
    return min(changing, key=lambda region: region.replicas, default=None)


def placed_regions(topology: Topology) -> list[Region]:
    """Return the regions that have positions in the preference lists, in the lists' order."""
    if not topology.is_multi_region:
        return [Region(topology.members[0].region, topology.replicas)]
    joined = [each for each in topology.regions if each.state is RegionState.JOINED]
    if total_replicas(joined) == topology.replicas:
        return joined
    return joined + [each for each in topology.regions if each.replicas and each not in joined]


def total_replicas(regions: Iterable[Region]) -> int:
    """Return the number of replicas that these regions hold of each key."""
    return sum(region.replicas for region in regions)


def arranged(
    candidates: Iterable[int], regions: Sequence[Region], region_of: Mapping[int, str]
) -> PreferenceList:
    """Return a list in which each region's positions hold its first candidates, or are vacant."""
    distinct = dict.fromkeys(candidates)
    owners: list[int] = []
    for name, replicas, _ in regions:
        inside = [number for number in distinct if region_of.get(number) == name]
        owners += (inside + [VACANT] * replicas)[:replicas]
    return tuple(owners)
