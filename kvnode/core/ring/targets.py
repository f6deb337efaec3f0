"""Computes the target preference lists after a membership change.

Partitions are reassigned starting from where they are or will be, so that as little as possible
moves. A partition that is filling continues if its new replicas are still wanted. Otherwise it
reverts and gets its target later.

Other nodes take a lost member's positions immediately. They enter the list that reads use, and are
unproven until they have caught up, like a member whose disk was wiped.

The targets are the result of `place`. If keyspaces have different n, an owner that stays keeps its
position, unless a prefix of the list would then span too few racks or contain a vacancy. A
partition reaches such a target in several transfers (kvnode.core.ring.routes).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from kvnode.core.ring.assignment.components import by_region, connected
from kvnode.core.ring.assignment.positions import with_even_positions, with_racks_first
from kvnode.core.ring.assignment.regions import assign_regions
from kvnode.core.ring.errors import InvalidChange
from kvnode.core.ring.member_status import Unproven
from kvnode.core.ring.membership import MembershipEditor
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.quorums import Quorum, region_quorums
from kvnode.core.ring.region_layout import arranged, placed_regions
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import (
    VACANT,
    Member,
    OwnerTerm,
    PreferenceList,
    RegionState,
    Transfer,
    TransferStage,
)
from kvnode.core.ring.vacancies import vacancies_last
from kvproto.text.formatting import FEW, listed

Place = tuple[int, int]
"""A (partition, owner's node number) pair."""
Refill = Callable[[PreferenceList, Iterable[int]], PreferenceList]
"""Gives the lost members' positions in a list to the first suitable candidates."""

_NAMED_MAX = 5
"""The most partitions that an error message lists by number."""


def with_targets(topology: Topology, membership: MembershipEditor, epoch: int) -> Topology:
    """Return the topology with the edited members, and with the target preference lists to which
    the partitions must move as a result.

    Raises:
        InvalidChange: Too few nodes would remain, or data could be lost.
    """
    membership.check(topology)
    lists = PreferenceLists(topology, epoch)
    terms = {(each.partition, each.owner): each.epoch for each in topology.terms}
    if membership.is_cancelled:
        _cancel(lists)
        replicas = {region.name: region.replicas for region in placed_regions(topology)}
        membership.on_cancelled(_all_replicas(lists), replicas)
    if membership.needs_reassignment or membership.successors:
        wanted, refill = _wanted(topology, lists, membership), _refill(topology, membership)
        if topology.is_multi_region:
            wanted = [refill(owners, ()) for owners in wanted]
        if membership.lost:
            if not membership.accepts_loss:
                _check_losses(topology, membership.lost, membership.unproven)
            terms |= _replace_lost(lists, membership.lost, wanted, refill)
        _set_targets(lists, wanted, membership)
    return lists.built(
        members=membership.members,
        next_number=membership.next_number,
        is_paused=membership.is_paused,
        terms=tuple(OwnerTerm(*place, began) for place, began in terms.items()),
    )


def _cancel(lists: PreferenceLists) -> None:
    """Cancel all planned moves, and the transfers whose new replicas are still receiving data.

    Nodes that have replaced lost members keep their positions.
    """
    lists.goals.clear()
    for partition, transfer in [*lists.moving.items()]:
        if transfer.stage is TransferStage.FILLING and transfer.owners != lists.read[partition]:
            del lists.moving[partition]


def _all_replicas(lists: PreferenceLists) -> dict[int, None]:
    moving = (transfer.owners for transfer in lists.moving.values())
    return dict.fromkeys(number for owners in (*lists.read, *moving) for number in owners)


def _wanted(
    topology: Topology, lists: PreferenceLists, membership: MembershipEditor
) -> Sequence[PreferenceList]:
    """Return the wanted owners of each partition."""
    replacements = membership.successors
    partitions = range(topology.partitions)
    targets = [
        _renamed(lists.goals.get(each) or lists.end(each), replacements) for each in partitions
    ]
    # Without a reassignment, each replacement node simply takes the replaced node's positions.
    if not membership.needs_reassignment:
        return targets
    owning = [member for member in membership.members if member.owns]
    numbers = {member.number for member in owning}
    ends = []
    for partition in partitions:
        read, end = lists.read[partition], _renamed(lists.end(partition), replacements)
        is_still_wanted = all(number in numbers or number in read for number in end)
        owners = end if is_still_wanted else _renamed(read, replacements)
        # Rotate the list before assigning. If several owners are equally overloaded, `assign` takes
        # the replica from the first, and a new node inherits that position. Without the rotation,
        # the new node would be first in most preference lists.
        turn = 0 if lists.is_free else partition % len(owners)
        ends.append(owners[turn:] + owners[:turn])
    # The groups come from the targets, so that a change continues the splits and merges of earlier
    # changes that are still in progress.
    region_of = topology.region_of | {member.number: member.region for member in membership.members}
    groups = by_region(targets, region_of)
    wanted = assign_regions(
        ends,
        owning,
        placed_regions(topology),
        groups,
        partitions=topology.partitions,
        replicas=topology.replicas,
        splitting=membership.splitting,
        has_smaller_n=topology.has_smaller_n,
    )
    if membership.only_regroups and all(
        len(found) <= len(groups[name]) for name, found in by_region(wanted, region_of).items()
    ):
        return targets  # No group can be split, and no member's share has changed.
    if lists.is_free or topology.is_multi_region or len(connected(wanted, numbers)) == 1:
        return wanted
    held = [_renamed(lists.end(each), replacements) for each in partitions]
    return with_even_positions(wanted, held, {member.number: member.rack for member in owning})


def _renamed(owners: PreferenceList, replacements: Mapping[int, int]) -> PreferenceList:
    return tuple(replacements.get(number, number) for number in owners) if replacements else owners


def _set_targets(
    lists: PreferenceLists, wanted: Sequence[PreferenceList], membership: MembershipEditor
) -> None:
    """Set each partition's target preference list to its wanted owners.

    Raises:
        InvalidChange: The first position of a list would be vacant.
    """
    rack_of = {member.number: member.rack for member in membership.members}
    for partition, owners in enumerate(wanted):
        read, end = lists.read[partition], lists.end(partition)
        if any(number not in owners and number not in read for number in end):
            # Cancel the transfer, because it streams to a node that is no longer a wanted owner.
            del lists.moving[partition]
            end = read
        goal = lists.ordered(owners, end)
        if goal[0] == VACANT:
            text = "too few nodes would remain for the keyspaces with a smaller n than others"
            raise InvalidChange(f"{text}: add a node first")
        if lists.keeps_positions and VACANT in goal:
            goal = vacancies_last(goal)
        elif lists.keeps_positions:
            goal = with_racks_first(goal, end, rack_of)
        if goal == end:
            lists.goals.pop(partition, None)
        else:
            lists.goals[partition] = goal


# --- lost replicas --------------------------------------------------------------------------------


def at_risk(topology: Topology, lost: Mapping[int, Member], unproven: Unproven) -> list[int]:
    """Return the partitions in which the lost members may have held every copy of a write.

    An acknowledged write is on w owners or on a majority in one region. Pending replicas may not
    have it yet, and unproven ones may have lost it.
    """
    return [
        partition
        for partition, owners in enumerate(topology.owner_numbers)
        if any(number in lost for number in owners)
        and _keyspaces_at_risk(topology, partition, lost, unproven)
    ]


def _check_losses(topology: Topology, lost: Mapping[int, Member], unproven: Unproven) -> None:
    """Check that other nodes have every acknowledged write of the lost members.

    Raises:
        InvalidChange: Some writes may exist only on them.
    """
    if risky := at_risk(topology, lost, unproven):
        names = listed([member.id for member in lost.values()])
        where = listed(map(str, risky), _NAMED_MAX)
        behind = [
            member.id
            for member in topology.members
            if member.number not in lost
            and any(each in unproven.get(member.number, ()) for each in risky)
        ]
        cause = f", where {listed(behind)} may be missing data" if behind else ""
        affected = {
            name for each in risky for name in _keyspaces_at_risk(topology, each, lost, unproven)
        }
        raise InvalidChange(
            f"{names} may have held the only copies of some writes to "
            f"{listed(sorted(affected), FEW)}, in partitions {where}{cause}: start {names} if you "
            "can, or accept losing those writes with --accept-loss"
        )


def _keyspaces_at_risk(
    topology: Topology, partition: int, lost: Mapping[int, Member], unproven: Unproven
) -> list[str]:
    owners = topology.owner_numbers[partition]
    # A promoted owner has all the data of its current position.
    promoted = topology.promoted(partition)
    pending = [each for each in topology.pending_replicas(partition) if each not in promoted]
    behind = [each for each in owners if partition in unproven.get(each, ())]
    unsure = {VACANT, *lost, *pending, *behind}
    quorums = []
    regional = region_quorums(topology, owners)
    for region in topology.regions:
        if region.name in regional and region.state is not RegionState.JOINING:
            nodes, needed = regional[region.name]
            quorums.append(Quorum(arranged(nodes, [region], topology.region_of), needed))
    return [
        keyspace.name
        for keyspace in topology.keyspaces
        if any(
            each.count(lost) and each.count(unsure) >= each.needed
            for each in (Quorum(owners[: keyspace.n], keyspace.w), *quorums)
        )
    ]


def _replace_lost(
    lists: PreferenceLists,
    lost: Mapping[int, Member],
    wanted: Sequence[PreferenceList],
    refill: Refill,
) -> dict[Place, int]:
    """Replace the lost members in all preference lists immediately.

    Returns the epoch in which each replacement's ownership (term) begins, by (partition, node). A
    replacement starts a new term, and so must catch up again, even if it was already receiving the
    partition. It may lack writes that the lost member acknowledged after it had caught up.
    """
    terms: dict[Place, int] = {}
    for partition, read in enumerate(lists.read):
        transfer = lists.moving.get(partition)
        other = transfer.owners if transfer else ()
        if not any(number in lost for number in read + other):
            continue
        # Prefer replacements that are not part of the partition's running transfer, because those
        # would have to start catching up again.
        replacements = sorted(wanted[partition], key=other.__contains__)
        lists.read[partition] = now = refill(read, replacements)
        new = [number for number in now if number not in (VACANT, *read)]
        terms |= {(partition, number): lists.epoch for number in new}
        if transfer and transfer.stage is TransferStage.HANDING_OVER:
            lists.moving[partition] = transfer._replace(owners=refill(other, now))
        elif now != read:
            since = transfer.since if transfer and other == read else lists.epoch
            lists.moving[partition] = Transfer(partition, now, TransferStage.FILLING, since)
        else:
            del lists.moving[partition]
    return terms


def _refill(topology: Topology, membership: MembershipEditor) -> Refill:
    if not topology.is_multi_region:
        return lambda owners, candidates: _with_replacements(owners, membership.lost, candidates)
    regions = placed_regions(topology)
    region_of = {member.number: member.region for member in membership.members}
    return lambda owners, candidates: arranged((*owners, *candidates), regions, region_of)


def _with_replacements(
    owners: PreferenceList, lost: Mapping[int, Member], replacements: Iterable[int]
) -> PreferenceList:
    """Return the preference list with the lost members' positions given to the candidates in
    `replacements`.
    """
    result = [VACANT if number in lost else number for number in owners]
    for replacement in replacements:
        if replacement not in result and VACANT in result:
            result[result.index(VACANT)] = replacement
    if result[0] == VACANT:
        # The first position must not be vacant, so move the next owner up. That is safe: any data
        # that this owner lacks is on no remaining node either.
        first = next(at for at, held in enumerate(result) if held != VACANT)
        result[0], result[first] = result[first], VACANT
    return tuple(result)
