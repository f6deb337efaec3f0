"""Owners change their positions after a change of racks or a loss, and no write is lost."""

from __future__ import annotations

import pytest

from kvnode.core.ring.changes import (
    AddNode,
    DropKeyspace,
    RemoveNode,
    SetNode,
    SteerTransfers,
    TransferAction,
)
from kvnode.core.ring.keyspaces.comparisons import Comparisons
from kvnode.core.ring.layout_report import crowded_racks
from kvnode.core.ring.types import Keyspace
from kvnode.core.ring.vacancies import under_replicated
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import OK
from tests.sim.checks.story import Broken
from tests.sim.run import run
from tests.sim.scenarios.clusters import until
from tests.sim.workloads.generate import RACK_SEEDS, generate
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

KEYS = [b"key %d" % each for each in range(24)]
TWO = Keyspace(name="default", n=2, r=1, w=2)
THREE = Keyspace(name="three", sloppy=False)


@pytest.mark.long
@pytest.mark.parametrize("number", range(scaled(1, soak=100)))
def test_random_plan_with_racks_breaks_no_invariant(number):
    seed = RACK_SEEDS + derive(run_seed(), "rack plans") % (1 << 32) + number
    violation = run(generate(seed)).violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"


def write(cluster, value, *keyspaces):
    client = Client(cluster, cluster.now_us)
    for keyspace in keyspaces:
        for key in KEYS:
            assert client.put(key, value, keyspace=keyspace.name).outcome == OK
            assert client.get(key, keyspace=keyspace.name).outcome == OK


def moving(racks):
    """Return a cluster with data, whose first transfers after a change of racks have begun."""
    cluster = Cluster(1, nodes=len(racks), keyspaces=(TWO, THREE), racks=racks)
    cluster.run(100_000)
    write(cluster, b"old", TWO, THREE)
    cluster.change(1, b"rack", SetNode("n3", rack="a"))
    hosts = cluster.hosts.values()
    until(cluster, lambda: all(host.incarnation.topology.transfers for host in hosts))
    return cluster


def finish(cluster, *keyspaces):
    until(cluster, lambda: not (cluster.topology.transfers or cluster.topology.goals))
    assert not crowded_racks(cluster.topology, cluster.topology.owner_numbers)
    client = Client(cluster, cluster.now_us)
    keys = [(keyspace.name, key) for keyspace in keyspaces for key in KEYS]
    assert {client.get(key, keyspace=name).outcome for name, key in keys} == {OK}
    end_well(cluster, keys)


@pytest.mark.parametrize("racks", ["abc", "abca"])
def test_rack_change_spreads_the_data_of_the_smaller_keyspace(racks):
    finish(moving(racks), TWO, THREE)


@pytest.mark.parametrize("node", long_except([1, 2, 3], 1))
def test_trade_gives_way_to_requests_while_an_owner_is_dead(node):
    cluster = moving("abc")
    assert cluster.topology.promoted(cluster.topology.transfers[0].partition) == (2,)
    cluster.hosts[node].kill()
    write(cluster, b"new", THREE)
    until(cluster, lambda: not cluster.topology.transfers)
    cluster.run(500_000)
    write(cluster, b"new", TWO)
    cluster.hosts[node].start()
    finish(cluster, TWO, THREE)


def test_trade_that_does_not_wait_for_the_promoted_owner_is_detected(monkeypatch):
    monkeypatch.setattr(Comparisons, "_is_complete", lambda *_: True)
    with pytest.raises(Broken):
        finish(moving("abc"), TWO, THREE)


def test_trade_loses_nothing_if_the_larger_keyspace_is_dropped():
    cluster = moving("abc")
    cluster.change(1, b"drop", DropKeyspace(THREE.name))
    finish(cluster, TWO)


def test_running_trade_finishes_during_a_pause():
    cluster = moving("abc")
    cluster.change(1, b"pause", SteerTransfers(TransferAction.PAUSE))
    until(cluster, lambda: cluster.topology.is_paused)
    assert cluster.topology.transfers
    finish(cluster, TWO, THREE)


def closing_gaps():
    """Return two of three nodes, of which one is being promoted to the lost node's position."""
    cluster = Cluster(1, nodes=3, keyspaces=(TWO, THREE))
    cluster.run(100_000)
    write(cluster, b"old", TWO, THREE)
    cluster.hosts[3].down()
    cluster.watch.on_gone(3)
    cluster.run(5_000_000)
    cluster.change(1, b"lost", RemoveNode("n3", lost=True))
    until(cluster, lambda: any(map(cluster.topology.promoted, range(cluster.topology.partitions))))
    return cluster


def finish_with_two_copies(cluster, *keyspaces):
    until(cluster, lambda: not (cluster.topology.transfers or cluster.topology.goals))
    assert under_replicated(cluster.topology) == []
    assert all(map(cluster.is_equal, range(cluster.topology.partitions)))
    client = Client(cluster, cluster.now_us)
    assert {client.get(key, r=2).value for key in KEYS} == {b"old"}
    write(cluster, b"new", *keyspaces)
    if len(cluster.topology.members) < cluster.topology.replicas:
        add_node(cluster)  # The final checks read from all n replicas.
    finish(cluster, *keyspaces)


def add_node(cluster):
    (new,) = cluster.add_strangers(1)
    cluster.change(1, b"add", AddNode(f"n{new.number}", f"sim:{new.number}"))
    until(cluster, lambda: len(cluster.topology.members) == 3)


def test_owner_behind_a_vacancy_receives_the_data_of_the_smaller_keyspace():
    finish_with_two_copies(closing_gaps(), TWO, THREE)


@pytest.mark.long
@pytest.mark.parametrize("node", [1, 2])
def test_gap_is_closed_after_an_owner_has_restarted(node):
    cluster = closing_gaps()
    cluster.hosts[node].kill()
    cluster.run(10_000_000)
    cluster.hosts[node].start()
    finish_with_two_copies(cluster, TWO, THREE)


def test_closing_a_gap_loses_nothing_if_the_larger_keyspace_is_dropped():
    cluster = closing_gaps()
    cluster.change(1, b"drop", DropKeyspace(THREE.name))
    finish_with_two_copies(cluster, TWO)


def test_closing_a_gap_loses_nothing_if_a_node_joins_meanwhile():
    cluster = closing_gaps()
    add_node(cluster)
    finish_with_two_copies(cluster, TWO, THREE)
