"""Explains to operators what a rebalancing or keyspace change is waiting for.

Every step that cannot be taken yet gets a message that names the blocking node and says what to do.
A message also reports partitions that a cancelled transfer has left with too few replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from kvnode.core.jobs.rebalance.steps import BlockReason, TransferBlocker, openings
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.region_layout import changing_region
from kvnode.core.ring.regions.stages import absent_members
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import Keyspace, TransferStage
from kvnode.core.ring.vacancies import under_replicated
from kvproto.text.formatting import count, listed, size

_REVIVE = "start it or fix the fault that `kvnode status` shows"
"""The advice for an unreachable node, which may be running with a stalled disk or a broken link."""


def waiting(topology: Topology, view: ClusterView) -> tuple[str, ...]:
    """Return one message for each thing that a rebalancing or keyspace change is waiting for."""
    paused = topology.is_paused and topology.goals
    what = count(len(topology.goals), "partition")
    lines = [f"paused: {what} will move after `kvnode transfers --resume`"] if paused else []
    for keyspace in topology.altering:
        lines += _altering(topology, keyspace, view)
    lines += _region(topology, view)
    lines += _newcomers(topology, view)
    lines += _old_owners(topology, view)
    lines += _members(topology, view)
    if not (topology.transfers or topology.goals or topology.altering):
        lines += _unmade(topology)
    return tuple(lines)


def _region(topology: Topology, view: ClusterView) -> Iterator[str]:
    """Yield the reasons why a joining or leaving region cannot take its next step."""
    if (region := changing_region(topology)) is None:
        return
    what = f"region {region.name}"
    if topology.is_paused:
        yield f"paused: {what} is {region.state} until `kvnode transfers --resume`"
    for member in absent_members(topology, view):
        ways = f"{_REVIVE}, or run `kvnode transfers --cancel`"
        yield f"{member.id} is unreachable, which blocks {what}: {ways}"


def _altering(topology: Topology, keyspace: Keyspace, view: ClusterView) -> Iterator[str]:
    """Yield the reasons why a change of a keyspace's n, r or w has not finished."""
    what = f"keyspace {keyspace.name}"
    if topology.is_paused and keyspace.stage is TransferStage.FILLING:
        yield f"paused: {what} keeps its n, r and w until `kvnode transfers --resume`"
    unready = replication_change.unready(topology, keyspace, view)
    for number, times in sorted(
        unready.items(), key=lambda each: (view.is_reporting(each[0]), each)
    ):
        name = _name(topology, number)
        if view.is_reporting(number):
            yield (
                f"{name} has {count(times, 'partition')} of {what} left to compare with the other "
                "replicas"
            )
        else:
            cancel = keyspace.stage is TransferStage.FILLING
            ways = f"{_REVIVE}, or run `kvnode transfers --cancel`" if cancel else _REVIVE
            yield f"{name} is unreachable, which blocks {what}: {ways}; {_gone(name)}"
    if lagging := replication_change.late(topology, keyspace, view):
        names = listed([_name(topology, number) for number in lagging])
        yield f"{names} may not have the new settings of {what} yet: start any node that is down"


def _newcomers(topology: Topology, view: ClusterView) -> Iterator[str]:
    """Yield a message for each pending replica that is down, out of space or still receiving
    data.
    """
    obstacles: list[tuple[TransferBlocker, int]] = []
    for transfer in topology.transfers:
        for number in view.unproven(topology, transfer.partition):
            reason = BlockReason.BUSY if view.is_reporting(number) else BlockReason.AWAY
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
                ways = f"{_REVIVE}, or run `kvnode transfers --cancel`; {_gone(name)}"
                yield f"{name} is unreachable, which blocks {what}: {ways}"
            case BlockReason.BUSY:
                yield f"{name} has {what} left to receive"
            case BlockReason.NO_ROOM:
                free = size(view.statuses[obstacle.number].free_bytes)
                need = size(view.copy_bytes(topology))
                where = f"partition {first[obstacle]} ({need})"
                yield (
                    f"{name} has too little free space for {where}: {free} free, which blocks "
                    f"{what}"
                )


def _old_owners(topology: Topology, view: ClusterView) -> Iterator[str]:
    """Yield messages about nodes that may still send reads to the old replicas of a moved
    partition.
    """
    handed = [
        each.partition for each in topology.transfers if each.stage is TransferStage.HANDING_OVER
    ]
    for late, times in Counter(view.late(topology, each) for each in handed).items():
        if late:
            names = listed([_name(topology, number) for number in late])
            what = count(times, "partition")
            yield (
                f"{names} may not know the new replicas of {what} yet: start any node that is down"
            )


def _unmade(topology: Topology) -> Iterator[str]:
    """Yield a line if a cancelled transfer has left partitions with too few replicas."""
    if lacking := under_replicated(topology):
        what = count(len(lacking), "partition")
        yield f"{what} with missing replicas: run `kvnode transfers --resume` to create them"


def _members(topology: Topology, view: ClusterView) -> Iterator[str]:
    """Yield the reasons why departing members that no longer own any partition are still in the
    cluster.
    """
    for member in topology.members:
        if member.stays or topology.partitions_of(member.number):
            continue
        if member.number not in view.up:
            ways = f"{_REVIVE}; {_gone(member.id)}"
            yield f"{member.id} is unreachable and may hold data that other nodes need: {ways}"
        elif not view.is_drained(topology, member.number):
            yield f"{member.id} will leave once it has handed its remaining data over"
        elif not view.reaches_majority(each for each in topology.members if each.stays):
            ways = "start any node that is down"
            yield (
                f"{member.id} cannot leave until a majority of the remaining members is "
                f"reachable: {ways}"
            )


def _gone(node: str) -> str:
    return f"only if its disk is permanently lost, run `kvnode remove {node} --lost`"


def _name(topology: Topology, number: int) -> str:
    member = topology.by_number(number)
    assert member is not None
    return member.id
