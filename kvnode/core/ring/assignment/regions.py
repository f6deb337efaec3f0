"""Assigns partitions to the nodes of several regions, each of which holds its own replicas."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

from kvnode.core.ring.assignment.ownership import Owners, assign
from kvnode.core.ring.types import Member, PreferenceList, Region


def assign_regions(
    previous: Sequence[PreferenceList],
    members: Sequence[Member],
    regions: Sequence[Region],
    *,
    partitions: int,
    replicas: int,
) -> Owners:
    """Run `assign` once per region, and concatenate the results in the order of `regions`.

    `replicas` applies if there is only one region, in which keyspaces choose their own n.
    """
    if len(regions) <= 1:
        return assign(previous, members, partitions=partitions, replicas=replicas)
    parts = []
    for region in regions:
        nodes = {each.number: each for each in members if each.region == region.name}
        if nodes:
            held = [tuple(number for number in owners if number in nodes) for owners in previous]
            parts.append(
                assign(held, [*nodes.values()], partitions=partitions, replicas=region.replicas)
            )
    return tuple(tuple(chain(*lists)) for lists in zip(*parts, strict=True))
