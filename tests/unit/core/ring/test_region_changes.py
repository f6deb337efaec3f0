"""Adding and removing regions, and changing the nodes within one, as steps of the topology."""

import random
from collections import Counter
from contextlib import suppress

import pytest

from kvnode.core.jobs.rebalance.blockers import waiting
from kvnode.core.jobs.rebalance.steps import due, is_moving
from kvnode.core.membership.paxos.recovery import is_recovery, with_recovery
from kvnode.core.ring.changes import (
    AddNode,
    AddRegion,
    AlterKeyspace,
    CreateKeyspace,
    InvalidChange,
    RemoveNode,
    RemoveRegion,
    ReplaceNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.member_status import ClusterView, MemberStatus
from kvnode.core.ring.plans import plan
from kvnode.core.ring.topology import Keyspace, Member, Region, RegionState, Topology

CANCEL = SteerTransfers(TransferAction.CANCEL)
LOSE_US = RemoveRegion("us", lost=True, accepts_loss=True)


def cluster(**nodes):
    regions = [Region(name, min(3, count)) for name, count in nodes.items()]
    names = [f"{name}{at}" for name, count in nodes.items() for at in range(count)]
    n = sum(region.replicas for region in regions)
    return Topology.initial(
        cluster_id=bytes(16),
        name="test",
        partitions=8,
        regions=regions,
        members=[
            Member(id=name, number=number, address=f"{name}:1", region=name[:2])
            for number, name in enumerate(names, 1)
        ],
        keyspaces=[
            Keyspace(name=name, n=n, r=n // 2 + 1, w=n // 2 + 1) for name in ("default", "b")
        ],
    )


def addition(name, replicas=3, nodes=3):
    added = [AddNode(f"{name}{at}", f"{name}{at}:1", region=name) for at in range(nodes)]
    return [AddRegion(name, replicas), *added]


def view_of(topology, *, down=(), proven=range(8)):
    up = [member.number for member in topology.members if member.id not in down]
    return ClusterView(dict.fromkeys(up, MemberStatus(topology.epoch, frozenset(proven))), up)


def run(topology, *changes, **view):
    """Apply the changes, and then every step that becomes due."""
    topology = changed(topology, changes, b"") if changes else topology
    for _ in range(50):
        if (following := due(topology, view_of(topology, **view))) is None:
            return topology
        topology = following
    raise AssertionError("the steps do not end")


def assert_layout(topology, **replicas):
    assert not is_moving(topology)
    assert (
        {region.name for region in topology.regions}
        == {*topology.region_of.values()}
        == {*replicas}
    )
    for partition in range(topology.partitions):
        assert Counter(each.region for each in topology.owners(partition, 32)) == replicas
    n = sum(region.replicas for region in topology.regions)
    assert {each.numbers[:3] for each in topology.keyspaces} == {(n, n // 2 + 1, n // 2 + 1)}


def test_a_new_region_neither_votes_nor_serves_reads_until_it_has_caught_up():
    before = cluster(eu=4)
    filling = run(before, *addition("us", nodes=4), proven=())
    assert filling.region("us").state is RegionState.JOINING
    assert filling.voters == before.voters
    assert {(each.n, each.copies) for each in filling.keyspaces} == {(3, 6)}
    after = run(filling)
    assert_layout(after, eu=3, us=3)
    assert tuple(owners[:3] for owners in after.owner_numbers) == before.owner_numbers


def test_writes_do_not_depend_on_a_new_region_until_its_nodes_report():
    held = run(cluster(eu=3), *addition("us"), down=["us1"])
    assert held.replicas == 3
    assert (
        "us1 is unreachable, which blocks region us"
        in waiting(held, view_of(held, down=["us1"]))[0]
    )


def test_a_leaving_region_keeps_its_replicas_until_the_others_have_compared():
    held = run(cluster(eu=3, us=4), RemoveRegion("eu", home="us"), proven=())
    assert {each.n for each in held.keyspaces} == {6}
    after = run(held)
    assert_layout(after, us=3)
    assert {each.home for each in after.keyspaces} == {"us"}


def test_after_a_regions_loss_reads_ask_every_survivor_until_they_have_compared():
    held = run(cluster(eu=3, us=3), LOSE_US, proven=())
    assert len(held.members) == 3
    assert {each.r for each in held.keyspaces} == {3}
    assert {(each.r, each.w) for each in changed(held, [CANCEL], b"").keyspaces} == {(3, 2)}
    assert_layout(run(held), eu=3)


def test_survivors_compare_even_if_the_loss_leaves_the_majority_unchanged():
    held = run(cluster(eu=3, us=3, ap=1), RemoveRegion("ap", True, True), proven=())
    assert held.region("ap") and held.altering
    assert_layout(run(held), eu=3, us=3)


def test_a_plan_counts_the_new_replicas_and_names_the_losses_that_the_cluster_survives():
    topology = cluster(eu=3, us=3)
    found = plan(topology, addition("ap", 1, 1), view_of(topology))
    assert (found.copies, found.copies_total) == (8, 56)
    survived = "global requests, conditional calls and topology changes keep working"
    assert sum(survived in warning for warning in found.warnings) == 3


def test_a_plan_moves_nothing_to_the_survivors_of_a_lost_region_and_a_lost_node():
    topology = cluster(eu=3, us=3)
    changes = [RemoveRegion("eu", True, True, "us"), RemoveNode("us0", lost=True)]
    assert plan(topology, changes, view_of(topology)).copies == 0


def test_removing_a_lost_region_is_a_recovery_only_without_a_majority():
    assert is_recovery(with_recovery([LOSE_US], cluster(eu=3, us=3), {}))
    assert not is_recovery(with_recovery([LOSE_US], cluster(eu=3, us=3, ap=1), {}))


@pytest.mark.parametrize("changes", [addition("ap"), [RemoveRegion("us")]])
def test_cancelling_restores_the_regions(changes):
    assert_layout(run(run(cluster(eu=3, us=3), *changes, proven=()), CANCEL), eu=3, us=3)


def test_a_lost_nodes_positions_are_filled_only_from_its_region():
    short = run(cluster(eu=3, us=5), RemoveNode("eu0", lost=True))
    assert_layout(short, eu=2, us=3)
    assert waiting(short, view_of(short)) == ()
    assert_layout(run(short, AddNode("new", "new:1", region="eu")), eu=3, us=3)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (addition("ap", nodes=2), "3 replicas on 2 nodes"),
        (addition("ap", nodes=0), "3 replicas on 0 nodes"),
        (addition("ap", replicas=0), "at least 1 replica"),
        (addition("us"), "already exists"),
        ([*addition("ap"), *addition("sa")], "while region ap is joining"),
        ([*addition("ap"), AddNode("x", "x:1", region="eu")], "nodes of other regions"),
        ([AddNode("x", "x:1")], "needs --region"),
        ([RemoveNode("us0")], "left with 2 nodes"),
        ([RemoveNode(f"us{at}", True, True) for at in range(3)], "kvnode region remove us"),
        ([RemoveNode("us0", lost=True), RemoveNode("us1", lost=True)], "--accept-loss"),
        ([RemoveRegion("ap")], "not a region"),
        ([RemoveRegion("eu")], "--home us"),
        ([RemoveRegion("eu", home="eu")], "must be a remaining region"),
        ([RemoveRegion("us", lost=True)], "--accept-loss"),
        ([LOSE_US, RemoveRegion("eu", True, True)], "no other region"),
    ],
)
def test_an_impossible_layout_is_refused(changes, message):
    with pytest.raises(InvalidChange, match=message):
        changed(cluster(eu=3, us=3), changes, b"")


@pytest.mark.parametrize("change", [CreateKeyspace("c", {"n": 2}), AlterKeyspace("b", {"r": 3})])
def test_a_second_region_needs_equal_keyspaces(change):
    with pytest.raises(InvalidChange, match="--n 3 --r 2 --w 2"):
        run(run(cluster(eu=3), change), *addition("us"))


def random_change(rng, topology, new):
    node, region = rng.choice(topology.members).id, rng.choice(topology.regions).name
    lost = rng.random() < 0.4
    return rng.choice(
        [
            addition(new, rng.randint(1, 3), rng.randint(2, 4)),
            [RemoveRegion(region, lost, lost, rng.choice(topology.regions).name)],
            [AddNode(new, f"{new}:1", region=region)],
            [RemoveNode(node, lost, lost)],
            [ReplaceNode(node, new, f"{new}:1", lost=lost, accepts_loss=lost)],
            [SteerTransfers(rng.choice([*TransferAction]))],
        ]
    )


@pytest.mark.slow
@pytest.mark.long
def test_interleaved_changes_end_with_each_regions_replicas():
    for seed in range(100):
        rng, topology = random.Random(seed), cluster(eu=4, us=3, ap=1)
        for at in range(15):
            changes = random_change(rng, topology, f"x{at}-")
            with suppress(InvalidChange):
                plan(topology, changes, view_of(topology))
                topology = changed(topology, changes, b"")
            for _ in range(rng.randrange(4)):
                topology = due(topology, view_of(topology)) or topology
        for _ in range(2):  # A region's change must end before nodes are rebalanced.
            topology = run(topology, SteerTransfers(TransferAction.RESUME))
        nodes = Counter(topology.region_of.values())
        assert_layout(topology, **{name: min(n, nodes[name]) for name, n, _ in topology.regions})
