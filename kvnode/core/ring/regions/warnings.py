"""Describes, for a plan, what a change of regions risks and which losses the result survives."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from kvnode.core.ring.region_layout import total_replicas
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import Consistency, RegionState
from kvproto.text.formatting import listed


def region_warnings(before: Topology, after: Topology) -> Iterator[str]:
    """Yield the warnings about regions for a change that leads from `before` to `after`."""
    if not after.is_multi_region:
        return
    if (before.regions, before.members) != (after.regions, after.members):
        yield from _survived_losses(after)
    if before.is_multi_region:
        return
    for keyspace in after.keyspaces:
        if keyspace.consistency is not Consistency.LOCAL:
            yield (
                f"Keyspace {keyspace.name} has the level {keyspace.consistency}, so its requests "
                "can wait for another region"
            )


def _survived_losses(topology: Topology) -> Iterator[str]:
    regions = [each for each in topology.regions if each.state is not RegionState.LEAVING]
    if len(regions) == 1:
        yield f"Only region {regions[0].name} remains, so the cluster does not survive its loss"
        return
    nodes = Counter(member.region for member in topology.members if member.stays)
    voters = sum(nodes[region.name] for region in regions)
    for name, replicas, _ in regions:
        works, fails = ["local requests elsewhere"], ["requests at the level each"]
        has_majority = 2 * replicas < total_replicas(regions)
        (works if has_majority else fails).extend(["global requests", "conditional calls"])
        (works if 2 * nodes[name] < voters else fails).append("topology changes")
        yield f"Without region {name}, {listed(works)} keep working; {listed(fails)} fail"
    if len(regions) == 2:
        yield "A third region, as in 3 + 3 + 1 replicas, keeps a majority after any region's loss"
