"""Changing a keyspace's n, r or w under load, while nodes die, lose disks or miss the change.

No acknowledged write may be missed, and no deleted value may return.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.ring.changes import AlterKeyspace, Change
from kvnode.core.ring.membership import RemoveNode, SteerTransfers, TransferAction
from kvnode.core.ring.topology import Keyspace, TransferStage
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import OK
from tests.sim.scenarios.clusters import until
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

S = 1_000_000
KEYS = [b"key %d" % each for each in range(40)]
DEFAULT = Keyspace(name="default", sloppy=False)
ONE = Keyspace(name="one", n=1, r=1, w=1, sloppy=False)
CANCEL = SteerTransfers(TransferAction.CANCEL)


def filled(seed: int, *keyspaces: Keyspace, nodes: int = 5) -> Cluster:
    """Return a cluster in which all keys were written and half of them then deleted."""
    cluster = Cluster(seed, nodes=nodes, keyspaces=keyspaces or (DEFAULT,))
    cluster.run(S // 10)
    client = Client(cluster, 0)
    for keyspace in cluster.keyspaces:
        for number, key in enumerate(KEYS):
            assert client.put(key, b"old", keyspace=keyspace.name).outcome == OK
            if number % 2:
                assert client.put(key, None, keyspace=keyspace.name).outcome == OK
    return cluster


def change(cluster: Cluster, *changes: Change) -> None:
    coordinator = next(
        number for number, host in cluster.hosts.items() if host.incarnation is not None
    )
    outcomes = cluster.change(coordinator, b"%d" % cluster.now_us, *changes)
    assert cluster.run(10 * S, until=lambda: bool(outcomes)), cluster.seed
    assert outcomes[0].result is ProposalResult.MADE, outcomes


def alter(cluster: Cluster, name: str = "default", **numbers: int) -> None:
    change(cluster, AlterKeyspace(name, numbers))


def stage(cluster: Cluster, name: str = "default") -> TransferStage | None:
    found = cluster.topology.keyspace(name)
    assert found is not None
    return found.stage


def is_settled(cluster: Cluster) -> bool:
    return not cluster.topology.altering


def use(cluster: Cluster, *, rounds: int = 60) -> None:
    """Run random reads, writes and deletes in all keyspaces, and assert that none fails."""
    client, chance = Client(cluster, cluster.now_us), cluster.chance(f"use {cluster.now_us}")
    for _ in range(rounds):
        key, name = chance.choice(KEYS), chance.choice(cluster.keyspaces).name
        kind = chance.random()
        if kind < 0.2:
            assert client.put(key, None, keyspace=name).outcome == OK
        elif kind < 0.6:
            assert client.put(key, b"%d" % cluster.now_us, keyspace=name).outcome == OK
        else:
            assert client.get(key, keyspace=name).outcome == OK
        cluster.run(chance.randrange(60_000))


def settle(cluster: Cluster, *, is_used: bool = True) -> None:
    """Run until no keyspace is being altered."""
    while is_used and not is_settled(cluster):
        use(cluster, rounds=10)
        assert cluster.now_us < 200 * S, cluster.topology.altering
    until(cluster, lambda: is_settled(cluster))


def check_well(cluster: Cluster) -> None:
    end_well(cluster, [(keyspace.name, key) for keyspace in cluster.keyspaces for key in KEYS])


@pytest.mark.long
def test_replication_factor_is_raised_and_lowered_under_load(seed: int) -> None:
    cluster = filled(seed)
    for n, quorum in ((5, 3), (2, 2), (4, 3)):
        alter(cluster, n=n)
        settle(cluster)
        found = cluster.topology.keyspace("default")
        assert found is not None
        assert (found.n, found.r, found.w) == (n, quorum, quorum)
        use(cluster)
    check_well(cluster)


def test_raising_n_copies_data_to_nodes_that_already_replicate_another_keyspace(seed: int) -> None:
    """Their node clocks cover writes that they never stored, which must not pass as superseded."""
    cluster = filled(seed, DEFAULT, ONE)
    alter(cluster, "one", n=3)
    settle(cluster)
    use(cluster)
    alter(cluster, "one", n=1)
    settle(cluster)
    use(cluster)
    alter(cluster, "one", n=2)
    settle(cluster)
    check_well(cluster)


def test_lowering_r_to_one_waits_for_a_replica_that_missed_writes(seed: int) -> None:
    cluster = filled(seed)
    cluster.hosts[2].kill()
    client = Client(cluster, 1)
    for key in KEYS:
        assert client.put(key, b"new").outcome == OK
    alter(cluster, r=1, w=3)
    cluster.run(10 * S)
    assert stage(cluster) is TransferStage.FILLING, "it is waited for"
    cluster.hosts[2].start()
    settle(cluster)
    for key in KEYS:
        for node in cluster.hosts:
            assert Client(cluster, 10 + node).get(key).outcome == OK
    check_well(cluster)


def test_raising_n_completes_after_a_new_replica_is_killed_and_wiped(seed: int) -> None:
    cluster = filled(seed)
    alter(cluster, n=5)
    cluster.run(S // 2)
    cluster.hosts[4].kill()
    use(cluster)
    cluster.hosts[4].wipe()
    cluster.hosts[4].start()
    settle(cluster)
    check_well(cluster)


def test_lowering_n_loses_nothing_when_a_remaining_replica_is_wiped(
    seed: int,
) -> None:
    cluster = filled(seed)
    alter(cluster, n=2)
    until(cluster, lambda: stage(cluster) is not TransferStage.FILLING)
    cluster.hosts[1].kill()
    cluster.hosts[1].wipe()
    cluster.hosts[1].start()
    settle(cluster, is_used=False)
    check_well(cluster)


@pytest.mark.long
def test_cancelling_and_repeating_a_change_of_n_leaves_no_stale_data(seed: int) -> None:
    cluster = filled(seed, DEFAULT, ONE)
    for _ in range(3):
        alter(cluster, "one", n=3)
        cluster.run(cluster.chance("cancel").randrange(2 * S))
        if stage(cluster, "one") is TransferStage.FILLING:
            change(cluster, CANCEL)
        use(cluster, rounds=20)
        settle(cluster)
        alter(cluster, "one", n=1) if cluster.topology.keyspace("one").n != 1 else None
        settle(cluster)
    check_well(cluster)


def test_two_nodes_keep_serving_and_lower_n_after_the_third_is_lost(seed: int) -> None:
    """Lowering n to 2 when only two nodes remain does not wait for the lost node."""
    cluster = filled(seed, nodes=3)
    cluster.hosts[2].kill()
    change(cluster, RemoveNode("n2", lost=True))
    until(cluster, lambda: not cluster.topology.transfers)
    use(cluster)
    alter(cluster, n=2)
    settle(cluster)
    assert {tuple(sorted(row)) for row in cluster.topology.owner_numbers} == {(1, 3)}
    check_well(cluster)


@pytest.mark.parametrize(("before", "after"), long_except([(3, 5), (5, 3)], (5, 3)))
def test_node_that_was_down_during_a_change_of_n_catches_up(
    seed: int, before: int, after: int
) -> None:
    quorum = before // 2 + 1
    cluster = filled(seed, replace(DEFAULT, n=before, r=quorum, w=quorum))
    alter(cluster, n=after)
    until(cluster, lambda: stage(cluster) is not TransferStage.FILLING)
    cluster.hosts[3].stop()
    use(cluster)
    cluster.hosts[3].start()
    settle(cluster)
    check_well(cluster)
