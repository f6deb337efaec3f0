"""Which rows to aim at once members have changed, and what becomes of what moves already.

Shares are dealt anew from the rows where things are or will be, so as little as possible moves. A
partition that fills goes on if its newcomers are wanted still; else it goes back, and gets its goal
later. Where copies are lost, others take their places at once: newcomers in the row that is read,
in doubt until they have proven themselves, as a member is whose disk was wiped.

Laws: the goals are what `assign` gives for the members, but for the order in a row, which moves
nobody forward to a keyspace of which it has no copy; whoever is lost is in no row.
Tests: tests/unit/core/ring/test_targets.py, tests/property/test_transfer_laws.py. Left out: when
copies begin to move (kvnode.core.rebalance.steps); a rack that changes where keyspaces have
different n may leave the copies of the smaller ones in one rack.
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
"""A partition, and who holds it."""

_NAMED_MAX = 5
"""Partitions that a refusal names; more are counted."""


def aimed(topology: Topology, membership: MembershipEditor, epoch: int) -> Topology:
    """Return the topology with these members, and rows as they ask for. Raises: Impossible."""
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
    """Have nothing begin, and what fills go back; newcomers in a row that is read stay in it."""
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
    """Return who is to own each partition."""
    heirs = membership.successors
    partitions = range(topology.partitions)
    if not membership.is_dealt_anew:  # then each place is as it was to be, under another name
        return [_renamed(rows.goals.get(each) or rows.end(each), heirs) for each in partitions]
    owning = [member for member in membership.members if member.owns]
    numbers = {member.number for member in owning}
    ends = []
    for partition in partitions:
        read, end = rows.read[partition], _renamed(rows.end(partition), heirs)
        is_of_use = all(number in numbers or number in read for number in end)
        row = end if is_of_use else _renamed(read, heirs)
        # Of equals the first gives its place up, and where places are kept a newcomer gets it: it
        # would come first in most rows.
        turn = 0 if rows.is_free else partition % len(row)
        ends.append(row[turn:] + row[:turn])
    return assign(ends, owning, partitions=topology.partitions, replicas=topology.replicas)


def _renamed(row: Row, heirs: Mapping[int, int]) -> Row:
    return tuple(heirs.get(number, number) for number in row) if heirs else row


def _aim(rows: PreferenceLists, wanted: Sequence[Row]) -> None:
    """Have each partition get the row that is wanted, as soon as it can. Raises: Impossible."""
    for partition, row in enumerate(wanted):
        read, end = rows.read[partition], rows.end(partition)
        if any(number not in row and number not in read for number in end):
            del rows.moving[partition]  # it fills somebody who is not wanted
            end = read
        goal = rows.ordered(row, end)
        if goal[0] == NOBODY:
            text = "too few nodes would be left for keyspaces that have fewer copies than others"
            raise InvalidChange(f"{text}: add one first")
        if goal == end:
            rows.goals.pop(partition, None)
        else:
            rows.goals[partition] = goal


# --- copies that are lost -------------------------------------------------------------------------


def at_risk(topology: Topology, lost: Mapping[int, Member]) -> list[int]:
    """Return the partitions in which the lost ones may have held all copies of a write that was
    acknowledged: those are at w owners, and newcomers may not have them yet."""
    return [
        partition
        for partition, row in enumerate(topology.owner_numbers)
        if any(number in lost for number in row) and _is_at_risk(topology, partition, lost)
    ]


def _check_losses(topology: Topology, lost: Mapping[int, Member]) -> None:
    """See that others have what the lost ones held. Raises: Impossible."""
    if risky := at_risk(topology, lost):
        names = listed([member.id for member in lost.values()])
        more = f" and {len(risky) - _NAMED_MAX:,} more" if len(risky) > _NAMED_MAX else ""
        where = ", ".join(map(str, risky[:_NAMED_MAX])) + more
        raise InvalidChange(
            f"{names} may have held the only copies of some writes, in partitions {where}: start "
            "what can still be started, or give them up with --accept-loss"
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
    """Have others take the places of the lost ones now, in all rows. Returns their terms.

    Each begins anew, also who fills the partition already: it may lack what the lost one had
    acknowledged since it was proven.
    """
    terms: dict[Place, int] = {}
    for partition, read in enumerate(rows.read):
        transfer = rows.moving.get(partition)
        other = transfer.row if transfer else ()
        if not any(number in lost for number in read + other):
            continue
        heirs = sorted(wanted[partition], key=other.__contains__)  # holders last: they begin anew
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
    """Return the row with heirs in the places of the lost, as far as there are any."""
    result = [NOBODY if number in lost else number for number in row]
    for heir in heirs:
        if heir not in result and NOBODY in result:
            result[result.index(NOBODY)] = heir
    if result[0] == NOBODY:
        # Nobody before the first who is left has anything: whatever it lacks there is lost.
        first = next(at for at, held in enumerate(result) if held != NOBODY)
        result[0], result[first] = result[first], NOBODY
    return tuple(result)
