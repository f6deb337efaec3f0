"""Assigns partitions to the nodes of several regions, each of which holds its own replicas."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

from kvnode.core.ring.assignment.components import Group
from kvnode.core.ring.assignment.ownership import Owners
from kvnode.core.ring.assignment.placement import Splitting, place
from kvnode.core.ring.types import Member, PreferenceList, Region


def assign_regions(
    previous: Sequence[PreferenceList],
    members: Sequence[Member],
    regions: Sequence[Region],
    groups: dict[str, list[Group]],
    *,
    partitions: int,
    replicas: int,
    splitting: Splitting = Splitting.ON_GROWTH,
    has_smaller_n: bool = False,
) -> Owners:
    """Run `place` once per region, and concatenate the results in the order of `regions`.

    `groups` are the current groups of each region. `replicas` and `has_smaller_n` apply if there is
    only one region, in which keyspaces choose their own n.
    """
    parts = []
    for region in regions if len(regions) > 1 else [Region(members[0].region, replicas)]:
        nodes = {each.number: each for each in members if each.region == region.name}
        if nodes:
            held = [tuple(number for number in owners if number in nodes) for owners in previous]
            parts.append(
                place(
                    held,
                    [*nodes.values()],
                    groups.get(region.name, ()),
                    partitions=partitions,
                    replicas=region.replicas,
                    splitting=splitting,
                    has_smaller_n=has_smaller_n,
                )
            )
    return tuple(tuple(chain(*lists)) for lists in zip(*parts, strict=True))
