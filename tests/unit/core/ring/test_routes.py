"""Keyspaces with a smaller n than others span the racks after a change, and get there safely."""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise

import pytest

from kvnode.core.jobs.rebalance.steps import due, is_moving
from kvnode.core.ring import targets
from kvnode.core.ring.changes import (
    AddNode,
    AlterKeyspace,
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
from kvnode.core.ring.plans import plan
from kvnode.core.ring.routes import Leg, Router
from kvnode.core.ring.targets import at_risk
from kvnode.core.ring.topology import Keyspace, Member, NodeId, Topology
from kvnode.core.ring.vacancies import under_replicated
from tests.support.core.topologies import seen, settled, steps
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed

pytestmark = pytest.mark.slow


def cluster(racks, ns=(3, 2), partitions=256):
    """Return a cluster with a node for each letter, and keyspaces that were created in turn."""
    topology = Topology.initial(
        cluster_id=b"c" * 16,
        name="test",
        partitions=partitions,
        members=[
            Member(id=NodeId(f"n{n}"), number=n, address=f"a:{n}", rack=rack)
            for n, rack in enumerate(racks, 1)
        ],
        keyspaces=[Keyspace(name="default", n=ns[0])],
    )
    return settled(topology, *(CreateKeyspace(f"k{n}", {"n": n}) for n in ns[1:]))


def spans(topology, n):
    rack_of = {member.number: member.rack for member in topology.members}
    return {len({rack_of[number] for number in row[:n]}) for row in topology.owner_numbers}


def checked(topology, change):
    """Apply a change, check each of its epochs and the racks at the end, and return the epochs."""
    epochs = steps(changed(topology, [change], b""))
    ns = {keyspace.n for keyspace in topology.keyspaces}
    for before, after in pairwise(epochs):
        for at, old in enumerate(before.owner_numbers):
            new, promoted = after.owner_numbers[at], {*before.promoted(at)}
            assert 0 not in new
            for n in ns:
                assert {*new[:n]} & {*old} <= {*old[:n]} | promoted, (old, new)
                assert promoted or {*old[:n]} & {*new} <= {*new[:n]}, (old, new)
    last = epochs[-1]
    assert not is_moving(last)
    racks = len({member.rack for member in last.members if member.owns})
    for n in range(1, last.replicas + 1):
        assert spans(last, n) == {min(n, racks)}, (change, n)
    return epochs


def test_a_plan_counts_the_replicas_of_every_transfer():
    topology, add = cluster("aaabbb"), AddNode("n7", "a:7", "a")
    copied = sum(
        len({*new} - {*old})
        for before, after in pairwise([topology, *checked(topology, add)])
        for old, new in zip(before.owner_numbers, after.owner_numbers, strict=True)
    )
    assert plan(topology, [add], seen(topology)).copies == copied


def test_two_racks_hold_every_keyspace_throughout_an_add_and_a_removal():
    added = checked(cluster("aaabbb"), AddNode("n7", "a:7", "a"))
    removed = checked(added[-1], RemoveNode("n4"))
    for topology in added + removed:
        assert spans(topology, 2) == spans(topology, 3) == {2}


@pytest.mark.parametrize("racks", ["abca", "abcb", "abcab", "abcabb"])
def test_node_that_changes_its_rack_trades_positions_through_a_spare_node(racks):
    checked(cluster(racks), SetNode("n3", rack="a"))


def trading():
    """Return three nodes whose owners have begun to trade positions, and one such partition."""
    topology = steps(changed(cluster("abc", ns=(2, 3)), [SetNode("n3", rack="a")], b""))[1]
    return topology, topology.transfers[0].partition


@pytest.mark.parametrize(("racks", "ns"), [("abc", (3, 2)), ("abc", (2, 1, 3)), ("abcd", (4, 2))])
def test_owners_trade_positions_if_there_is_no_spare_node(racks, ns):
    before = cluster(racks, ns)
    first, second, *_ = before.owners(0, 2)
    change = SetNode(second.id, rack=first.rack)
    last = checked(before, change)[-1]
    pairs = zip(before.owner_numbers, last.owner_numbers, strict=True)
    gained = sum(len({*new[:2]} - {*old[:2]}) for old, new in pairs)
    assert plan(before, [change], seen(before)).copies >= gained > 0


def test_trade_starts_only_while_every_owner_is_reachable():
    waiting = changed(cluster("abc"), [SetNode("n3", rack="a")], b"")
    for node in (1, 2, 3):
        assert due(waiting, seen(waiting, away=[node])) is None


def test_promoted_owner_counts_as_a_copy_when_another_owner_is_lost():
    topology, partition = trading()
    assert topology.promoted(partition) == topology.pending_replicas(partition) == (2,)
    assert at_risk(topology, {3: topology.by_number(3)}, {}) == []


def test_promoted_owner_becomes_a_new_replica_if_the_longer_keyspace_is_dropped():
    topology, partition = trading()
    again = steps(changed(topology, [DropKeyspace("k3")], b""))
    assert again[1].term(partition, 2) == again[1].epoch > topology.term(partition, 2)
    assert spans(again[-1], 2) == {2}


@pytest.mark.parametrize(
    ("racks", "ns"), [("abc", (3, 2)), ("abc", (3, 2, 1)), ("abcd", (4, 2)), ("aabb", (4, 3, 2))]
)
def test_every_keyspace_regains_its_replicas_after_a_loss_without_a_spare_node(racks, ns):
    lost = changed(cluster(racks, ns), [RemoveNode("n2", lost=True, accepts_loss=True)], b"")
    assert under_replicated(lost)
    last = steps(lost)[-1]
    assert under_replicated(last) == []
    for n in ns:
        counts = {len(last.current_replicas(each, n)) for each in range(last.partitions)}
        assert counts == {min(n, len(racks) - 1)}


def test_plan_of_a_loss_counts_the_owners_that_move_into_a_vacancy():
    before = cluster("abc")
    gained = sum(2 in row[:2] for row in before.owner_numbers)
    loss = RemoveNode("n2", lost=True)
    assert plan(before, [loss], seen(before, away=[2])).copies == gained > 0


def test_lower_n_is_refused_while_it_would_drop_a_replica_and_keep_a_vacancy():
    lost = changed(cluster("abc"), [RemoveNode("n2", lost=True)], b"")
    cancelled = settled(lost, SteerTransfers(TransferAction.CANCEL))
    lower = AlterKeyspace("default", {"n": 2})
    with pytest.raises(InvalidChange, match="transfers --resume"):
        changed(cancelled, [lower], b"")
    resumed = settled(cancelled, SteerTransfers(TransferAction.RESUME))
    assert {frozenset(row) for row in settled(resumed, lower).owner_numbers} == {frozenset((1, 3))}


def test_resume_fills_a_vacancy_that_a_stored_topology_has_left_open(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(targets, "vacancies_last", lambda goal: goal)
        stored = settled(cluster("abc"), RemoveNode("n2", lost=True))
    assert under_replicated(stored)
    assert under_replicated(settled(stored, SteerTransfers(TransferAction.RESUME))) == []


def test_regroup_trades_the_positions_that_a_stored_topology_has_left_in_one_rack(monkeypatch):
    before = cluster("abc")
    with monkeypatch.context() as patch:
        patch.setattr(targets, "with_racks_first", lambda goal, *_: goal)
        stored = settled(before, SetNode("n3", rack="a"))
    assert stored.owner_numbers == before.owner_numbers
    checked(stored, Regroup())


def test_regroup_corrects_the_racks_of_a_stored_topology_whose_routes_were_cut_short(monkeypatch):
    def direct(self, partition):
        lists = self._lists
        return Leg(lists.ordered(lists.goals[partition], lists.read[partition]), is_last=True)

    with monkeypatch.context() as patch:
        patch.setattr(Router, "next_leg", direct)
        topology = settled(cluster("abcb"), SetNode("n3", rack="a"))
    assert spans(topology, 2) == {1, 2}
    checked(topology, Regroup())


@pytest.mark.parametrize(("racks", "excess"), [("aaabbb", 1.05), ("ab" * 6, 1.05), ("ab" * 5, 1.3)])
def test_two_racks_spread_a_keyspace_of_two_replicas_more_evenly_if_it_exists_from_the_start(
    racks, excess
):
    later = cluster(racks)
    fields = {name: getattr(later, name) for name in ("cluster_id", "name", "partitions")}
    from_start = Topology.initial(**fields, members=later.members, keyspaces=later.keyspaces)
    for topology, most in ((from_start, excess), (later, 1.52)):
        load = Counter(number for row in topology.owner_numbers for number in row[:2])
        assert max(load.values()) <= most * 512 / len(racks)


@pytest.mark.parametrize("number", range(scaled(20, soak=2_000)))
def test_every_prefix_spans_the_racks_after_random_changes(number):
    rng = random.Random(derive(run_seed(), f"routes {number}"))
    ns = rng.choice(((3, 2), (3, 2), (3, 1), (3, 2, 1), (3, 5), (4, 2, 3)))
    names = rng.choice(("ab", "ab", "abc", "abcd"))
    topology = cluster(rng.choices(names, k=max(ns) + rng.randint(0, 7)), ns, partitions=32)
    for _ in range(8):
        node, new, rack = rng.choice(topology.members).id, topology.next_number, rng.choice(names)
        changes = [
            AddNode(f"n{new}", f"a:{new}", rack),
            SetNode(node, rack=rack),
            SetNode(node, weight=rng.choice((0.5, 1, 2))),
            ReplaceNode(node, f"n{new}", f"a:{new}", rack),
        ]
        if len(topology.members) > max(ns):
            changes += [RemoveNode(node), RemoveNode(node, lost=True, accepts_loss=True)]
        topology = checked(topology, rng.choice(changes))[-1]
