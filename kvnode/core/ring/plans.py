"""Estimates the cost and risk of topology changes without applying them.

A plan gives the replicas, bytes, time and disk space involved, and the failures that the cluster
tolerates meanwhile. Sizes come from the members' disk usage, assuming equally large partitions. If
other transfers are in progress, the plan includes their remainder. A change that is invalid or does
not fit on the disks raises an error instead.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from kvnode.core.constants import TRANSFER_BUSY_BYTES_PER_S, TRANSFER_BYTES_PER_S, TRANSFER_ROOM
from kvnode.core.ring.changes import AlterKeyspace, Change, changed
from kvnode.core.ring.errors import InvalidChange
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.layout_report import UNEVEN, default_groups, fatal_failures, unevenness
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.region_layout import changing_region, placed_regions
from kvnode.core.ring.regions.stages import final_lists
from kvnode.core.ring.regions.warnings import region_warnings
from kvnode.core.ring.routes import Router
from kvnode.core.ring.targets import at_risk
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import (
    VACANT,
    Consistency,
    Keyspace,
    Member,
    PreferenceList,
    ReplicationSettings,
    TransferStage,
    moved_up,
)
from kvproto.text.formatting import count, listed, size

_STEPS_S = 2.0
"""The fixed overhead of a rebalancing in seconds, even with no data: it takes several topology
epochs, which are half a second apart.
"""
_ROUNDING = 2.5
"""A difference of at most this many partitions between nodes is due to rounding."""
_GROUPS_NAMED = 4
"""The most new or changed groups whose nodes a plan lists."""


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The effect of a plan on one current or future member."""

    node: str
    copies_before: int
    copies_after: int
    bytes_received: int
    free_after: int
    """The node's free disk space in bytes after the change, or 0 if it has not reported its
    disk.
    """


@dataclass(frozen=True, slots=True)
class Plan:
    """The data that a set of changes would move."""

    epoch: int
    """The epoch for which the plan was made."""
    nodes: tuple[NodePlan, ...]
    copies: int
    copies_total: int
    bytes: int
    seconds_idle: int
    seconds_busy: int
    """The estimated duration while the cluster serves clients."""
    warnings: tuple[str, ...]


def plan(topology: Topology, changes: Sequence[Change], view: ClusterView) -> Plan:
    """Return the rebalancing plan for these changes or, if there are none, for the current
    transfers.

    If a change adds a node, `view` must list that node's status under the number that it will get.
    Those numbers start at `topology.next_number`.

    Raises:
        InvalidChange: The changes are invalid, or a node lacks disk space.
    """
    after, unproven = topology, view.unproven_partitions
    if changes:
        after = changed(topology, changes, b"", unproven=unproven)
    before, ends = _lists_before_and_after(topology, after)
    received = Counter(
        number
        for was, owners in zip(before, ends, strict=True)
        for number in owners
        if number not in was
    )
    received += _detours(after)
    del received[VACANT]
    one = view.copy_bytes(topology)
    held, holds = (
        Counter(number for owners in lists for number in owners) for lists in (before, ends)
    )
    members = {member.number: member for member in (*topology.members, *after.members)}
    if not _is_estimate(after):
        for number, copies in received.items():
            _check_free_space(members[number], copies * one, view)
    most = max(received.values(), default=0)
    idle_s = max(most * one / TRANSFER_BYTES_PER_S, most * view.copy_s)
    busy_s = idle_s * TRANSFER_BYTES_PER_S / TRANSFER_BUSY_BYTES_PER_S
    least_s = most * one / view.transfer_bytes_per_s
    steps_s = _STEPS_S if most else 0.0
    return Plan(
        epoch=topology.epoch,
        nodes=tuple(
            NodePlan(
                node=member.id,
                copies_before=held[number],
                copies_after=holds[number],
                bytes_received=received[number] * one,
                free_after=max(0, _free(view, number) - (holds[number] - held[number]) * one),
            )
            for number, member in members.items()
        ),
        copies=received.total(),
        copies_total=sum(map(len, ends)),
        bytes=received.total() * one,
        seconds_idle=math.ceil(steps_s + max(idle_s, least_s)),
        seconds_busy=math.ceil(steps_s + max(busy_s, least_s)),
        warnings=tuple(_warnings(topology, after, view, received)),
    )


def _lists_before_and_after(
    topology: Topology, after: Topology
) -> tuple[list[PreferenceList], list[PreferenceList]]:
    """Return the preference lists before and after a change, to count the replicas that must move.

    The lists are cut to the positions that hold data both before and after, because a new keyspace
    is empty and a dropped one needs no replicas. If any keyspaces are changing their n, only the
    lists of those keyspaces are returned.
    """
    if region := changing_region(after):
        n = topology.keyspaces[0].n
        return [owners[:n] for owners in topology.owner_numbers], final_lists(after, region)
    if filling := _filling(after):
        numbers = [(each.n, each.other.n) for each in filling if each.other]
        before = [owners[:n] for n, _ in numbers for owners in after.owner_numbers]
        return before, [owners[:n] for _, n in numbers for owners in after.owner_numbers]
    lists, width = PreferenceLists(after, after.epoch), min(topology.replicas, after.replicas)
    ends = [(lists.goals.get(each) or lists.end(each))[:width] for each in range(after.partitions)]
    return [owners[:width] for owners in topology.owner_numbers], ends


def _detours(after: Topology) -> Counter[int]:
    """Count the further replicas that each node receives because owners change their positions."""
    lists, extra = PreferenceLists(after, after.epoch), Counter[int]()
    router = Router(after, lists)
    for partition in [each for each in lists.goals if _keeps_its_list(after, each)]:
        first, received, is_last = lists.read[partition], Counter[int](), False
        while not is_last:
            owners, is_last = router.next_leg(partition)
            received.update(each for each in owners if each not in lists.read[partition])
            if not lists.is_same(lists.read[partition], owners):
                received.update(moved_up(lists.read[partition], owners))
            lists.read[partition] = owners
        extra += received - Counter(each for each in lists.read[partition] if each not in first)
    return extra


def _keeps_its_list(topology: Topology, partition: int) -> bool:
    """Return whether a partition is not moving, or its owners are only catching up after a loss."""
    transfer = topology.transfer(partition)
    return transfer is None or transfer.owners == topology.owner_numbers[partition]


def _filling(topology: Topology) -> list[Keyspace]:
    return [each for each in topology.altering if each.stage is TransferStage.FILLING]


def _is_estimate(after: Topology) -> bool:
    """Return whether the plan's sizes are only upper bounds.

    That is so if the n, r or w of one keyspace among several changes, because disk usage is known
    only for all keyspaces together.
    """
    return bool(_filling(after)) and len(after.keyspaces) > 1 and not changing_region(after)


def _free(view: ClusterView, number: int) -> int:
    status = view.statuses.get(number)
    return status.free_bytes if status else 0


def _check_free_space(member: Member, received: int, view: ClusterView) -> None:
    """Check that a member has disk space for the data that it would receive.

    Raises:
        InvalidChange: The member has too little free space.
    """
    free, need = _free(view, member.number), TRANSFER_ROOM * received + view.min_free_bytes
    if received and member.number in view.statuses and free < need:
        text = (
            f"{member.id} has too little free space for the {size(received)} that it would receive"
        )
        raise InvalidChange(f"{text}: {size(free)} free, {size(need)} needed")


# --- warnings -------------------------------------------------------------------------------------


def _warnings(
    topology: Topology, after: Topology, view: ClusterView, received: Counter[int]
) -> Iterator[str]:
    lost = {
        member.number: member
        for member in topology.members
        if after.by_number(member.number) is None
    }
    names = listed([member.id for member in lost.values()])
    if gone := sum(lost.keys() >= {*owners} - {VACANT} for owners in topology.owner_numbers):
        yield f"{count(gone, 'partition')} will lose every replica"
    if risky := at_risk(topology, lost, view.unproven_partitions):
        yield f"Writes that only {names} held in {count(len(risky), 'partition')} will be lost"
    yield from _unverified_copies(topology, lost, view, known={*risky})
    if lost:
        yield f"Undelivered hints on {names} will be lost"
    yield from _short_regions(after) if after.is_multi_region else _short_of_owners(after)
    yield from region_warnings(topology, after)
    for keyspace in () if changing_region(topology) else _filling(topology):
        now = after.keyspace(keyspace.name)
        if now is not None and now.other is None:
            yield (
                f"The change of n, r or w of keyspace {keyspace.name} is cancelled: repeat it "
                "afterwards"
            )
    yield from _keyspace_change_warnings(after, view)
    if received or len(after.members) > len(topology.members):
        yield from _resulting_layout(topology, after)
    yield from _alone_in_their_racks(after, received)
    if after.is_paused and (received or _filling(after)):
        if lost and any(term.epoch == after.epoch for term in after.terms):
            yield (
                f"Transfers are paused: the replicas of {names} are replaced now, but nothing else "
                "moves until `kvnode transfers --resume`"
            )
        else:
            yield "Transfers are paused: nothing moves until `kvnode transfers --resume`"
    if not received:
        return
    unreachable = [member for member in after.members if member.number not in view.up]
    for member in unreachable:
        if received[member.number] and not _filling(after):
            yield f"{member.id} is unreachable: its new partitions will wait until it is back"
    failed = [*lost.values(), *(member for member in unreachable if member.votes)]
    yield _failure_tolerance(after, Counter(member.region for member in failed))


def _unverified_copies(
    topology: Topology, lost: Mapping[int, Member], view: ClusterView, *, known: set[int]
) -> Iterator[str]:
    """Warn if a lost member's writes survive only on unreachable nodes, whose disks may be lost
    too. `known` holds the partitions that are at risk in any case.
    """
    away = [x for x in topology.members if x.number not in view.up and x.number not in lost]
    unsure = {**view.unproven_partitions, **{x.number: range(topology.partitions) for x in away}}
    if risky := [each for each in at_risk(topology, lost, unsure) if each not in known]:
        holders = {number for each in risky for number in topology.owner_numbers[each]}
        names = listed([member.id for member in away if member.number in holders])
        yield (
            f"Some writes in {count(len(risky), 'partition')} may remain only on {names}, which "
            f"cannot be reached and may have lost them: start {names} first if you can"
        )


def _resulting_layout(topology: Topology, after: Topology) -> Iterator[str]:
    """Describe the groups after the move, if there are or were several, and an uneven load."""
    if changing_region(after):
        return  # The lists of that region do not exist yet, or will not for long.
    lists = after.target_lists()
    before, groups = default_groups(topology, topology.owner_numbers), default_groups(after, lists)
    if before or groups:
        names = {member.number: member.id for member in after.members}
        new = [group for group in groups if group not in before][:_GROUPS_NAMED]
        shown = listed([f"({' '.join(names[number] for number in group)})" for group in new])
        which = f"{', among them' if len(new) < len(groups) else ':'} {shown}" if new else ""
        yield f"The nodes will form {count(len(groups) or 1, 'group')}{which}"
        fatal = str(fatal_failures(after, lists))
        yield f"Afterwards, {fatal[0].lower()}{fatal[1:]}"
    if (uneven := unevenness(after, lists)) > UNEVEN:
        effect = (
            "some nodes get none"
            if math.isinf(uneven)
            else f"the fullest node gets {uneven:.0%} more than the emptiest, for its weight"
        )
        held = Counter(number for owners in lists for number in owners)
        least = min(held[member.number] for member in after.members if member.owns)
        if least and uneven * least > _ROUNDING:
            yield f"The racks or weights do not divide evenly into groups: {effect}"
        else:
            yield f"{count(after.partitions, 'partition')} are too few for an even load: {effect}"


def _keyspace_change_warnings(after: Topology, view: ClusterView) -> Iterator[str]:
    """Yield warnings about the keyspaces whose n changes, and the nodes that block them."""
    for keyspace in _filling(after):
        what, fewer = f"keyspace {keyspace.name}", keyspace.n - (keyspace.other or keyspace).n
        if fewer > 0:
            yield (
                f"{count(fewer * after.partitions, 'partition replica')} of {what} will be removed"
            )
        awaited = {number for _, number in replication_change.awaited(after, keyspace)}
        for member in after.members:
            if member.number in awaited and member.number not in view.up:
                yield f"{member.id} is unreachable: {what} keeps its n, r and w until it is back"
    if _is_estimate(after):
        yield "Sizes and times are upper bounds, because they include all keyspaces"


def _short_regions(after: Topology) -> Iterator[str]:
    """Yield a warning for each region that has fewer nodes than replicas."""
    owners = Counter(member.region for member in after.members if member.owns)
    for name, replicas, _ in placed_regions(after):
        if owners[name] < replicas:
            yield (
                f"Region {name} has only {owners[name]} of its {replicas} replicas until you add "
                f"nodes with `kvnode add --region {name}`"
            )


def _short_of_owners(after: Topology) -> Iterator[str]:
    """Yield warnings for keyspaces whose n, r or w exceeds the number of remaining nodes."""
    left = sum(member.owns for member in after.members)
    final = {
        each.name: each.other
        if each.other and each.stage is TransferStage.FILLING
        else each.numbers
        for each in after.keyspaces
    }
    largest = max(final, key=lambda name: final[name].n)
    if left < final[largest].n:
        yield (
            f"Keyspace {largest} has only {left} of its {final[largest].n} replicas until "
            f"you add nodes with `kvnode add`, or run `kvnode keyspace alter {largest} "
            f"--n {left}`"
        )
    for keyspace in after.keyspaces:
        numbers = final[keyspace.name]
        short = {flag: need for flag, need in (("r", numbers.r), ("w", numbers.w)) if need > left}
        if not short:
            continue
        what = " and ".join({"r": "reads", "w": "writes"}[flag] for flag in short)
        advice = "add a node with `kvnode add`"
        with suppress(InvalidChange):
            settled = replace(after, transfers=(), goals=())
            changed(settled, [AlterKeyspace(keyspace.name, dict.fromkeys(short, left))], b"")
            flags = " ".join(f"--{flag} {left}" for flag in short)
            advice = f"run `kvnode keyspace alter {keyspace.name} {flags}`, or {advice}"
        need = f"{max(short.values())} nodes while {left} {'is' if left == 1 else 'are'} left"
        yield f"Keyspace {keyspace.name} will refuse {what}, which need {need}: {advice}"


def _alone_in_their_racks(after: Topology, received: Counter[int]) -> Iterator[str]:
    """Yield a warning for each node that will replicate everything because it is alone in its
    rack.
    """
    for region in after.regions if after.is_multi_region else placed_regions(after):
        members = [each for each in after.members if each.region == region.name]
        racks = Counter(member.rack for member in members if member.owns)
        if not 1 < len(racks) <= region.replicas < racks.total():
            continue
        for member in members:
            if received[member.number] and racks[member.rack] == 1:
                rack = f"rack {member.rack}" if member.rack else "the unnamed rack"
                yield f"{member.id} is alone in {rack}, so it gets a replica of every partition"


def _failure_tolerance(topology: Topology, failed: Counter[str]) -> str:
    """Describe how many further node failures every keyspace tolerates during the move.

    A region with one or two replicas needs all of them for its own majority. It is named as an
    exception, because the failure of any other node can still be tolerated. `failed` counts each
    region's nodes that have already failed.
    """
    least = min(topology.keyspaces, key=_spare)
    if _spare(least) == 0:
        return f"Tolerates no node failure, as before: keyspace {least.name} needs every replica"
    left, exception = _spare(least) - failed.total(), ""
    levels = {
        each.consistency: keyspace
        for keyspace in topology.keyspaces
        for each in _settings(keyspace)
    }
    if topology.is_multi_region and levels.keys() != {Consistency.GLOBAL}:
        spare = {each.name: (each.replicas - 1) // 2 for each in placed_regions(topology)}
        left = min([left, *(spare[name] - failed[name] for name in spare if spare[name])])
        small = [name for name in spare if not spare[name]]
        where = f"region{'s' * (len(small) > 1)} {listed(small)}"
        if small and (everywhere := levels.get(Consistency.EACH)):
            needs = f"keyspace {everywhere.name} needs every replica"
            if len(small) == len(spare):
                return f"Tolerates no node failure, as before: {needs}"
            exception = f", but none in {where}, where {needs}"
        elif small:
            exception = f"; only local requests in {where} need every replica there"
    if left < 1:
        return "Tolerates no further node failure during the move"
    return f"Tolerates {count(left, 'node failure')} during the move{exception}"


def _spare(keyspace: Keyspace) -> int:
    """Return how many replicas a keyspace can lose and still meet r and w."""
    return min(n - max(r, w) for n, r, w, _ in _settings(keyspace))


def _settings(keyspace: Keyspace) -> list[ReplicationSettings]:
    """Return a keyspace's n, r, w and level: both the old and the new ones while they change."""
    return [keyspace.numbers, *([keyspace.other] if keyspace.other else [])]
