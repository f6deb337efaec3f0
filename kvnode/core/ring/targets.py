"""Computes the target preference lists after a membership change.

Partitions are reassigned starting from where they are or will be, so that as little as possible
moves. A partition that is filling continues if its new replicas are still wanted. Otherwise it
reverts and gets its target later.

Other nodes take a lost member's positions immediately. They enter the list that reads use, and are
unproven until they have caught up, like a member whose disk was wiped.

The targets are the result of `assign`, except that no owner moves up to a position for a keyspace
whose data it lacks. If keyspaces have different n, changing a rack can leave the replicas of those
with a smaller n in one rack.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from kvnode.core.ring.assignment.ownership import assign
from kvnode.core.ring.errors import InvalidChange
from kvnode.core.ring.membership import MembershipEditor
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, Member, OwnerTerm, Row, Transfer, TransferStage
from kvproto.formatting import listed

Place = tuple[int, int]
"""A (partition, owner's node number) pair."""

_NAMED_MAX = 5
"""The most partitions that an error message lists by number."""


def aimed(topology: Topology, membership: MembershipEditor, epoch: int) -> Topology:
    """Return the topology with the edited members, and with the target preference lists to which
    the partitions must move as a result.

    Raises:
        InvalidChange: Too few nodes would remain, or data could be lost.
    """
    membership.check(topology)
    rows = PreferenceLists(topology, epoch)
    terms = {(each.partition, each.owner): each.epoch for each in topology.terms}
    if membership.is_cancelled:
        _cancel(rows)
        membership.on_cancelled(_holders(rows), topology.replicas)
    if membership.is_dealt_anew or membership.successors:
        wanted = _wanted(topology, rows, membership)
        if membership.lost:
            if not membership.accepts_loss:
                _check_losses(topology, membership.lost)
            terms |= _strike(rows, membership.lost, wanted)
        _aim(rows, wanted)
    return rows.built(
        members=membership.members,
        next_number=membership.next_number,
        is_paused=membership.is_paused,
        terms=tuple(OwnerTerm(*place, began) for place, began in terms.items()),
    )


def _cancel(rows: PreferenceLists) -> None:
    """Cancel all planned moves, and the transfers whose new replicas are still receiving data.

    Nodes that have replaced lost members keep their positions.
    """
    rows.goals.clear()
    for partition, transfer in [*rows.moving.items()]:
        if transfer.stage is TransferStage.FILLING and transfer.row != rows.read[partition]:
            del rows.moving[partition]


def _holders(rows: PreferenceLists) -> dict[int, None]:
    moving = (transfer.row for transfer in rows.moving.values())
    return dict.fromkeys(number for row in (*rows.read, *moving) for number in row)


def _wanted(
    topology: Topology, rows: PreferenceLists, membership: MembershipEditor
) -> Sequence[Row]:
    """Return the wanted owners of each partition."""
    heirs = membership.successors
    partitions = range(topology.partitions)
    # Without a reassignment, each replacement node simply takes the replaced node's positions.
    if not membership.is_dealt_anew:
        return [_renamed(rows.goals.get(each) or rows.end(each), heirs) for each in partitions]
    owning = [member for member in membership.members if member.owns]
    numbers = {member.number for member in owning}
    ends = []
    for partition in partitions:
        read, end = rows.read[partition], _renamed(rows.end(partition), heirs)
        is_of_use = all(number in numbers or number in read for number in end)
        row = end if is_of_use else _renamed(read, heirs)
        # Rotate the list before assigning. If several owners are equally overloaded, `assign` takes
        # the replica from the first, and a new node inherits that position. Without the rotation,
        # the new node would be first in most preference lists.
        turn = 0 if rows.is_free else partition % len(row)
        ends.append(row[turn:] + row[:turn])
    return assign(ends, owning, partitions=topology.partitions, replicas=topology.replicas)


def _renamed(row: Row, heirs: Mapping[int, int]) -> Row:
    return tuple(heirs.get(number, number) for number in row) if heirs else row


def _aim(rows: PreferenceLists, wanted: Sequence[Row]) -> None:
    """Set each partition's target preference list to its wanted owners.

    Raises:
        InvalidChange: The first position of a list would be vacant.
    """
    for partition, row in enumerate(wanted):
        read, end = rows.read[partition], rows.end(partition)
        if any(number not in row and number not in read for number in end):
            # Cancel the transfer, because it streams to a node that is no longer a wanted owner.
            del rows.moving[partition]
            end = read
        goal = rows.ordered(row, end)
        if goal[0] == NOBODY:
            text = "too few nodes would remain for the keyspaces with a smaller n than others"
            raise InvalidChange(f"{text}: add a node first")
        if goal == end:
            rows.goals.pop(partition, None)
        else:
            rows.goals[partition] = goal


# --- lost replicas --------------------------------------------------------------------------------


def at_risk(topology: Topology, lost: Mapping[int, Member]) -> list[int]:
    """Return the partitions in which the lost members may have held every copy of a write.

    An acknowledged write is on w owners, and pending replicas may not have it yet.
    """
    return [
        partition
        for partition, row in enumerate(topology.owner_numbers)
        if any(number in lost for number in row) and _is_at_risk(topology, partition, lost)
    ]


def _check_losses(topology: Topology, lost: Mapping[int, Member]) -> None:
    """Check that other nodes have every acknowledged write of the lost members.

    Raises:
        InvalidChange: Some writes may exist only on them.
    """
    if risky := at_risk(topology, lost):
        names = listed([member.id for member in lost.values()])
        more = f" and {len(risky) - _NAMED_MAX:,} more" if len(risky) > _NAMED_MAX else ""
        where = ", ".join(map(str, risky[:_NAMED_MAX])) + more
        raise InvalidChange(
            f"{names} may have held the only copies of some writes, in partitions {where}: "
            "start any of these nodes that still can, or accept losing those writes with "
            "--accept-loss"
        )


def _is_at_risk(topology: Topology, partition: int, lost: Mapping[int, Member]) -> bool:
    row = topology.owner_numbers[partition]
    unsure = {NOBODY, *lost, *topology.newcomers(partition)}
    return any(
        any(number in lost for number in row[: keyspace.n])
        and sum(number in unsure for number in row[: keyspace.n]) >= keyspace.w
        for keyspace in topology.keyspaces
    )


def _strike(
    rows: PreferenceLists, lost: Mapping[int, Member], wanted: Sequence[Row]
) -> dict[Place, int]:
    """Replace the lost members in all preference lists immediately.

    Returns the epoch in which each replacement's ownership (term) begins, by (partition, node). A
    replacement starts a new term, and so must catch up again, even if it was already receiving the
    partition. It may lack writes that the lost member acknowledged after it had caught up.
    """
    terms: dict[Place, int] = {}
    for partition, read in enumerate(rows.read):
        transfer = rows.moving.get(partition)
        other = transfer.row if transfer else ()
        if not any(number in lost for number in read + other):
            continue
        # Prefer replacements that are not part of the partition's running transfer, because those
        # would have to start catching up again.
        heirs = sorted(wanted[partition], key=other.__contains__)
        rows.read[partition] = now = _healed(read, lost, heirs)
        new = [number for number in now if number not in (NOBODY, *read)]
        terms |= {(partition, number): rows.epoch for number in new}
        if transfer and transfer.stage is TransferStage.HANDING_OVER:
            rows.moving[partition] = transfer._replace(row=_healed(other, lost, now))
        elif now != read:
            since = transfer.since if transfer and other == read else rows.epoch
            rows.moving[partition] = Transfer(partition, now, TransferStage.FILLING, since)
        else:
            del rows.moving[partition]
    return terms


def _healed(row: Row, lost: Mapping[int, Member], heirs: Iterable[int]) -> Row:
    """Return the preference list with the lost members' positions given to the candidates in
    `heirs`.
    """
    result = [NOBODY if number in lost else number for number in row]
    for heir in heirs:
        if heir not in result and NOBODY in result:
            result[result.index(NOBODY)] = heir
    if result[0] == NOBODY:
        # The first position must not be vacant, so move the next owner up. That is safe: any data
        # that this owner lacks is on no remaining node either.
        first = next(at for at, held in enumerate(result) if held != NOBODY)
        result[0], result[first] = result[first], NOBODY
    return tuple(result)
