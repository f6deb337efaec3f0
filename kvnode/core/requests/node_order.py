"""The order in which latches, homes and scans choose among the replicas of a key.

The criteria have one ranking, and each caller passes those that apply to it. All nodes should
choose the same home, so that choice omits the criteria that depend on the choosing node, such as
distance. Any quorum serves for a latch or a scan, so those prefer the nearest replicas.

Nodes of different releases serve together during an upgrade. If they ranked the replicas
differently, a key would have two homes for that time, which is safe but slow.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from kvnode.core.ring.topology import Topology


def best_first(
    topology: Topology,
    nodes: Iterable[int],
    *,
    suspects: Container[int] = (),
    differing: Container[int] = (),
    in_failing_region: Container[int] = (),
    short_of_space: Container[int] = (),
    slow: Container[int] = (),
    in_use: Container[int] = (),
    near: int | None = None,
    stragglers: Container[int] = (),
) -> list[int]:
    """Sort nodes by the given criteria, each of which outweighs all that follow it.

    Args:
        topology: The current topology.
        nodes: The candidates. Equally good ones keep their order.
        suspects: Avoid these nodes, which the failure detector suspects.
        differing: Avoid these nodes, which may have missed many writes.
        in_failing_region: Avoid these nodes, whose region lacks a majority of healthy replicas.
        short_of_space: Avoid these nodes, whose disks are nearly full.
        slow: Avoid these nodes, whose heartbeats keep being late. This does not rank the suspects.
        in_use: Prefer these nodes, at which the caller already has a place in a queue.
        near: Prefer this node, and then the others in its region.
        stragglers: Avoid these nodes, whose responses to reads are late at the moment.
    """
    return sorted(
        nodes,
        key=lambda node: (
            node in suspects,
            node in differing,
            node in in_failing_region,
            node in short_of_space,
            node in slow and node not in suspects,
            node not in in_use,
            node != near,
            near is not None and topology.is_remote(near, node),
            node in stragglers,
        ),
    )
