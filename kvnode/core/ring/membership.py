"""Applies and validates the changes that add, remove, replace or modify members.

A new member is JOINING until it has its partitions, and then JOINED. A removed member is LEAVING,
or WITHDRAWING if it had not finished joining, until it holds nothing.

Invariants:
- A member number is never reused.
- A member that is declared lost is gone from the next epoch on.
- Enough nodes remain for the largest n and for each region's replicas, except after a recovery or
  the loss of a member.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple, assert_never

from kvnode.core.constants import NODES_MAX
from kvnode.core.ring.assignment.placement import Splitting
from kvnode.core.ring.errors import InvalidChange, UnknownName
from kvnode.core.ring.member_status import Unproven
from kvnode.core.ring.racks import is_renaming, rack_of_added, rack_of_successor
from kvnode.core.ring.region_layout import placed_regions
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import Member, MemberState, NodeId, RegionState
from kvproto.text.formatting import count, listed


class AddNode(NamedTuple):
    """Adds a node to the cluster."""

    node: str
    address: str
    rack: str = ""
    """The node's rack. kvnode.core.ring.racks chooses one if this leaves it open."""
    weight: float = 1.0
    voter: int = 0
    """The id of the node's data directory (its store id); see `Member.voter`."""
    region: str = ""
    """The node's region, which may be omitted if the cluster has only one."""


class RemoveNode(NamedTuple):
    """Removes a member after moving its replicas to other nodes."""

    node: str
    lost: bool = False
    """Whether the node's data is permanently lost. If so, other nodes take its place in the
    preference lists immediately, without streaming from it.
    """
    accepts_loss: bool = False
    """Whether to proceed even if the lost node may have held the only copies of acknowledged
    writes.
    """


class ReplaceNode(NamedTuple):
    """Gives a member's position in every preference list to a new node. No other data moves."""

    node: str
    by: str
    address: str
    rack: str | None = None
    """The new node's rack. None keeps the old node's, unless that is named after its host."""
    weight: float | None = None
    """The new node's weight, or None to keep the old node's."""
    voter: int = 0
    lost: bool = False
    accepts_loss: bool = False


class SetNode(NamedTuple):
    """Changes a member's attributes. None keeps a value, and a weight of 0 drains the node."""

    node: str
    address: str | None = None
    rack: str | None = None
    weight: float | None = None


class NameVoter(NamedTuple):
    """Registers a member's new store id (data directory identity), so that it can vote again after
    it has lost its Paxos promises. This also readmits an expelled member, whose store is empty.
    """

    number: int
    voter: int


class Expel(NamedTuple):
    """Voids the data of an absent member in memory (kvnode.core.jobs.rebalance.expulsion)."""

    number: int
    voter: int
    """The store id of the absent process. If the member has another by now, nothing changes."""


class TransferAction(Enum):
    """An operator's instruction for the transfers in progress."""

    PAUSE = auto()
    """Start no further transfers."""
    RESUME = auto()
    """Resume rebalancing until each member owns its share of the partitions."""
    CANCEL = auto()
    """Abort the transfers whose new replicas are still receiving data, and start no further
    ones.
    """


class SteerTransfers(NamedTuple):
    """Pauses, resumes or cancels rebalancing."""

    order: TransferAction


class Regroup(NamedTuple):
    """Splits each region that is one oversized group into small groups."""


class Recover(NamedTuple):
    """Removes permanently lost members when no majority is left to vote, even if that loses
    data.
    """

    lost: tuple[str, ...]


MemberChange = (
    AddNode
    | RemoveNode
    | ReplaceNode
    | SetNode
    | NameVoter
    | Expel
    | SteerTransfers
    | Regroup
    | Recover
)


def can_decide(topology: Topology, lost: Collection[str], store_ids: Mapping[int, int]) -> bool:
    """Return whether a majority of the voters remains and has not lost its Paxos state.

    Args:
        topology: The current topology.
        lost: The members that are permanently lost.
        store_ids: The store id (data directory identity) that each member has reported. A changed
            id means that its Paxos state is lost. Unlisted members count as unchanged.
    """
    left = [each for each in topology.voters if each.id not in lost]
    able = [each for each in left if store_ids.get(each.number, each.voter) == each.voter]
    return 2 * len(able) > len(topology.voters)


def recovery_advice(voteless: Collection[Member]) -> str:
    """Return the error message for a request that needs the lost votes of these members."""
    return (
        f"{', '.join(each.id for each in voteless)} cannot vote after losing a disk, and the other "
        "members are no majority; run `kvnode recover`"
    )


def absence_advice(away: Sequence[str]) -> str:
    """Return what to do if no majority can decide without these unreachable members."""
    return (
        f"start {', '.join(away)}, or after a permanent loss run `kvnode recover --lost "
        f"{','.join(away)}`"
    )


def check_recovery(
    topology: Topology,
    lost: Collection[str],
    store_ids: Mapping[int, int],
    away: Sequence[str] = (),
) -> None:
    """Check that a recovery is necessary. `away` names the unreachable voters.

    Raises:
        InvalidChange: A majority can still decide changes, if need be with the members in `away`.
    """
    if not can_decide(topology, lost, store_ids):
        return
    if not can_decide(topology, away, store_ids):
        raise InvalidChange(
            f"a majority remains only if unreachable members return: {absence_advice(away)}"
        )
    raise InvalidChange(
        "no recovery is needed, because a majority of the members remains: remove the "
        "others with `kvnode remove ID --lost`"
    )


class MembershipEditor:
    """Builds the member list of the next topology."""

    __slots__ = (
        "_is_recovery",
        "_members",
        "_moved",
        "_owners_before",
        "_regions",
        "accepts_loss",
        "is_cancelled",
        "is_paused",
        "lost",
        "needs_reassignment",
        "next_number",
        "only_regroups",
        "splitting",
        "successors",
        "unproven",
    )  # fmt: skip

    def __init__(self, topology: Topology, *, unproven: Unproven | None = None) -> None:
        """Start with the members of a topology. `unproven` is as for `changes.changed`."""
        self._members = {member.number: member for member in topology.members}
        self._owners_before = Counter(member.region for member in topology.members if member.owns)
        self._regions = [each.name for each in topology.regions or placed_regions(topology)]
        self._is_recovery = False
        self._moved: list[int] = []
        self.next_number = topology.next_number
        self.is_paused = topology.is_paused
        self.is_cancelled = False
        self.needs_reassignment = False
        """Whether the members' shares have changed, so that partitions must be reassigned."""
        self.splitting = Splitting.ON_GROWTH
        self.only_regroups = True
        """Whether every change so far is a `Regroup`."""
        self.accepts_loss = False
        self.unproven = unproven or {}
        self.lost: dict[int, Member] = {}
        self.successors: dict[int, int] = {}
        """Maps the number of each member that is being replaced to the number of its
        replacement.
        """

    @property
    def members(self) -> tuple[Member, ...]:
        """The members after the changes so far, in order."""
        return tuple(self._members.values())

    def make(self, change: MemberChange) -> None:
        """Apply one change.

        Raises:
            InvalidChange: The change cannot be applied.
        """
        self.only_regroups &= isinstance(change, Regroup)
        match change:
            case AddNode():
                self._add(change)
            case RemoveNode(node, lost, accepts_loss):
                self._remove(self._require_member(node), lost=lost, accepts_loss=accepts_loss)
                self.needs_reassignment = True
            case ReplaceNode():
                self._replace(change)
            case SetNode():
                self._set(change)
            case NameVoter(number, voter):
                if number in self._members:
                    self._alter(number, voter=voter, is_expelled=False)
            case Expel(number, voter):
                if number in self._members and self._members[number].voter == voter:
                    self._alter(number, is_expelled=True)
            case SteerTransfers(order):
                self.is_paused = order is TransferAction.PAUSE
                self.is_cancelled |= order is TransferAction.CANCEL
                self.needs_reassignment |= order is TransferAction.RESUME
            case Regroup():
                self.needs_reassignment, self.splitting = True, Splitting.ALWAYS
            case Recover(lost):
                for node in lost:
                    self._remove(self._require_member(node), lost=True, accepts_loss=True)
                self._is_recovery = True
                self.needs_reassignment |= bool(lost)
            case _:
                assert_never(change)

    def check_addresses(self) -> None:
        """Check the new addresses after the last change, so that members can trade theirs.

        Raises:
            InvalidChange: Two members would have the same address.
        """
        for number in sorted(self._moved):
            if number in self._members:
                self._require_free(self._members[number].address, number)

    def check(self, topology: Topology) -> None:
        """Check that enough nodes remain for every keyspace.

        Raises:
            InvalidChange: A keyspace's n would exceed the number of nodes.
        """
        if topology.is_multi_region:
            self._check_regions(topology)
        owners = sum(member.owns for member in self.members)
        largest = max(topology.keyspaces, key=lambda keyspace: keyspace.copies)
        if self._is_recovery and owners:
            if not any(member.votes for member in self.members):
                for number, member in self._members.items():
                    if member.stays:
                        self._alter(number, state=MemberState.JOINED)
        elif not owners or owners < min(largest.copies, self._owners_before.total()):
            left = f"{owners} nodes" if owners > 1 else "1 node" if owners else "no node"
            text = f"keyspace {largest.name} has n = {largest.copies} and {left} would be left"
            few = f"`kvnode keyspace alter {largest.name} --n {max(1, owners)}`"
            raise InvalidChange(
                f"{text}: add a node first or in the same change, or run {few} first"
            )

    def _check_regions(self, topology: Topology) -> None:
        owners = Counter(member.region for member in self.members if member.owns)
        placed = placed_regions(topology)
        for region in topology.regions:
            name, replicas, state = region
            if state is RegionState.LEAVING and region not in placed:
                continue
            if owners[name] < max(1, min(replicas, self._owners_before[name])):
                raise InvalidChange(
                    f"region {name} has {count(replicas, 'replica')}, and would be left with "
                    f"{count(owners[name], 'node')}: add a node to it in the same change, or "
                    f"run `kvnode region remove {name}`"
                )

    def on_cancelled(self, holders: Collection[int], replicas: Mapping[str, int]) -> None:
        """Update the members' states after a rebalancing was cancelled.

        Members that were leaving stay if they still hold partitions. A joining node without
        partitions leaves again, unless it is needed for the `replicas` of its region.
        """
        owners = Counter[str]()
        for number, member in sorted(
            self._members.items(), key=lambda each: each[0] not in holders
        ):
            is_new = member.state in (MemberState.JOINING, MemberState.WITHDRAWING)
            if number in holders:
                state = MemberState.JOINING if is_new else MemberState.JOINED
                self._alter(number, state=state)
            elif is_new:
                is_needed = member.weight > 0 and owners[member.region] < replicas.get(
                    member.region, 0
                )
                state = MemberState.JOINING if is_needed else MemberState.WITHDRAWING
                self._alter(number, state=state)
            owners[member.region] += self._members[number].owns

    def _alter(self, number: int, **changes: object) -> None:
        self._members[number] = replace(self._members[number], **changes)  # type: ignore[arg-type]

    def _add(self, change: AddNode) -> None:
        known = self._find(change.node)
        if known is None:
            rack = rack_of_added(change.address, change.rack, self.members)
            self._join(change._replace(rack=rack))
            self.needs_reassignment = True
        elif not known.stays:
            raise InvalidChange(f"{known.id} is leaving the cluster: add it again once it has left")
        elif change.region not in ("", known.region):
            raise InvalidChange(f"{known.id} is in region {known.region}, which never changes")
        elif known.address != change.address:
            text = f"{known.id} is already a member, at {known.address}"
            raise InvalidChange(
                f"{text}: to move it, run `kvnode set {known.id} --address {change.address}`"
            )

    def _join(self, new: AddNode) -> int:
        self._require_free(new.address, self.next_number)
        region = new.region or (self._regions[0] if len(self._regions) == 1 else "")
        if region not in self._regions:
            raise InvalidChange(
                f"{new.node} needs --region with one of the regions ({listed(self._regions)}); "
                "`kvnode region add` adds a new one"
            )
        if len(self._members) >= NODES_MAX:
            raise InvalidChange(f"a cluster has at most {NODES_MAX:,} nodes")
        number, self.next_number = self.next_number, self.next_number + 1
        self._members[number] = Member(
            id=NodeId(new.node),
            number=number,
            address=new.address,
            region=region,
            rack=new.rack,
            weight=new.weight,
            state=MemberState.JOINING,
            voter=new.voter,
        )
        return number

    def _remove(self, member: Member, *, lost: bool, accepts_loss: bool) -> None:
        if lost:
            self.lost[member.number] = self._members.pop(member.number)
            # Its replicas are already lost, so removing it cannot violate the replication factor
            # check.
            self._owners_before[member.region] -= member.owns
            self.accepts_loss |= accepts_loss
        else:
            self._members[member.number] = departing(member)

    def _replace(self, change: ReplaceNode) -> None:
        old, by = self._require_member(change.node), self._find(change.by)
        if by is not None:
            if by.address == change.address and not old.stays:
                return  # This is a repeated request.
            if by.id == old.id:
                raise InvalidChange(
                    f"{old.id} cannot replace itself: a node at another address needs a new id. "
                    f"{address_reuse_advice(old.id)}"
                )
            text = (
                f"{by.id} is already a member: to move the data of {old.id} to the existing "
                f"nodes, run `kvnode remove {old.id}`"
            )
            raise InvalidChange(text)
        rack = change.rack or rack_of_successor(old, change.address, self.members)
        keeps_racks = is_renaming(self.members, {old.id: rack})
        weight = old.weight if change.weight is None else change.weight
        self._remove(old, lost=change.lost, accepts_loss=change.accepts_loss)
        new = AddNode(change.by, change.address, rack, weight, change.voter, old.region)
        self.successors[old.number] = self._join(new)
        self.needs_reassignment |= not keeps_racks or weight != old.weight

    def _set(self, change: SetNode) -> None:
        known = self._require_member(change.node)
        updates = {
            name: value
            for name, value in change._asdict().items()
            if name != "node" and value is not None and value != getattr(known, name)
        }
        if "address" in updates:
            self._moved.append(known.number)
        # Reassign partitions even if the rack and weight are unchanged, because the rebalancing for
        # an earlier identical change may have been cancelled.
        self.needs_reassignment |= change.rack is not None or change.weight is not None
        self._alter(known.number, **updates)

    def _require_free(self, address: str, claimant: int) -> None:
        for member in self.members:
            if member.number != claimant and member.address.lower() == address.lower():
                raise InvalidChange(f"{address} is already the address of {member.id}")

    def _find(self, node: str) -> Member | None:
        return next((member for member in self.members if member.id == node), None)

    def _require_member(self, node: str) -> Member:
        found = self._find(node)
        if found is None:
            names = ", ".join(member.id for member in self.members)
            raise UnknownName(f"{node} is not a member; the members are {names}")
        return found


def departing(member: Member) -> Member:
    """Return the member in the state in which it hands its data over and leaves."""
    return replace(member, state=MemberState.LEAVING if member.votes else MemberState.WITHDRAWING)


def address_reuse_advice(node: str) -> str:
    """Return the sentence that explains how a new machine takes over a dead member's address."""
    return (
        f"If {node} is dead and you want to reuse its address, start the new machine as {node} "
        "with an empty data directory; it needs no `add` or `replace`"
    )
