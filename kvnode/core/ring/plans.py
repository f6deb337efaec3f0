"""What changes would cost: copies, bytes, time and room, and what may fail meanwhile. Nothing is
changed by a plan.

Bytes are estimated from what members have on their disks: a partition is as large as another, since
keys are spread by their hash. While others move, a plan has what is left of those changes, too.

Law: a change that cannot be made, or for which there is no room, has no plan but a reason.
Tests: tests/unit/core/ring/test_plans.py.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from kvnode.core.constants import TRANSFER_BUSY_BYTES_PER_S, TRANSFER_BYTES_PER_S, TRANSFER_ROOM
from kvnode.core.ring.changes import AlterKeyspace, Change, changed
from kvnode.core.ring.errors import InvalidChange
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.targets import at_risk
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, Keyspace, Member, Row, TransferStage
from kvproto.formatting import count, listed, size

_STEPS_S = 2.0
"""What a move takes if there is nothing to copy: its epochs come at least half a second apart."""


@dataclass(frozen=True, slots=True)
class NodePlan:
    """What becomes of one member: of those before the changes and those after them."""

    node: str
    copies_before: int
    copies_after: int
    bytes_received: int
    free_after: int
    """0: it has not told."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What changes would move."""

    epoch: int
    """That it was made for."""
    nodes: tuple[NodePlan, ...]
    copies: int
    copies_total: int
    bytes: int
    seconds_idle: int
    seconds_busy: int
    """While clients are served."""
    warnings: tuple[str, ...]


def plan(topology: Topology, changes: Sequence[Change], view: ClusterView) -> Plan:
    """Return what these changes would move; without any, what is left to move.

    A newcomer's standing is under the number that it will get, from `topology.next_number` on.
    Raises: Impossible.
    """
    after = changed(topology, changes, b"") if changes else topology
    before, ends = _rows(topology, after)
    received = Counter(
        number for was, row in zip(before, ends, strict=True) for number in row if number not in was
    )
    del received[NOBODY]
    one = view.copy_bytes(topology)
    held, holds = (Counter(number for row in rows for number in row) for rows in (before, ends))
    members = {member.number: member for member in (*topology.members, *after.members)}
    if not _is_estimate(after):
        for number, copies in received.items():
            _check_room(members[number], copies * one, view)
    most = max(received.values(), default=0)
    idle_s = max(most * one / TRANSFER_BYTES_PER_S, most * view.copy_s)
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
        seconds_idle=math.ceil(steps_s + idle_s),
        seconds_busy=math.ceil(steps_s + idle_s * TRANSFER_BYTES_PER_S / TRANSFER_BUSY_BYTES_PER_S),
        warnings=tuple(_warnings(topology, after, view, received)),
    )


def _rows(topology: Topology, after: Topology) -> tuple[list[Row], list[Row]]:
    """Return who is read now and who owns in the end, as far as there is anything to move: a new
    keyspace is empty, and one that is dropped needs no copies. Where keyspaces get another n, these
    are the rows of theirs alone."""
    if filling := _filling(after):
        numbers = [(each.n, each.other.n) for each in filling if each.other]
        before = [row[:n] for n, _ in numbers for row in after.owner_numbers]
        return before, [row[:n] for _, n in numbers for row in after.owner_numbers]
    rows, width = PreferenceLists(after, after.epoch), min(topology.replicas, after.replicas)
    ends = [(rows.goals.get(each) or rows.end(each))[:width] for each in range(after.partitions)]
    return [row[:width] for row in topology.owner_numbers], ends


def _filling(topology: Topology) -> list[Keyspace]:
    return [each for each in topology.altering if each.stage is TransferStage.FILLING]


def _is_estimate(after: Topology) -> bool:
    """Say whether nobody knows how much there is to move: of one keyspace among others."""
    return bool(_filling(after)) and len(after.keyspaces) > 1


def _free(view: ClusterView, number: int) -> int:
    standing = view.standings.get(number)
    return standing.free_bytes if standing else 0


def _check_room(member: Member, received: int, view: ClusterView) -> None:
    """See that what a member gets fits. Raises: Impossible."""
    free, need = _free(view, member.number), TRANSFER_ROOM * received + view.min_free_bytes
    if received and member.number in view.standings and free < need:
        text = f"{member.id} has no room for the {size(received)} that it would get"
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
    if gone := sum(lost.keys() >= {*row} - {NOBODY} for row in topology.owner_numbers):
        yield f"{count(gone, 'partition')} lose every copy"
    if risky := at_risk(topology, lost):
        yield f"What only {names} had in {count(len(risky), 'partition')} is given up"
    if lost:
        yield f"What {names} had taken for others, and not handed on, is given up"
    yield from _short_of_owners(after)
    for keyspace in _filling(topology):
        now = after.keyspace(keyspace.name)
        if now is not None and now.other is None:
            yield f"Keyspace {keyspace.name} keeps its n, r and w: alter it again afterwards"
    yield from _of_altered(after, view)
    if not received:
        return
    yield from _alone_in_their_racks(after, received)
    if after.is_paused:
        yield "Transfers are paused: nothing moves until kvnode transfers --resume"
    away = [member for member in after.members if member.number not in view.up]
    for member in away:
        if received[member.number] and not _filling(after):
            yield f"{member.id} does not answer: what it is to get waits for it"
    yield _may_die(after, len(lost) + sum(member.votes for member in away))


def _of_altered(after: Topology, view: ClusterView) -> Iterator[str]:
    """Say what becomes of copies where keyspaces get another n, and what that waits for."""
    for keyspace in _filling(after):
        what, fewer = f"keyspace {keyspace.name}", keyspace.n - (keyspace.other or keyspace).n
        if fewer > 0:
            yield f"{count(fewer * after.partitions, 'copy', 'copies')} of {what} go"
        awaited = {number for _, number in replication_change.awaited(after, keyspace)}
        for member in after.members:
            if member.number in awaited and member.number not in view.up:
                yield f"{member.id} does not answer: {what} keeps its n, r and w until it does"
    if _is_estimate(after):
        yield "Bytes and times are those of all keyspaces: it may be less"


def _short_of_owners(after: Topology) -> Iterator[str]:
    """Say which keyspaces lack copies, or refuse, since fewer nodes are left than they ask for."""
    left = sum(member.owns for member in after.members)
    largest = max(after.keyspaces, key=lambda each: each.copies)
    if left < largest.copies:
        yield (
            f"Keyspace {largest.name} has {left} of its {largest.copies} copies until `kvnode add` "
            f"has others join, or `kvnode keyspace alter {largest.name} --n {left}` asks for fewer"
        )
    for keyspace in after.keyspaces:
        short = {flag: need for flag in ("r", "w") if (need := getattr(keyspace, flag)) > left}
        if not short:
            continue
        what = " and ".join({"r": "reads", "w": "writes"}[flag] for flag in short)
        way = "`kvnode add` has another one join"
        with suppress(InvalidChange):
            settled = replace(after, transfers=(), goals=())
            changed(settled, [AlterKeyspace(keyspace.name, dict.fromkeys(short, left))], b"")
            flags = " ".join(f"--{flag} {left}" for flag in short)
            way = f"`kvnode keyspace alter {keyspace.name} {flags}`, or {way}"
        need = f"{max(short.values())} nodes, and {left} {'is' if left == 1 else 'are'} left"
        yield f"Keyspace {keyspace.name} refuses {what}, which need {need}, until {way}"


def _alone_in_their_racks(after: Topology, received: Counter[int]) -> Iterator[str]:
    """Say who gets a copy of everything, since copies lie in as many racks as there are."""
    racks = Counter(member.rack for member in after.members if member.owns)
    if 1 < len(racks) <= after.replicas < racks.total():
        for member in after.members:
            if received[member.number] and racks[member.rack] == 1:
                rack = f"rack {member.rack}" if member.rack else "a rack without a name"
                yield f"{member.id} is alone in {rack}, and gets a copy of every partition"


def _may_die(topology: Topology, away: int) -> str:
    """Say how many more nodes may die while every keyspace is read and written."""
    least = min(topology.keyspaces, key=_spare)
    spare = _spare(least)
    if spare == 0:
        return f"No node may die meanwhile, as ever: keyspace {least.name} needs every owner"
    left = spare - away
    if left < 1:
        return "No other node may die meanwhile"
    return f"{'One node' if left == 1 else f'{left} nodes'} may die meanwhile"


def _spare(keyspace: Keyspace) -> int:
    """Return how many owners a keyspace can do without, by all of its numbers."""
    sets = [keyspace.numbers, *([keyspace.other] if keyspace.other else [])]
    return min(n - max(r, w) for n, r, w in sets)
