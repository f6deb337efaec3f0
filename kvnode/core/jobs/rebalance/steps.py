"""Computes which rebalancing steps are due.

The steps follow from the topology and the members' status reports alone, so any member can continue
a rebalancing. A partition passes through these stages:

- Waiting: the partition has a target preference list, and waits until its new replicas have space.
- FILLING: the new replicas receive the partition's data.
- HANDING_OVER: the new replicas have caught up (are proven), and reads switch to the new list.
- Done: the old list is dropped once no node can still read from it. The partition waits again if it
  needs several transfers to reach its target (kvnode.core.ring.routes).

Invariants:
- All due steps are combined into one epoch.
- A pending replica that is down blocks only its own partitions.
- A trade of positions returns to waiting while an owner is down. It could not finish, and it keeps
  the promoted owner from serving as a fallback node.
- A node receives as many partitions at once as fit into `TRANSFER_WINDOW_BYTES`, and at least one,
  but none for which it lacks disk space.
- No partition starts to move while a keyspace's n, r or w is changing.

This includes the steps of such keyspace changes, and of members and regions that join and leave.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple

from kvnode.core.constants import DEPARTED_MAX, TRANSFER_ROOM, TRANSFER_WINDOW_BYTES
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import PreferenceLists, terms_after
from kvnode.core.ring.region_layout import changing_region
from kvnode.core.ring.regions import stages
from kvnode.core.ring.routes import Leg, Router
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import (
    VACANT,
    JournalEnd,
    Member,
    MemberState,
    PreferenceList,
    RegionState,
    TransferStage,
    moved_up,
)


def is_moving(topology: Topology) -> bool:
    """Return whether any rebalancing, keyspace change, join or departure is unfinished."""
    is_still = all(member.state is MemberState.JOINED for member in topology.members)
    if topology.is_multi_region and changing_region(topology):
        return True
    return bool(topology.transfers or topology.goals or topology.altering) or not is_still


def due(topology: Topology, view: ClusterView) -> Topology | None:
    """Return the next topology with all due steps applied, or None if no step is due.

    This costs O(partitions) while anything is moving.
    """
    if not is_moving(topology):
        return None
    if (following := stages.step(topology, view)) is not None:
        return following
    if topology.altering and (following := replication_change.step(topology, view)) is not None:
        return following
    rows = PreferenceLists(topology, topology.epoch + 1)
    _end_stages(topology, view, rows)
    _begin(topology, view, rows)
    members = _members(topology, view, rows)
    if members == topology.members and rows.is_unchanged():
        return None
    terms = terms_after(topology, topology.terms, rows.read, rows.moving, rows.epoch)
    departed = final_positions(topology, view, members)
    return rows.built(epoch=rows.epoch, members=members, terms=terms, departed=departed)


def newcomers(read: PreferenceList, goal: PreferenceList) -> tuple[int, ...]:
    """Return the nodes that are in the target preference list but not in the current one."""
    return tuple(number for number in goal if number not in read and number != VACANT)


def _end_stages(topology: Topology, view: ClusterView, rows: PreferenceLists) -> None:
    for transfer in topology.transfers:
        partition = transfer.partition
        owners = topology.current_replicas(partition, topology.replicas)
        if topology.promoted(partition) and not all(map(view.is_reporting, owners)):
            rows.goals.setdefault(partition, rows.moving.pop(partition).owners)
            continue
        if view.unproven(topology, partition):
            continue
        if transfer.stage is TransferStage.HANDING_OVER:
            if not view.late(topology, partition):
                del rows.moving[partition]
        elif rows.is_same(rows.read[partition], transfer.owners):
            rows.read[partition] = rows.moving.pop(partition).owners
        else:
            rows.hand_over(partition)


# --- starting transfers ---------------------------------------------------------------------------


class BlockReason(Enum):
    """The reason why a partition cannot start to move."""

    AWAY = auto()
    """A new replica, or an owner that the transfer needs, is unreachable."""
    NO_ROOM = auto()
    """A new replica has too little free disk space."""
    BUSY = auto()
    """A new replica is still receiving other partitions."""


class TransferBlocker(NamedTuple):
    """The node that blocks a partition's transfer, and the reason."""

    number: int
    reason: BlockReason


class TransferStarter:
    """Decides which partition transfers may start, given each receiving node's free disk space and
    its limit on concurrently received bytes.
    """

    __slots__ = ("_copy_bytes", "_filling", "_view")

    def __init__(self, view: ClusterView, copy_bytes: int, filling: Iterable[int]) -> None:
        """Start with the transfers that are already running.

        `filling` contains each receiving node's number once for every partition that the node is
        receiving.
        """
        self._view = view
        self._copy_bytes = copy_bytes
        self._filling = Counter(filling)

    def obstacle(
        self, newcomers: Iterable[int], *, sources: Iterable[int] = ()
    ) -> TransferBlocker | None:
        """Return what blocks a transfer to these nodes, or None if it can start.

        `sources` are the owners without which the transfer could not finish.
        """
        for number in sources:
            if not self._view.is_reporting(number):
                return TransferBlocker(number, BlockReason.AWAY)
        for number in newcomers:
            if not self._view.is_reporting(number):
                return TransferBlocker(number, BlockReason.AWAY)
            copies = self._filling[number] + 1
            if not self._has_space(number, copies):
                return TransferBlocker(number, BlockReason.NO_ROOM)
            if copies > 1 and copies * self._copy_bytes > TRANSFER_WINDOW_BYTES:
                return TransferBlocker(number, BlockReason.BUSY)
        return None

    def begin(self, newcomers: Iterable[int]) -> None:
        """Count a transfer to these nodes as started."""
        self._filling.update(newcomers)

    def _has_space(self, number: int, copies: int) -> bool:
        need = TRANSFER_ROOM * copies * self._copy_bytes + self._view.min_free_bytes
        return not self._copy_bytes or self._view.statuses[number].free_bytes >= need


def _begin(topology: Topology, view: ClusterView, rows: PreferenceLists) -> None:
    for partition, (goal, is_last), obstacle in [*openings(topology, view, rows)]:
        if rows.is_same(rows.read[partition], goal):
            rows.read[partition] = goal  # Only the order of the replicas changes, so no data moves.
        elif obstacle is None and not (topology.is_paused or topology.altering):
            rows.fill(partition, goal)
        else:
            continue
        if is_last:
            del rows.goals[partition]


def openings(
    topology: Topology, view: ClusterView, rows: PreferenceLists
) -> Iterator[tuple[int, Leg, TransferBlocker | None]]:
    """Yield each partition that is waiting to move, with its next list and any blocker."""
    filling = [
        number
        for partition, transfer in rows.moving.items()
        if transfer.stage is TransferStage.FILLING
        for number in topology.pending_replicas(partition)
    ]
    beginnings = TransferStarter(view, view.copy_bytes(topology), filling)
    router = Router(topology, rows)
    for partition in sorted(rows.goals):
        if partition in rows.moving or topology.transfer(partition) is not None:
            # The partition's previous transfer is running or only just ending. Wait for a later
            # epoch, so that a node that leaves the preference list now counts as a new replica if
            # it returns.
            continue
        read = rows.read[partition]
        leg = router.next_leg(partition)
        if leg.owners[0] == VACANT:
            # The first position of the target preference list is vacant. Wait until a node joins
            # that can take that position.
            continue
        promoted = () if rows.is_same(read, leg.owners) else moved_up(read, leg.owners)
        new = promoted or newcomers(read, leg.owners)
        sources = [number for number in read if number != VACANT] if promoted else []
        obstacle = beginnings.obstacle(new, sources=sources)
        if obstacle is None:
            beginnings.begin(new)
        yield partition, leg, obstacle


# --- members --------------------------------------------------------------------------------------


def _members(topology: Topology, view: ClusterView, rows: PreferenceLists) -> tuple[Member, ...]:
    """Return the members after applying the joins and departures that are due.

    A joining node becomes a full member once it has received its partitions. A departing node is
    removed once it holds no data, unless the remaining voters would then lack a reachable majority.
    """
    arriving, holding = _arriving(topology, rows), _holding(rows)
    changing = {each.name for each in topology.regions if each.state is not RegionState.JOINED}
    everyone = tuple(
        replace(member, state=MemberState.JOINED)
        if member.state is MemberState.JOINING
        and member.number not in arriving
        and member.region not in changing
        and view.is_reporting(member.number)
        else member
        for member in topology.members
    )
    left = tuple(
        member
        for member in everyone
        if member.stays or member.number in holding or not view.is_drained(topology, member.number)
    )
    return left if view.reaches_majority(left) else everyone


def final_positions(
    topology: Topology, view: ClusterView, remaining: tuple[Member, ...]
) -> tuple[JournalEnd, ...]:
    """Return the journal ends of former members, including those that are removed now."""
    numbers = {member.number for member in remaining}
    removed = [member.number for member in topology.members if member.number not in numbers]
    ends = [end for number in removed if (end := view.statuses[number].journal_end)]
    return (*topology.departed, *ends)[-DEPARTED_MAX:]


def _arriving(topology: Topology, rows: PreferenceLists) -> set[int]:
    """Return the nodes that have yet to receive a partition."""
    found = {each for at, goal in rows.goals.items() for each in newcomers(rows.read[at], goal)}
    for partition, transfer in rows.moving.items():
        if transfer == topology.transfer(partition):
            found.update(topology.pending_replicas(partition))
        elif transfer.stage is TransferStage.FILLING:
            found.update(newcomers(rows.read[partition], transfer.owners))
    return found


def _holding(rows: PreferenceLists) -> set[int]:
    moving = (transfer.owners for transfer in rows.moving.values())
    return {number for row in (*rows.read, *moving, *rows.goals.values()) for number in row}
