"""Counts the peers of a node and the replicas that move, over random adds and removals.

    python -m bench.placement

The nodes have equal weights, and n is 3. As an operator would, the benchmark keeps the racks about
equally large: a node joins one of the smallest racks, and leaves one of the largest.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from statistics import mean
from typing import NamedTuple

from kvnode.core.ring.assignment.components import connected
from kvnode.core.ring.assignment.evenness import GroupNode
from kvnode.core.ring.assignment.ownership import Owners, shares
from kvnode.core.ring.assignment.placement import place

REPLICAS = 3
_SHAPES = ((12, 256), (24, 512), (60, 1_024), (200, 4_096))
"""The nodes at the start, and the partitions."""


class Counts(NamedTuple):
    """The result of one history. Movement is the mean multiple of the least that must move."""

    peers: int
    """The most peers with which any node shared partitions at any time."""
    add: float
    remove: float
    add_group: float
    """The movement for adding n nodes in one change."""


def counted(*, nodes: int, partitions: int, racks: int, changes: int, seed: int) -> Counts:
    """Play random changes, starting with this many nodes."""
    rng = random.Random(seed)
    members = _grown([], range(1, nodes + 1), racks, rng)
    owners = _placed((), members, partitions)
    peers, adds, removals, group_adds = 0, list[float](), list[float](), list[float]()
    for step, number in enumerate(range(nodes + 1, nodes + 1 + changes)):
        if step % 5 == 0:  # This change is only tried, so that the cluster does not keep growing.
            larger = _grown(members, range(number, number + REPLICAS), racks, rng)
            group_adds.append(_moved(owners, _placed(owners, larger, partitions), members, larger))
        is_add = len(members) <= 2 * REPLICAS or rng.random() < 0.5
        after = _grown(members, [number], racks, rng) if is_add else _shrunk(members, rng)
        following = _placed(owners, after, partitions)
        (adds if is_add else removals).append(_moved(owners, following, members, after))
        owners, members = following, after
        peers = max(peers, *(len(group) - 1 for group in connected(owners, range(number + 1))))
    return Counts(peers, mean(adds), mean(removals), mean(group_adds))


def _placed(owners: Owners, members: Sequence[GroupNode], partitions: int) -> Owners:
    groups = connected(owners, {number for nodes in owners for number in nodes})
    return place(owners, members, groups, partitions=partitions, replicas=REPLICAS)


def _grown(
    members: Sequence[GroupNode], numbers: Sequence[int], racks: int, rng: random.Random
) -> list[GroupNode]:
    """Return the members and new nodes, which join distinct racks if there are enough."""
    sizes = Counter(member.rack for member in members)
    names = sorted((f"r{at}" for at in rng.sample(range(racks), racks)), key=sizes.__getitem__)
    return [*members, *(GroupNode(n, names[at % racks], 1.0) for at, n in enumerate(numbers))]


def _shrunk(members: Sequence[GroupNode], rng: random.Random) -> list[GroupNode]:
    sizes = Counter(member.rack for member in members)
    gone = rng.choice([member for member in members if sizes[member.rack] == max(sizes.values())])
    return [member for member in members if member != gone]


def _moved(
    old: Owners, new: Owners, before: Sequence[GroupNode], after: Sequence[GroupNode]
) -> float:
    """Return the replicas that move, as a multiple of the shares of the nodes that come or go."""
    share = shares(max(before, after, key=len), partitions=len(old), replicas=REPLICAS)
    least = sum(share[member.number] for member in {*before} ^ {*after})
    return sum(len({*now} - {*was}) for was, now in zip(old, new, strict=True)) / float(least)


def main() -> None:
    """Print the counts for several sizes and numbers of racks, as a Markdown table."""
    print("| nodes | racks | most peers | add | removal | add of 3 nodes |\n" + "|---" * 6 + "|")
    for nodes, partitions in _SHAPES:
        for racks in (1, 2, 3, 8):
            peers, *moved = counted(
                nodes=nodes, partitions=partitions, racks=racks, changes=100, seed=1
            )
            cells = (nodes, racks, peers, *(f"{each:.2f}" for each in moved))
            print(f"| {' | '.join(map(str, cells))} |", flush=True)


if __name__ == "__main__":
    main()
