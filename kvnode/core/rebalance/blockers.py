"""What copies that move wait for, and for whom: in words for people.

Laws: whatever is left to do and is not due has a line; who holds it up is named, with a next step;
so has what was cancelled, where keyspaces lack copies by that.
Tests: tests/unit/core/rebalance/test_blockers.py. Left out: how far it is, which the topology says.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from kvnode.core.rebalance.steps import BlockReason, TransferBlocker, openings
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, Keyspace, TransferStage
from kvproto.formatting import count, listed, size


def waiting(topology: Topology, view: ClusterView) -> tuple[str, ...]:
    """Return a line for each reason; none where nothing is to move, or all that is left is due."""
    paused = topology.is_paused and topology.goals
    what = count(len(topology.goals), "partition")
    lines = [f"paused: {what} wait for kvnode transfers --resume"] if paused else []
    for keyspace in topology.altering:
        lines += _altering(topology, keyspace, view)
    lines += _newcomers(topology, view)
    lines += _old_owners(topology, view)
    lines += _members(topology, view)
    if not (topology.transfers or topology.goals or topology.altering):
        lines += [*_unmade(topology)] or _narrow(topology)
    return tuple(lines)


def _altering(topology: Topology, keyspace: Keyspace, view: ClusterView) -> Iterator[str]:
    """Say what keeps a keyspace from getting its numbers, or from forgetting the old ones."""
    what = f"keyspace {keyspace.name}"
    if topology.is_paused and keyspace.stage is TransferStage.FILLING:
        yield f"paused: {what} keeps its n, r and w until kvnode transfers --resume"
    unready = replication_change.unready(topology, keyspace, view)
    for number, times in sorted(unready.items(), key=lambda each: (view.is_here(each[0]), each)):
        name = _name(topology, number)
        if view.is_here(number):
            yield f"{name} has {count(times, 'partition')} of {what} to compare"
        else:
            cancel = keyspace.stage is TransferStage.FILLING
            ways = "start it, or kvnode transfers --cancel" if cancel else "start it"
            yield f"{name} does not answer, and {what} waits for it: {ways}; {_gone(name)}"
    if behind := replication_change.late(topology, keyspace, view):
        names = listed([_name(topology, number) for number in behind])
        yield f"{names} may not know yet how {what} is read: start who does not answer"


def _newcomers(topology: Topology, view: ClusterView) -> Iterator[str]:
    """Say who has yet to be there, to make room, or to be done."""
    obstacles: list[tuple[TransferBlocker, int]] = []
    for transfer in topology.transfers:
        for number in view.unproven(topology, transfer.partition):
            reason = BlockReason.BUSY if view.is_here(number) else BlockReason.AWAY
            obstacles.append((TransferBlocker(number, reason), transfer.partition))
    if not (topology.is_paused or topology.altering):
        for partition, _, obstacle in openings(
            topology, view, PreferenceLists(topology, topology.epoch + 1)
        ):
            if obstacle is not None:
                obstacles.append((obstacle, partition))
    first = dict(reversed(obstacles))
    for obstacle, times in Counter(obstacle for obstacle, _ in obstacles).items():
        name, what = _name(topology, obstacle.number), count(times, "partition")
        match obstacle.reason:
            case BlockReason.AWAY:
                ways = f"start it, or kvnode transfers --cancel; {_gone(name)}"
                yield f"{name} does not answer, and {what} wait for it: {ways}"
            case BlockReason.BUSY:
                yield f"{name} has {what} to fill"
            case BlockReason.NO_ROOM:
                free = size(view.standings[obstacle.number].free_bytes)
                need = size(view.copy_bytes(topology))
                where = f"partition {first[obstacle]} ({need})"
                yield f"{name} has no room for {where}: {free} free, {what} wait"


def _old_owners(topology: Topology, view: ClusterView) -> Iterator[str]:
    """Say who may still read by the rows that are handed over."""
    handed = [
        each.partition for each in topology.transfers if each.stage is TransferStage.HANDING_OVER
    ]
    for late, times in Counter(view.late(topology, each) for each in handed).items():
        if late:
            names = listed([_name(topology, number) for number in late])
            what = count(times, "partition")
            yield f"{names} may not know yet who owns {what}: start who does not answer"


def _unmade(topology: Topology) -> Iterator[str]:
    """Say where copies are missing that a member could hold: making them was cancelled."""
    could = min(sum(member.owns for member in topology.members), topology.replicas)
    rows = topology.owner_numbers
    if lacking := sum(sum(each != NOBODY for each in row) < could for row in rows):
        what = count(lacking, "partition")
        yield f"{what} with fewer than {could} copies: kvnode transfers --resume has them made"


def _narrow(topology: Topology) -> Iterator[str]:
    """Say which keyspaces lack copies although there are nodes for them: whoever holds copies of
    others alone moves forward to no lost one's place, which a new node takes."""
    owners = sum(member.owns for member in topology.members)
    for keyspace in topology.keyspaces:
        could = min(owners, keyspace.n)
        rows = (topology.row(each, keyspace.n) for each in range(topology.partitions))
        if lacking := sum(len(row) < could for row in rows):
            what = f"{count(lacking, 'partition')} of keyspace {keyspace.name}"
            yield f"{what} with fewer than {could} copies: kvnode add has them made"


def _members(topology: Topology, view: ClusterView) -> Iterator[str]:
    """Say what keeps those who hold nothing any more from leaving."""
    for member in topology.members:
        if member.stays or topology.partitions_of(member.number):
            continue
        if member.number not in view.up:
            ways = f"start it; {_gone(member.id)}"
            yield f"{member.id} does not answer, and may keep what others need: {ways}"
        elif not view.is_empty_handed(topology, member.number):
            yield f"{member.id} leaves once others have what it keeps for them"
        elif not view.reaches_most(each for each in topology.members if each.stays):
            ways = "start who does not answer"
            yield f"{member.id} stays until most of the other members can agree without it: {ways}"


def _gone(node: str) -> str:
    return f"only if its disk is gone, kvnode remove {node} --lost"


def _name(topology: Topology, number: int) -> str:
    member = topology.by_number(number)
    assert member is not None
    return member.id
