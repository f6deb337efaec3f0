"""Computes which one-way links between nodes ("flows") a network partition blocks.

A partition is a list of groups: two nodes can reach each other exactly if some group contains both.
A node in several groups is a bridge between them, and a node in none is isolated. A partition
always cuts both directions between two nodes.

The shapes `halves`, `bridge` and `ring` are named as in Jepsen.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

Flow: TypeAlias = tuple[str, str]
"""One direction of traffic between two nodes, as (sender, receiver)."""
Groups: TypeAlias = Sequence[Sequence[str]]

SHAPES = ("halves", "bridge", "ring", "isolated")
ALL_REGIONS = ""


def groups_of(shape: str, ids: Sequence[str]) -> Groups:
    """Return the groups of a named partition shape.

    Args:
        shape: `halves` splits the nodes in two, with the larger half last. `bridge` does the same,
            but one node reaches both halves. In `ring`, each node reaches only its two neighbours.
            `isolated` cuts off the first node.
        ids: The ids of the nodes, in order.

    Raises:
        ValueError: The shape is unknown, or needs more nodes.
    """
    least = {"halves": 2, "bridge": 3, "ring": 4, "isolated": 2}.get(shape)
    if least is None:
        raise ValueError(
            f"unknown shape of network partition {shape!r}; expected one of: {', '.join(SHAPES)}"
        )
    if len(ids) < least:
        raise ValueError(f"a {shape} network partition needs {least} nodes or more")
    middle = len(ids) // 2
    if shape == "ring":
        return [[one, ids[(at + 1) % len(ids)]] for at, one in enumerate(ids)]
    if shape == "isolated":
        return [ids[1:]]
    bridge = 1 if shape == "bridge" else 0
    return [ids[: middle + bridge], ids[middle:]]


def flows_between(ids: Iterable[str]) -> list[Flow]:
    """Return every (sender, receiver) pair of two different nodes in `ids`."""
    listed = list(ids)
    return [(x, y) for x in listed for y in listed if x != y]


def flows_cut(ids: Sequence[str], groups: Groups) -> list[Flow]:
    """Return the (sender, receiver) pairs that a network partition blocks: those that share no
    group.

    Args:
        ids: The ids of all nodes.
        groups: The groups of the partition.

    Raises:
        ValueError: A group contains an id that is not in `ids`.
    """
    known = set(ids)
    if unknown := [name for group in groups for name in group if name not in known]:
        raise ValueError(f"unknown node {unknown[0]!r}; the nodes are: {', '.join(ids)}")
    together = [set(group) for group in groups]
    return [(x, y) for x, y in flows_between(ids) if not any(x in g and y in g for g in together)]


def flows_across(region_of: Mapping[str, str], region: str = ALL_REGIONS) -> list[Flow]:
    """Return the (sender, receiver) pairs that lead from one region into another.

    Args:
        region_of: The region of each node.
        region: If given, only the pairs that enter or leave this region are returned.
    """
    return [
        (x, y)
        for x, y in flows_between(region_of)
        if region_of[x] != region_of[y] and region in (ALL_REGIONS, region_of[x], region_of[y])
    ]


def region_delays(
    region_of: Mapping[str, str], delays_ms: Mapping[str, float]
) -> dict[Flow, float]:
    """Return the delay of each (sender, receiver) pair between regions.

    Args:
        region_of: The region of each node.
        delays_ms: The delay of each region's links. A later entry overrides an earlier one.
    """
    return {flow: ms for name, ms in delays_ms.items() for flow in flows_across(region_of, name)}
