"""Builds topologies and completes their rebalancing instantly, for tests of kvnode.core.ring."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from unittest.mock import patch

from kvnode.core.jobs.rebalance.steps import due
from kvnode.core.ring.assignment import placement
from kvnode.core.ring.assignment.ownership import assign
from kvnode.core.ring.changes import Change, changed
from kvnode.core.ring.member_status import ClusterView, MemberStatus, partitions_to_catch_up
from kvnode.core.ring.region_layout import placed_regions
from kvnode.core.ring.topology import Keyspace, Member, NodeId, Region, Topology

FREE = 10**12


def born(nodes: int = 5, *keyspaces: Keyspace, partitions: int = 256, racks: int = 1) -> Topology:
    return Topology.initial(
        cluster_id=b"c" * 16,
        name="test",
        partitions=partitions,
        members=[
            Member(
                id=NodeId(f"n{n}"),
                number=n,
                address=f"a:{n}",
                rack=f"r{n % racks}" if racks > 1 else "",
            )
            for n in range(1, nodes + 1)
        ],
        keyspaces=keyspaces or [Keyspace(name="default")],
    )


def ungrouped(topology: Topology) -> Topology:
    """Return a new cluster's topology with the placement of the versions before 0.5.0."""
    parts = [
        assign(
            (),
            [member for member in topology.members if member.region == region.name],
            partitions=topology.partitions,
            replicas=region.replicas,
        )
        for region in placed_regions(topology)
    ]
    return replace(topology, owner_numbers=tuple(sum(row, ()) for row in zip(*parts, strict=True)))


def changed_in_one_group(topology: Topology, *changes: Change) -> Topology:
    """Apply changes without splitting the cluster, so that only the new nodes receive data."""
    with patch.object(placement, "_may_split", return_value=False):
        return changed(topology, changes, b"")


def seen(
    topology: Topology, *, copy_bytes: int = 0, free_bytes: int = FREE, away: Collection[int] = ()
) -> ClusterView:
    """Return the cluster view in which every member that is not `away` has caught up."""
    here = [member.number for member in topology.members if member.number not in away]
    statuses = {
        number: MemberStatus(
            topology.epoch,
            frozenset(partitions_to_catch_up(topology, number)),
            copy_bytes * sum(number in row for row in topology.owner_numbers),
            free_bytes,
        )
        for number in here
    }
    return ClusterView(statuses, here)


def steps(topology: Topology) -> list[Topology]:
    """Return the topology of every epoch until rebalancing is complete."""
    found = [topology]
    while (following := due(found[-1], seen(found[-1]))) is not None:
        found.append(following)
        assert len(found) < 50
    return found


def settled(topology: Topology, *changes: Change) -> Topology:
    """Return the topology after these changes are applied and rebalancing is complete."""
    return steps(changed(topology, changes, b"") if changes else topology)[-1]


def moved(before: Topology, after: Topology) -> int:
    """Return the number of partition replicas that have moved."""
    rows = zip(before.owner_numbers, after.owner_numbers, strict=True)
    return sum(len({*new} - {*old}) for old, new in rows)


def copies(topology: Topology) -> Sequence[int]:
    """Return how many partitions each member owns, in order."""
    return [
        sum(member.number in row for row in topology.owner_numbers) for member in topology.members
    ]


def born_in_regions(*keyspaces: Keyspace, spare: int = 0, **replicas: int) -> Topology:
    """Return a cluster with these regions, each with `spare` more nodes than replicas."""
    names = [name for name, count in replicas.items() for _ in range(count + spare)]
    n = sum(replicas.values())
    return Topology.initial(
        cluster_id=b"c" * 16,
        name="test",
        partitions=16,
        members=[
            Member(id=NodeId(f"n{at}"), number=at, address=f"a:{at}", region=name)
            for at, name in enumerate(names, 1)
        ],
        keyspaces=[
            replace(each, n=n, r=n // 2 + 1, w=n // 2 + 1)
            for each in keyspaces or [Keyspace(name="default")]
        ],
        regions=[Region(name, count) for name, count in replicas.items()],
    )
