"""Consensus on topology changes, with lossy and slow links and failing nodes."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import WriteBatch
from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.ring.changes import CreateKeyspace, DropKeyspace
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.storage.port import Position
from tests.sim.scenarios.clusters import S, epochs, idle_cluster_of
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

CARTS = CreateKeyspace("carts", {})


def test_topology_change_proposed_at_one_node_reaches_all(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    outcomes = cluster.change(2, b"id", CARTS)
    cluster.run(2 * S)
    assert [(each.result, each.epoch) for each in outcomes] == [(ProposalResult.MADE, 2)]
    assert epochs(cluster) == {2}


def test_topology_changes_with_a_minority_down_which_catches_up_on_restart(
    seed: int,
) -> None:
    cluster = idle_cluster_of(seed)
    for number in (4, 5):
        cluster.hosts[number].kill()
    outcomes = cluster.change(1, b"id", CARTS)
    cluster.run(2 * S)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    for number in (4, 5):
        cluster.hosts[number].start()
    cluster.run(2 * S)
    assert epochs(cluster) == {2}


@pytest.mark.parametrize("after_ms", long_except([0, 1, 2, 3, 5, 8, 13], 0, 2, 5))
def test_change_retried_after_its_proposer_is_killed_is_applied_once(
    seed: int, after_ms: int
) -> None:
    cluster = idle_cluster_of(seed)
    cluster.change(1, b"id", CARTS)
    cluster.run(1_000 * after_ms)
    cluster.hosts[1].kill()
    outcomes = cluster.change(2, b"id", CARTS)
    cluster.run(5 * S)
    assert [(each.result, each.epoch) for each in outcomes] == [(ProposalResult.MADE, 2)]
    cluster.hosts[1].start()
    cluster.run(2 * S)
    assert epochs(cluster) == {2}


def test_partitioned_minority_cannot_change_the_topology(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    for here in (1, 2):
        for there in (3, 4, 5):
            cluster.network.links[here, there].is_cut = True
            cluster.network.links[there, here].is_cut = True
    cut_off = cluster.change(1, b"one", CARTS)
    others = cluster.change(4, b"two", CreateKeyspace("visits", {}))
    cluster.run(12 * S)
    assert [each.result for each in cut_off] == [ProposalResult.UNAVAILABLE]
    assert [each.result for each in others] == [ProposalResult.MADE]


def test_node_exits_if_it_cannot_sync_a_decided_topology(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = idle_cluster_of(seed)
    host, write = cluster.hosts[2], cluster.hosts[2].disk.write

    def written(batch: WriteBatch) -> Position:
        host.disk.fails_next_sync |= any(key == TOPOLOGY for _, key, _ in batch.changes)
        return write(batch)

    monkeypatch.setattr(host.disk, "write", written)
    cluster.change(2, b"id", CARTS)
    assert cluster.run(5 * S, until=lambda: host.incarnation is None)
    assert host.why_ended.startswith("StorageFenced")


def test_wiped_node_soon_votes_on_topology_changes_again(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    host = cluster.hosts[3]
    host.kill()
    host.wipe()
    host.start()
    cluster.run(3 * S)
    assert host.incarnation is not None
    assert host.local is not None
    member = host.local.topology.by_number(3)
    assert member is not None
    assert member.voter == host.incarnation.proposer.voter.store_id != 0
    for number in (1, 2):
        cluster.hosts[number].kill()
    outcomes = cluster.change(3, b"id", CARTS)
    cluster.run(5 * S)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]


def test_dropped_and_recreated_keyspace_gets_a_new_generation(seed: int) -> None:
    cluster = idle_cluster_of(seed)
    for number, change in enumerate((CARTS, DropKeyspace("carts"), CARTS)):
        outcomes = cluster.change(1 + number, b"%d" % number, change)
        cluster.run(2 * S)
        assert [each.epoch for each in outcomes] == [number + 2]
    assert cluster.hosts[1].local is not None
    carts = cluster.hosts[1].local.topology.keyspace("carts")
    assert carts is not None
    assert carts.generation == 4
