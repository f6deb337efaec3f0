"""Properties of rebalancing, over random histories of a cluster's topology.

Members join, leave, die, and are replaced, reweighted and lost. Keyspaces are created and dropped.
Transfers are paused, resumed and cancelled, and two changes may be made together. Members apply
topologies, become proven and report late, in any order, or not at all while they are down. Every
new topology is checked against the members' real state, not against their reports.

Invariants:
- A preference list has its full length and distinct members. Only a lost replica leaves a position
  empty.
- A replica's term began when it became a replica or was promoted, or when a lost replica restarted
  it. That lost replica was in the same partition, or is the one that it replaces.
- A node that gains a keyspace which has another replica begins a new term.
- A stage ends only once its condition holds, and the replicas that serve reads change in no other
  way.
- Once failures stop, rebalancing ends with a placement that resuming does not change, and in which
  every keyspace has as many replicas as the members can hold.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from kvnode.core.jobs.rebalance.steps import due, is_moving
from kvnode.core.ring.changes import (
    AddNode,
    Change,
    CreateKeyspace,
    DropKeyspace,
    InvalidChange,
    Regroup,
    RemoveNode,
    ReplaceNode,
    SetNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.member_status import ClusterView, MemberStatus, partitions_to_catch_up
from kvnode.core.ring.topology import Keyspace, Member, NodeId, Topology, TransferStage
from kvnode.core.ring.vacancies import under_replicated
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

HISTORIES = scaled(64, soak=20_000)
STEPS = 150


@dataclass
class Node:
    """The real state of one member."""

    epoch: int = 0
    is_up: bool = True
    terms: dict[int, int] = field(default_factory=dict)
    proven: dict[int, int] = field(default_factory=dict)
    """For each proven partition, the term in which it was proven."""

    def follow(self, topology: Topology, number: int) -> None:
        self.epoch = topology.epoch
        held = topology.partitions_of(number)
        self.terms = {each: topology.term(each, number) for each in held}
        self.proven = {p: term for p, term in self.proven.items() if self.terms.get(p) == term}

    def status(self, topology: Topology, number: int) -> MemberStatus:
        proven = frozenset(
            each for each in partitions_to_catch_up(topology, number) if each in self.proven
        )
        return MemberStatus(self.epoch, proven, 1_000 * len(self.terms), 10**10)


class History:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        count = self.rng.choice((3, 4, 5, 6, 8, 11))
        racks = self.rng.choice((1, 2, 3))
        members = [
            Member(id=NodeId(f"n{n}"), number=n, address=f"a:{n}", rack=f"r{n % racks}")
            for n in range(1, count + 1)
        ]
        keyspaces = [Keyspace(name="default"), Keyspace(name="one", n=2, r=1, w=2)]
        self.topology = Topology.initial(
            cluster_id=b"c" * 16,
            name="t",
            partitions=self.rng.choice((4, 16)),
            members=members,
            keyspaces=keyspaces[: self.rng.choice((1, 2))],
        )
        self.nodes = {member.number: Node() for member in members}
        self.begun = {
            (partition, number): 1
            for partition, row in enumerate(self.topology.owner_numbers)
            for number in row
        }
        self.reports: dict[int, MemberStatus] = {}
        self.seen = {1: self.topology}
        for number, node in self.nodes.items():
            node.follow(self.topology, number)
            node.proven = dict(node.terms)

    # ---- events ----------------------------------------------------------------------------------

    def play(self) -> None:
        for _ in range(STEPS):
            kind = self.rng.random()
            if kind < 0.12:
                self.change()
            elif kind < 0.35:
                self.step()
            elif kind < 0.40:
                node = self.nodes[self.rng.choice([*self.nodes])]
                node.is_up = (
                    not node.is_up or sum(not each.is_up for each in self.nodes.values()) > 1
                )
            else:
                self.live(self.rng.choice([*self.nodes]))

    def live(self, number: int) -> None:
        """Have a member do any of these: apply the topology, become proven, and report."""
        node = self.nodes[number]
        if not node.is_up:
            return
        if self.rng.random() < 0.6:
            node.follow(self.topology, number)
        for partition, term in node.terms.items():
            if self.rng.random() < 0.5:
                node.proven[partition] = term
        if node.epoch and self.rng.random() < 0.6:
            self.reports[number] = node.status(self.seen[node.epoch], number)

    def view(self) -> ClusterView:
        return ClusterView(
            self.reports, [number for number, node in self.nodes.items() if node.is_up]
        )

    def step(self) -> bool:
        following = due(self.topology, self.view())
        if following is not None:
            self.decide(following, lost=())
        return following is not None

    def change(self) -> None:
        changes = [self.some_change() for _ in range(self.rng.choice((1, 1, 2)))]
        try:
            following = changed(self.topology, changes, b"")
        except InvalidChange:
            return
        gone = {m.number for m in self.topology.members} - {m.number for m in following.members}
        self.decide(following, lost=tuple(gone))

    def some_change(self) -> Change:
        rng = self.rng
        member = rng.choice(self.topology.members)
        some = member.id
        new = self.topology.next_number + rng.randint(0, 1)
        is_lost = not self.nodes[member.number].is_up and rng.random() < 0.7
        accepts = rng.random() < 0.3
        return rng.choice(
            [
                AddNode(f"n{new}", f"a:{new}", rack=f"r{new % 3}" if rng.random() < 0.3 else "r0"),
                AddNode(f"n{new}", f"a:{new}", weight=rng.choice((0.5, 1, 2))),
                RemoveNode(some, is_lost, accepts),
                ReplaceNode(some, f"n{new}", f"a:{new}", lost=is_lost, accepts_loss=accepts),
                SetNode(some, weight=rng.choice((0, 0.5, 1, 1, 2))),
                SetNode(some, rack=f"r{rng.randint(0, 2)}"),
                Regroup(),
                SteerTransfers(rng.choice([*TransferAction])),
                CreateKeyspace(rng.choice("abc"), {"n": rng.randint(1, 5)}),
                DropKeyspace(rng.choice("abc")),
            ]
        )

    # ---- invariants ------------------------------------------------------------------------------

    def decide(self, following: Topology, lost: tuple[int, ...]) -> None:
        before, self.topology = self.topology, following
        assert following.epoch == before.epoch + 1
        assert following.next_number >= before.next_number
        self.seen[following.epoch] = following
        for member in following.members:
            self.nodes.setdefault(member.number, Node())
        numbers = {member.number for member in following.members}
        self.nodes = {number: node for number, node in self.nodes.items() if number in numbers}
        for partition in range(following.partitions):
            self.check_terms(partition, before, following, lost)
            self.check_row(partition, before, following, lost)
        assert {(each.partition, each.owner) for each in following.terms} <= self.begun.keys()

    def check_terms(
        self, partition: int, before: Topology, now: Topology, lost: tuple[int, ...]
    ) -> None:
        holders = now.holders(partition, now.replicas)
        was = {owner: epoch for (at, owner), epoch in self.begun.items() if at == partition}
        for owner in was.keys() - {*holders}:
            del self.begun[partition, owner]
        for owner in holders:
            began = now.term(partition, owner)
            # A keyspace created in the same change may have given the lost node its position.
            comes = {*now.owner_numbers[partition]} - {*before.owner_numbers[partition]}
            takes_over = bool(lost) and (owner in comes or bool({*was} & {*lost}))
            is_promoted = before.transfer(partition) is None and owner in now.promoted(partition)
            is_restarted = began == now.epoch and (takes_over or is_promoted)
            assert began == was.get(owner, now.epoch) or is_restarted, (partition, owner)
            self.begun[partition, owner] = began
        for keyspace in (each for each in before.keyspaces if now.stored(each.stored)):
            old, new = (each.holders(partition, keyspace.n) for each in (before, now))
            for owner in {*new} - {*old} if len(new) > 1 else ():
                assert now.term(partition, owner) == now.epoch, (partition, owner, keyspace.name)

    def check_row(
        self, partition: int, before: Topology, now: Topology, lost: tuple[int, ...]
    ) -> None:
        was, row = before.owner_numbers[partition], now.owner_numbers[partition]
        width = min(len(was), len(row))
        ns = {each.n for each in before.keyspaces if now.stored(each.stored) is not None}
        old, new = before.transfer(partition), now.transfer(partition)
        if old and old.stage is TransferStage.HANDING_OVER and new is None:
            late = [n for n in old.owners if n in self.nodes and self.nodes[n].epoch < old.since]
            for keyspace in before.keyspaces:
                assert len({*late} & {*old.owners[: keyspace.n]}) < keyspace.r
        if all({*was[:n]} == {*row[:n]} for n in ns):
            return
        if lost and {*was} & {0, *lost}:
            assert {*was[:width]} - {0, *lost} <= {*row}
            assert {*row[:width]} - {*was, 0} <= {*now.pending_replicas(partition)}
            return
        assert old is not None
        assert new is not None
        assert (new.stage, new.since, new.owners) == (TransferStage.HANDING_OVER, now.epoch, was)
        for owner in before.pending_replicas(partition):
            assert self.nodes[owner].proven[partition] == now.term(partition, owner)
        for owner in {each for n in ns for each in row[:n] if each in was[n:]}:
            # A keyspace that is younger than the transfer has no earlier data.
            if all(each.generation < old.since for each in before.keyspaces):
                assert owner in before.pending_replicas(partition)
        for owner in {*row} - {*was, 0}:
            # Otherwise the node has been a replica since before the transfer began.
            assert (
                owner in before.pending_replicas(partition)
                or now.term(partition, owner) < old.since
            )

    def end(self) -> None:
        """Bring all nodes back, resume paused or cancelled moves, and check the final state."""
        try:
            resumed = changed(self.topology, [SteerTransfers(TransferAction.RESUME)], b"")
        except InvalidChange:
            return  # Too few nodes are left for some keyspace until one is added.
        self.decide(resumed, ())
        for _ in range(200):
            for number, node in self.nodes.items():
                node.is_up = True
                node.follow(self.topology, number)
                node.proven = dict(node.terms)
                self.reports[number] = node.status(self.topology, number)
            if not self.step():
                break
        assert not is_moving(self.topology)
        owning = [member for member in self.topology.members if member.owns]
        rows = self.topology.owner_numbers
        again = changed(self.topology, [SteerTransfers(TransferAction.RESUME)], b"").target_lists()
        assert [{*row} - {0} for row in rows] == [{*row} - {0} for row in again]
        is_short = len(owning) < self.topology.replicas  # Then a lost node's position stays empty.
        assert is_short or not any(0 in row for row in rows)
        assert under_replicated(self.topology) == []


@pytest.mark.parametrize("part", long_except(range(8), 0, 1))
def test_invariants_hold_for_any_changes_during_rebalancing(part: int) -> None:
    for at in range(part, HISTORIES, 8):
        seed = derive(run_seed(), f"transfers {at}")
        history = History(seed)
        try:
            history.play()
            history.end()
        except Exception as exc:
            exc.add_note(f"history {at}, seed {seed}")
            raise
