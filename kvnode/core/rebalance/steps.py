"""Which steps of partitions that move are due: everything can be told from the topology, so whoever
is up goes on with it.

    settled --a goal, and room--> filling --newcomers proven--> handing over --no old read--.
       ^------------------------------------------------------------------------------------'

Laws: a step is taken once its condition holds, and never before; all that are due share one epoch;
who dies as a newcomer holds up its own partitions alone; a member fills as many at a time as the
window holds, one at least, and none for which it has no room; none begins while a keyspace gets
other numbers, whose steps are taken here, too. Members join and leave by the same steps.
Tests: tests/unit/core/rebalance/test_steps.py, tests/property/test_transfer_laws.py.
Left out: who takes the steps (kvnode.core.rebalance.driver), copying.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple

from kvnode.core.constants import TRANSFER_ROOM, TRANSFER_WINDOW_BYTES
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import PreferenceLists, terms_after
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, Member, MemberState, Row, TransferStage


def is_moving(topology: Topology) -> bool:
    """Say whether any step is left to take, now or later."""
    is_still = all(member.state is MemberState.JOINED for member in topology.members)
    return bool(topology.transfers or topology.goals or topology.altering) or not is_still


def due(topology: Topology, view: ClusterView) -> Topology | None:
    """Return the next epoch with all steps that are due; None: there are none.

    Cost: O(partitions) where anything moves.
    """
    if not is_moving(topology):
        return None
    if topology.altering and (following := replication_change.step(topology, view)) is not None:
        return following
    rows = PreferenceLists(topology, topology.epoch + 1)
    _end_stages(topology, view, rows)
    _begin(topology, view, rows)
    members = _members(topology, view, rows)
    if members == topology.members and rows.is_as_before():
        return None
    terms = terms_after(topology, topology.terms, rows.read, rows.moving, rows.epoch)
    return rows.built(epoch=rows.epoch, members=members, terms=terms)


def newcomers(read: Row, goal: Row) -> tuple[int, ...]:
    """Return who has a place in the one row and none in the other, which is read."""
    return tuple(number for number in goal if number not in read and number != NOBODY)


def _end_stages(topology: Topology, view: ClusterView, rows: PreferenceLists) -> None:
    for transfer in topology.transfers:
        partition = transfer.partition
        if view.unproven(topology, partition):
            continue
        if transfer.stage is TransferStage.HANDING_OVER:
            if not view.late(topology, partition):
                del rows.moving[partition]
        elif rows.is_same(rows.read[partition], transfer.row):
            rows.read[partition] = rows.moving.pop(partition).row
        else:
            rows.hand_over(partition)


# --- beginnings -----------------------------------------------------------------------------------


class BlockReason(Enum):
    """Why a partition does not begin to move."""

    AWAY = auto()
    """A newcomer does not answer."""
    NO_ROOM = auto()
    """A newcomer's disk is too full."""
    BUSY = auto()
    """A newcomer fills others first."""


class TransferBlocker(NamedTuple):
    """Who holds up a partition, and why."""

    number: int
    reason: BlockReason


class TransferStarter:
    """Lets partitions begin, one after another."""

    __slots__ = ("_copy_bytes", "_filling", "_view")

    def __init__(self, view: ClusterView, copy_bytes: int, filling: Iterable[int]) -> None:
        """Begin with what fills already: each member that does, once for each partition."""
        self._view = view
        self._copy_bytes = copy_bytes
        self._filling = Counter(filling)

    def obstacle(self, newcomers: Iterable[int]) -> TransferBlocker | None:
        """Return what holds up a partition with these newcomers; None: nothing."""
        for number in newcomers:
            if not self._view.is_here(number):
                return TransferBlocker(number, BlockReason.AWAY)
            copies = self._filling[number] + 1
            if not self._has_room(number, copies):
                return TransferBlocker(number, BlockReason.NO_ROOM)
            if copies > 1 and copies * self._copy_bytes > TRANSFER_WINDOW_BYTES:
                return TransferBlocker(number, BlockReason.BUSY)
        return None

    def begin(self, newcomers: Iterable[int]) -> None:
        """A partition begins."""
        self._filling.update(newcomers)

    def _has_room(self, number: int, copies: int) -> bool:
        need = TRANSFER_ROOM * copies * self._copy_bytes + self._view.min_free_bytes
        return not self._copy_bytes or self._view.standings[number].free_bytes >= need


def _begin(topology: Topology, view: ClusterView, rows: PreferenceLists) -> None:
    for partition, goal, obstacle in [*openings(topology, view, rows)]:
        if rows.is_same(rows.read[partition], goal):
            rows.read[partition] = goal  # another order, which moves nothing
        elif obstacle is None and not (topology.is_paused or topology.altering):
            rows.fill(partition, goal)
        else:
            continue
        del rows.goals[partition]


def openings(
    topology: Topology, view: ClusterView, rows: PreferenceLists
) -> Iterator[tuple[int, Row, TransferBlocker | None]]:
    """Yield each partition that could begin to move: its next row, and what holds it up."""
    filling = [
        number
        for partition, transfer in rows.moving.items()
        if transfer.stage is TransferStage.FILLING
        for number in topology.newcomers(partition)
    ]
    beginnings = TransferStarter(view, view.copy_bytes(topology), filling)
    for partition in sorted(rows.goals):
        if partition in rows.moving or topology.transfer(partition) is not None:
            continue  # who leaves with this epoch, and is to return, must be new then
        read = rows.read[partition]
        goal = rows.ordered(rows.goals[partition], read)
        if goal[0] == NOBODY:
            continue  # until somebody has joined who can take the first place
        new = newcomers(read, goal)
        obstacle = beginnings.obstacle(new)
        if obstacle is None:
            beginnings.begin(new)
        yield partition, goal, obstacle


# --- members --------------------------------------------------------------------------------------


def _members(topology: Topology, view: ClusterView, rows: PreferenceLists) -> tuple[Member, ...]:
    """Return the members: who has its partitions has joined; who holds nothing has left, unless too
    few voters would answer without it to decide anything more."""
    arriving, holding = _arriving(topology, rows), _holding(rows)
    everyone = tuple(
        replace(member, state=MemberState.JOINED)
        if member.state is MemberState.JOINING
        and member.number not in arriving
        and view.is_here(member.number)
        else member
        for member in topology.members
    )
    left = tuple(
        member
        for member in everyone
        if member.stays
        or member.number in holding
        or not view.is_empty_handed(topology, member.number)
    )
    return left if view.reaches_most(left) else everyone


def _arriving(topology: Topology, rows: PreferenceLists) -> set[int]:
    """Return who has yet to get a partition."""
    found = {each for at, goal in rows.goals.items() for each in newcomers(rows.read[at], goal)}
    for partition, transfer in rows.moving.items():
        if transfer == topology.transfer(partition):
            found.update(topology.newcomers(partition))
        elif transfer.stage is TransferStage.FILLING:
            found.update(newcomers(rows.read[partition], transfer.row))
    return found


def _holding(rows: PreferenceLists) -> set[int]:
    moving = (transfer.row for transfer in rows.moving.values())
    return {number for row in (*rows.read, *moving, *rows.goals.values()) for number in row}
