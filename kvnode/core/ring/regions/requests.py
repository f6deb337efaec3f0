"""Validates and begins the addition or removal of a region, which `stages` then carries out.

One region changes at a time, and not during another transfer. Only a loss interrupts that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.ring.keyspaces.replication_change import cancelled
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.region_layout import (
    arranged,
    changing_region,
    placed_regions,
    total_replicas,
)
from kvnode.core.ring.regions.stages import with_state
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import MemberState, PreferenceList, Region, RegionState
from kvproto.formats.reasons import Reason
from kvproto.text.formatting import count, listed


class AddRegion(NamedTuple):
    """Adds a region. The same request adds its nodes, with `AddNode`."""

    name: str
    replicas: int


class RemoveRegion(NamedTuple):
    """Removes a region and its nodes, once the other regions have its writes."""

    name: str
    lost: bool = False
    """Whether the region is permanently lost. If so, its nodes are removed immediately."""
    accepts_loss: bool = False
    """Whether to proceed although the lost region may have held the only copies of writes."""
    home: str = ""
    """The new home of the keyspaces whose home is this region."""


RegionChange = AddRegion | RemoveRegion


def with_region(topology: Topology, change: AddRegion) -> Topology:
    """Return the topology with a joining region, or raise InvalidChange."""
    _check_idle(topology, f"add region {change.name}")
    regions, n = placed_regions(topology), topology.replicas
    if any(region.name == change.name for region in regions):
        raise InvalidChange(f"region {change.name} already exists")
    if change.replicas < 1:
        raise InvalidChange(f"region {change.name} needs at least 1 replica")
    majority = n // 2 + 1
    for keyspace in topology.keyspaces:
        if (keyspace.n, keyspace.r, keyspace.w) != (n, majority, majority):
            raise InvalidChange(
                "with several regions, all keyspaces need the same n and majority quorums: first "
                f"run `kvnode keyspace alter {keyspace.name} --n {n} --r {majority} --w {majority}`"
            )
    return replace(topology, regions=(*regions, Region(*change, RegionState.JOINING)))


def without_region(topology: Topology, change: RemoveRegion, epoch: int) -> Topology:
    """Return the topology in which a region is leaving or lost, or raise InvalidChange."""
    name = change.name
    names = [region.name for region in topology.regions or placed_regions(topology)]
    if name not in names:
        raise UnknownName(f"{name} is not a region; the regions are {', '.join(names)}")
    if change.lost:
        topology = cancelled(topology, epoch)
    else:
        _check_idle(topology, f"remove region {name}")
    remaining = [region for region in placed_regions(topology) if region.name != name]
    if not remaining:
        raise InvalidChange(f"region {name} cannot be removed: no other region has all the data")
    if change.lost and not change.accepts_loss:
        raise InvalidChange(
            f"region {name} may have held the only copies of some writes: bring it back if you "
            "can, or accept losing those writes with --accept-loss"
        )
    topology = _rehomed(topology, change, [region.name for region in remaining])
    if change.lost:
        return _without_lost(topology, name, remaining, epoch)
    return with_state(topology, name, RegionState.LEAVING)


def reverted(topology: Topology) -> Topology:
    """Return the topology with a region's change undone, unless reads already use the new n.

    The keyspaces' changes must have been cancelled before.
    """
    placed = {region.name for region in placed_regions(topology)}
    for region in topology.regions:
        if region.name not in placed:
            topology = with_state(topology, region.name, RegionState.LEAVING)
        elif not topology.altering:
            topology = with_state(topology, region.name, RegionState.JOINED)
    return topology


def check_regions_joined(topology: Topology, action: str) -> None:
    """Raise InvalidChange if a region is joining or leaving."""
    if region := changing_region(topology):
        raise InvalidChange(
            f"cannot {action} while region {region.name} is {region.state}: wait until that "
            "is done (kvnode transfers)"
        )


def check_new_nodes(before: Topology, after: Topology, change: AddRegion) -> None:
    """Raise InvalidChange unless a request adds enough nodes to its new region, and no others."""
    nodes = sum(each.owns and each.region == change.name for each in after.members)
    if nodes < change.replicas:
        raise InvalidChange(
            f"region {change.name} would have {count(change.replicas, 'replica')} on "
            f"{count(nodes, 'node')}: add more nodes in the same change, or lower --replicas"
        )
    if tuple(each for each in after.members if each.region != change.name) != before.members:
        raise InvalidChange(f"change the nodes of other regions after adding region {change.name}")


def _check_idle(topology: Topology, action: str) -> None:
    check_regions_joined(topology, action)
    is_joined = all(member.state is MemberState.JOINED for member in topology.members)
    if topology.transfers or topology.goals or topology.altering or not is_joined:
        raise InvalidChange(
            f"cannot {action} while replicas are moving or a keyspace is being altered: wait "
            "until that is done, or cancel it (kvnode transfers)",
            Reason.CHANGE_IN_PROGRESS,
        )


def _rehomed(topology: Topology, change: RemoveRegion, remaining: Sequence[str]) -> Topology:
    if change.home and change.home not in remaining:
        raise InvalidChange(
            f"--home must be a remaining region ({listed(remaining)}), not {change.home}"
        )
    homeless = [each for each in topology.keyspaces if topology.home_of(each) == change.name]
    if homeless and not change.home:
        raise InvalidChange(
            f"region {change.name} is the home of keyspace {homeless[0].name}: name the new "
            f"home, such as --home {remaining[0]}"
        )
    keyspaces = (replace(k, home=change.home) if k in homeless else k for k in topology.keyspaces)
    return replace(topology, keyspaces=tuple(keyspaces))


def _without_lost(
    topology: Topology, name: str, remaining: Sequence[Region], epoch: int
) -> Topology:
    """Remove a lost region's nodes and positions. Every other region with positions stays.

    Keyspaces keep their r as far as the new n allows, because a majority of the remaining replicas
    could miss a write that a global quorum has acknowledged.
    """

    def shortened(owners: PreferenceList) -> PreferenceList:
        return arranged(owners, remaining, topology.region_of)

    lists = PreferenceLists(topology, epoch)
    lists.read = [*map(shortened, lists.read)]
    lists.goals = {partition: shortened(goal) for partition, goal in lists.goals.items()}
    lists.moving = {p: t._replace(owners=shortened(t.owners)) for p, t in lists.moving.items()}
    n = total_replicas(remaining)
    r = min(n, max(topology.replicas // 2 + 1, *(each.r for each in topology.keyspaces)))
    regions = {region.name: region for region in topology.regions}
    regions |= {region.name: region._replace(state=RegionState.JOINED) for region in remaining}
    regions[name] = Region(name, 0, RegionState.LEAVING)
    return lists.built(
        members=tuple(member for member in topology.members if member.region != name),
        regions=tuple(regions.values()),
        keyspaces=tuple(
            replace(each, n=n, r=r, w=n // 2 + 1, other=None, stage=None, since=epoch)
            for each in topology.keyspaces
        ),
    )
