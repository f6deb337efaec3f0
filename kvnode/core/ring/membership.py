"""Members that come, go, take another's place or change, and what of that is refused.

    joining --has its partitions--> joined --removed--> leaving --holds nothing--> no member
       '--removed--> withdrawing --holds nothing--> no member

Laws: a number never names two members; whoever is lost is no member from the next epoch on; as many
nodes are left as the largest n asks for, but after a recovery.
Tests: tests/unit/core/ring/test_membership.py. Left out: which rows follow from it
(kvnode.core.ring.targets).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple, assert_never

from kvnode.core.constants import NODES_MAX
from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import Member, MemberState, NodeId


class AddNode(NamedTuple):
    """Have a node join."""

    node: str
    address: str
    rack: str = ""
    weight: float = 1.0
    voter: int = 0
    """As Member has it."""


class RemoveNode(NamedTuple):
    """Have a member's copies go elsewhere, and it leave."""

    node: str
    lost: bool = False
    """Its copies are gone: others take its places now."""
    accepts_loss: bool = False
    """Also where too few others are sure to have what it held."""


class ReplaceNode(NamedTuple):
    """Have a new node take a member's place in each row; nothing else moves."""

    node: str
    by: str
    address: str
    rack: str | None = None
    """None: as the old one's; so with the weight."""
    weight: float | None = None
    voter: int = 0
    lost: bool = False
    accepts_loss: bool = False


class SetNode(NamedTuple):
    """Change what is known of a member; None stays. A weight of 0 drains it."""

    node: str
    address: str | None = None
    rack: str | None = None
    weight: float | None = None


class NameVoter(NamedTuple):
    """A member's store began anew, and has forgotten what its last life promised: have it vote."""

    number: int
    voter: int


class TransferAction(Enum):
    """What is to become of partitions that move."""

    PAUSE = auto()
    """No further one begins."""
    RESUME = auto()
    """They go on, to the shares that members have now."""
    CANCEL = auto()
    """Those that fill go back to the old row, and no further one begins."""


class SteerTransfers(NamedTuple):
    """Pause, resume or cancel what moves."""

    order: TransferAction


class Recover(NamedTuple):
    """Most voters are gone for good, or have forgotten what they promised: go on without these,
    whatever that loses."""

    lost: tuple[str, ...]


MemberChange = AddNode | RemoveNode | ReplaceNode | SetNode | NameVoter | SteerTransfers | Recover


def can_decide(topology: Topology, lost: Collection[str], lives: Mapping[int, int]) -> bool:
    """Say whether most voters are left, and remember what they have promised.

    Args:
        topology: in force.
        lost: members that are gone for good.
        lives: of members' stores; who is missing has told of no other than the topology names.
    """
    left = [each for each in topology.voters if each.id not in lost]
    able = [each for each in left if lives.get(each.number, each.voter) == each.voter]
    return 2 * len(able) > len(topology.voters)


def check_recovery(topology: Topology, lost: Collection[str], lives: Mapping[int, int]) -> None:
    """See that without a recovery nothing can be decided any more. Raises: Impossible."""
    if can_decide(topology, lost, lives):
        raise InvalidChange(
            "most members are left, and agree without a recovery: `kvnode remove ID --lost` does "
            "without the others"
        )


class MembershipEditor:
    """The members of the next topology, while changes are made to them."""

    __slots__ = (
        "_is_recovery", "_members", "_owners_before", "accepts_loss", "is_cancelled",
        "is_dealt_anew", "is_paused", "lost", "next_number", "successors",
    )  # fmt: skip

    def __init__(self, topology: Topology) -> None:
        """Begin with those of a topology."""
        self._members = {member.number: member for member in topology.members}
        self._owners_before = sum(member.owns for member in topology.members)
        self._is_recovery = False
        self.next_number = topology.next_number
        self.is_paused = topology.is_paused
        self.is_cancelled = False
        self.is_dealt_anew = False
        """Whether shares have changed."""
        self.accepts_loss = False
        self.lost: dict[int, Member] = {}
        self.successors: dict[int, int] = {}
        """Who takes whose place."""

    @property
    def members(self) -> tuple[Member, ...]:
        """All who are members now, in order."""
        return tuple(self._members.values())

    def make(self, change: MemberChange) -> None:
        """Make one change. Raises: Impossible."""
        match change:
            case AddNode():
                self._add(change)
            case RemoveNode(node, lost, accepts_loss):
                self._remove(self._known(node), lost=lost, accepts_loss=accepts_loss)
                self.is_dealt_anew = True
            case ReplaceNode():
                self._replace(change)
            case SetNode():
                self._set(change)
            case NameVoter(number, voter):
                if number in self._members:
                    self._alter(number, voter=voter)
            case SteerTransfers(order):
                self.is_paused = order is TransferAction.PAUSE
                self.is_cancelled |= order is TransferAction.CANCEL
                self.is_dealt_anew |= order is TransferAction.RESUME
            case Recover(lost):
                for node in lost:
                    self._remove(self._known(node), lost=True, accepts_loss=True)
                self._is_recovery = True
                self.is_dealt_anew |= bool(lost)
            case _:
                assert_never(change)

    def check(self, topology: Topology) -> None:
        """See that those who are left can hold every keyspace. Raises: Impossible."""
        owners = sum(member.owns for member in self.members)
        largest = max(topology.keyspaces, key=lambda keyspace: keyspace.copies)
        if self._is_recovery and owners:
            if not any(member.votes for member in self.members):
                for number, member in self._members.items():
                    if member.stays:
                        self._alter(number, state=MemberState.JOINED)
        elif not owners or owners < min(largest.copies, self._owners_before):
            left = f"{owners} nodes" if owners > 1 else "1 node" if owners else "no node"
            text = f"keyspace {largest.name} has n = {largest.copies} and {left} would be left"
            few = f"`kvnode keyspace alter {largest.name} --n {max(1, owners)}`"
            raise InvalidChange(f"{text}: add one first, or in the same change; or {few} first")

    def on_cancelled(self, holders: Collection[int], replicas: int) -> None:
        """What was to move stays, and so does who was to leave. A newcomer that has nothing goes,
        unless too few would be left for so many copies."""
        owners = 0
        for number, member in sorted(
            self._members.items(), key=lambda each: each[0] not in holders
        ):
            is_new = member.state in (MemberState.JOINING, MemberState.WITHDRAWING)
            if number in holders:
                state = MemberState.JOINING if is_new else MemberState.JOINED
                self._alter(number, state=state)
            elif is_new:
                is_needed = member.weight > 0 and owners < replicas
                state = MemberState.JOINING if is_needed else MemberState.WITHDRAWING
                self._alter(number, state=state)
            owners += self._members[number].owns

    def _alter(self, number: int, **changes: object) -> None:
        self._members[number] = replace(self._members[number], **changes)  # type: ignore[arg-type]

    def _add(self, change: AddNode) -> None:
        known = self._find(change.node)
        if known is None:
            self._join(change)
            self.is_dealt_anew = True
        elif not known.stays:
            raise InvalidChange(f"{known.id} is about to leave: add it again once it has left")
        elif known.address != change.address:
            text = f"{known.id} is a member already, at {known.address}"
            raise InvalidChange(
                f"{text}: kvnode set {known.id} --address {change.address} moves it"
            )

    def _join(self, new: AddNode) -> int:
        self._take_address(new.address)
        if len(self._members) >= NODES_MAX:
            raise InvalidChange(f"a cluster has at most {NODES_MAX:,} nodes")
        number, self.next_number = self.next_number, self.next_number + 1
        self._members[number] = Member(
            id=NodeId(new.node),
            number=number,
            address=new.address,
            rack=new.rack,
            weight=new.weight,
            state=MemberState.JOINING,
            voter=new.voter,
        )
        return number

    def _remove(self, member: Member, *, lost: bool, accepts_loss: bool) -> None:
        if lost:
            self.lost[member.number] = self._members.pop(member.number)
            self._owners_before -= member.owns  # its copies are gone already
            self.accepts_loss |= accepts_loss
        elif member.stays:
            joined = member.state is MemberState.JOINED
            state = MemberState.LEAVING if joined else MemberState.WITHDRAWING
            self._alter(member.number, state=state)

    def _replace(self, change: ReplaceNode) -> None:
        old, by = self._known(change.node), self._find(change.by)
        if by is not None:
            if by.address == change.address and not old.stays:
                return  # it was asked for before
            text = f"{by.id} is a member already: kvnode remove {old.id} has the others take over"
            raise InvalidChange(text)
        rack = old.rack if change.rack is None else change.rack
        weight = old.weight if change.weight is None else change.weight
        self._remove(old, lost=change.lost, accepts_loss=change.accepts_loss)
        new = AddNode(change.by, change.address, rack, weight, change.voter)
        self.successors[old.number] = self._join(new)
        self.is_dealt_anew |= (rack, weight) != (old.rack, old.weight)

    def _set(self, change: SetNode) -> None:
        known = self._known(change.node)
        told = {
            name: value
            for name, value in change._asdict().items()
            if name != "node" and value is not None and value != getattr(known, name)
        }
        if "address" in told:
            self._take_address(told["address"])
        # Also where they are as before: what was to move for them may have been cancelled.
        self.is_dealt_anew |= change.rack is not None or change.weight is not None
        self._alter(known.number, **told)

    def _take_address(self, address: str) -> None:
        for member in self.members:
            if member.address.lower() == address.lower():
                raise InvalidChange(f"{address} is the address of {member.id}")

    def _find(self, node: str) -> Member | None:
        return next((member for member in self.members if member.id == node), None)

    def _known(self, node: str) -> Member:
        found = self._find(node)
        if found is None:
            names = ", ".join(member.id for member in self.members)
            raise UnknownName(f"{node} is no member: there are {names}")
        return found
