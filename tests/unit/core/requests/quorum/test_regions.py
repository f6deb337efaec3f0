"""Reads and writes at each consistency level, in a cluster with several regions."""

from dataclasses import replace

import pytest

from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages.events import (
    ErrorCode,
    Outcome,
    PeerRoundTrip,
    PeerSuspect,
    PutResult,
    ReplicaRead,
    ReplicaWrite,
    ReplicaWriteReply,
    WriteKind,
)
from kvnode.core.requests.quorum.optimistic_read import OptimisticRead
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.types import Consistency, RegionState, Transfer, TransferStage
from kvnode.core.versions.dvvset import NOTHING_SEEN
from kvnode.core.versions.record import decode
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Put
from kvnode.core.writes.touch import Touch
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.host import LIMITS
from tests.unit.core.builders import KEY, regional_topology

EU, US = Scope("eu"), Scope("us")
GLOBAL, EACH = Scope("eu", Consistency.GLOBAL), Scope("eu", Consistency.EACH)


def regions(replicas=None, limits=LIMITS, **settings):
    return Cluster(regional_topology(replicas, **settings), limits, jobs=())


def crossed(cluster):
    return [each.message for each in cluster.sent if cluster.crosses_regions(*each)]


def hints(cluster):
    writes = [each for each in cluster.sent if isinstance(each.message, ReplicaWrite)]
    return [(to, write.fallback_for) for _, to, write in writes if write.fallback_for]


def spares(cluster, region):
    return [each for each in cluster.nodes_in(region) if each not in cluster.replicas()]


def put_only_in_eu(cluster):
    """Write a value that never reaches another region, and return its context."""
    cluster.drops = cluster.crosses_regions
    cluster.put(KEY, b"v", scope=EU)
    context = decode(KEY, cluster.messages(ReplicaWrite)[0].record).context
    cluster.drops = nothing
    cluster.sent.clear()
    return context


def test_local_requests_do_not_wait_for_the_link_and_their_writes_cross_it_later():
    cluster = regions(spare=1)
    cluster.hold(cluster.crosses_regions)
    for number in cluster.nodes_in("eu"):
        assert cluster.put(KEY, b"%d" % number, scope=EU, to=number).acked
        assert cluster.get(KEY, scope=EU, to=number).value == b"%d" % number
    assert cluster.run(cluster.write_request(Touch(cluster.wall_ms + 9_000), scope=EU)).acked
    assert cluster.get(KEY, scope=US).value is None
    cluster.release()
    assert cluster.get(KEY, scope=US).value == b"4"


def test_a_local_read_resolves_a_conflict_and_repairs_it_within_its_region():
    cluster = regions()
    cluster.drops = lambda sender, receiver, _: sender != receiver
    for number in (1, 2, 3):
        cluster.put(KEY, b"%d" % number, scope=EU._replace(needed=1), to=number)
    cluster.drops = nothing
    cluster.sent.clear()
    assert cluster.get(KEY, scope=EU, to=3).value == b"3"
    assert {each.kind for each in cluster.messages(ReplicaWrite)} == {WriteKind.REPAIR}
    assert not crossed(cluster)


def test_a_local_read_hedges_within_its_region():
    cluster = regions(spare=1)
    cluster.hold(lambda sender, receiver, message: isinstance(message, ReplicaRead))
    cluster.get(KEY, scope=EU)
    cluster.advance(1)
    assert {each.receiver for each in cluster.held} == {*cluster.replicas(KEY, "eu")[1:]}


@pytest.mark.parametrize("region", ["eu", "us"])
def test_a_pending_replica_does_not_make_local_requests_wait_for_the_link(region):
    cluster = regions(spare=1)
    old, (new,) = cluster.replicas(KEY, region)[-1], spares(cluster, region)
    owners = tuple(new if each == old else each for each in cluster.replicas())
    partition = partition_of_key(KEY, cluster.topology.partition_bits)
    transfer = Transfer(partition, owners, TransferStage.FILLING, 2)
    cluster.install(replace(cluster.topology, epoch=2, transfers=(transfer,)))
    cluster.hold(cluster.crosses_regions)
    assert cluster.put(KEY, b"v", scope=EU).acked
    assert new in [to for _, to, message in cluster.sent if isinstance(message, ReplicaWrite)]
    assert cluster.get(KEY, scope=EU).value == b"v"


@pytest.mark.parametrize("scope", [EU, GLOBAL, EACH, None])
def test_the_death_of_one_remote_node_fails_no_write(scope):
    cluster = regions(sloppy=False)
    cluster.send(in_flight := cluster.write_request(Put(b"before"), scope=scope))
    cluster.stop(4)
    cluster.deliver()
    assert isinstance(cluster.results[in_flight.id], PutResult)
    assert isinstance(cluster.put(KEY, b"after", scope=scope), PutResult)
    assert cluster.get(KEY, scope=scope).value == b"after"


def test_during_a_cut_each_fails_and_global_needs_a_majority_without_hints():
    cluster = regions({"eu": 3, "us": 2}, spare=2)
    cluster.cut("us")
    for scope in (EU, US, GLOBAL):
        assert cluster.put(KEY, b"v", scope=scope).acked
    for scope in (EACH, GLOBAL._replace(region="us")):
        assert cluster.put(KEY, b"w", scope=scope).outcome is Outcome.NOT_APPLIED
        assert cluster.get(KEY, scope=scope).code is ErrorCode.UNAVAILABLE
    assert not hints(cluster)


def test_only_a_replica_in_a_quorum_gets_a_fallback_node_which_is_in_its_region():
    cluster = regions(spare=1)
    cluster.stop(down := cluster.replicas(KEY, "us")[0])
    cluster.put(KEY, b"v", scope=EU)
    assert not hints(cluster)
    cluster.put(KEY, b"w", scope=EACH)
    assert hints(cluster) == [(*spares(cluster, "us"), down)]


def test_fallback_nodes_serve_a_region_whose_replicas_are_all_down():
    cluster = regions(spare=2)
    cluster.stop(*cluster.replicas(KEY, "eu"))
    cluster.hold(cluster.crosses_regions)
    first, second = spares(cluster, "eu")
    assert {*cluster.put(KEY, b"v", scope=EU, to=first).acked} == {first, second}
    assert cluster.get(KEY, scope=EU, to=second).value == b"v"


def test_a_request_keeps_its_quorum_on_a_coordinator_in_another_region():
    cluster = regions(sloppy=False)
    cluster.stop(1, 2)
    assert "1 of 2 required" in cluster.put(KEY, b"v", scope=EU, to=4).message
    assert "1 of 2 required" in cluster.get(KEY, scope=EU, to=4).message


def test_a_read_at_each_sees_a_local_write_and_counts_no_wiped_replica():
    cluster = regions({"eu": 3, "us": 5})
    cluster.stop(3)
    put_only_in_eu(cluster)
    cluster.restart(3)
    cluster.restart(2, is_wiped=True)
    cluster.stop(1)
    assert "a region has no majority" in cluster.get(KEY, scope=EACH, to=4).message
    cluster.restart(1)
    assert cluster.get(KEY, scope=EACH, to=4).value == b"v"


def test_a_joining_region_does_not_answer_from_its_own_replicas_alone():
    cluster = regions()
    put_only_in_eu(cluster)
    eu, us = cluster.topology.regions
    joining = (eu, us._replace(state=RegionState.JOINING))
    cluster.install(replace(cluster.topology, epoch=2, regions=joining))
    assert cluster.get(KEY, scope=US).value == b"v"


def test_a_write_meets_both_levels_while_the_level_of_its_keyspace_changes():
    old = regional_topology(consistency=Consistency.GLOBAL).keyspaces[0].numbers
    cluster = regions(other=old, stage=TransferStage.HANDING_OVER)
    cluster.cut("us")
    assert "3 of 4 required" in cluster.put(KEY, b"v", scope=EU).message
    assert cluster.put(KEY, b"v", scope=Scope("eu", Consistency.LOCAL)).acked


@pytest.mark.parametrize("link", ["slow", "suspected", "cut"])
def test_local_requests_keep_their_fast_paths_and_their_capacity(link, monkeypatch):
    cluster = regions(limits=replace(LIMITS, operations_in_flight=8))
    cluster.hold(cluster.crosses_regions)
    if link == "suspected":
        cluster.turn(1, *map(PeerSuspect, cluster.nodes_in("us")))
    elif link == "cut":
        cluster.cut("us")
    keys = [encode_key("default", b"%d" % each) for each in range(8)]
    for _ in range(2):
        puts = [cluster.write_request(Put(b"v"), key, scope=EU) for key in keys]
        cluster.send(*puts, to=1)
        assert len({*cluster[1].node.coordinator._ops.table.values()}) == 1
        cluster.deliver()
        assert all(isinstance(cluster.results[put.id], PutResult) for put in puts)
    monkeypatch.delattr(OptimisticRead, "expanded")
    cluster.send(get := cluster.get_request(keys[0], scope=EU, seen=NOTHING_SEEN), to=1)
    assert [*map(type, cluster[1].node.coordinator._ops.table.values())] == [OptimisticRead]
    cluster.deliver()
    assert cluster.results[get.id].value == b"v"
    assert cluster.get(keys[0], scope=EU, to=1, epoch=1).digest


def test_remote_copies_outlive_a_short_timeout():
    cluster = regions()
    cluster.hold(cluster.crosses_regions)
    assert cluster.put(KEY, b"v", scope=EU, deadline_us=cluster.now + 20_000).acked
    cluster.advance(0.15)
    cluster.release()
    assert cluster.get(KEY, scope=US).value == b"v"


def test_a_global_read_waits_for_its_repair_across_a_slow_link():
    cluster = regions()
    put_only_in_eu(cluster)
    cluster.turn(1, *(PeerRoundTrip(each, 300_000) for each in cluster.nodes_in("us")))
    cluster.hold(lambda sender, receiver, message: isinstance(message, ReplicaWriteReply))
    cluster.send(get := cluster.get_request(scope=GLOBAL), to=1)
    cluster.advance(0.3)
    assert get.id not in cluster.results
    cluster.release()
    assert cluster.results[get.id].value == b"v"


def test_a_session_that_moves_reads_its_own_write_and_repairs_its_new_region():
    cluster = regions()
    seen = put_only_in_eu(cluster)
    assert cluster.get(KEY, scope=US, seen=seen).value == b"v"
    cluster.cut("eu")
    assert cluster.get(KEY, scope=US, seen=seen).value == b"v"


@pytest.mark.parametrize("is_detected", [True, False])
def test_a_session_whose_write_is_out_of_reach_learns_in_which_region(is_detected):
    cluster = regions()
    seen = put_only_in_eu(cluster)
    cluster.drops = cluster.crosses_regions
    if is_detected:
        cluster.cut("eu")
    cluster.send(get := cluster.get_request(scope=US, seen=seen))
    cluster.advance(0 if is_detected else 6)
    assert cluster.results[get.id].code is ErrorCode.UNAVAILABLE
    assert "replicas in region eu did not respond" in cluster.results[get.id].message


def test_the_only_replica_of_a_region_answers_only_after_it_has_met_a_peer():
    cluster = regions({"eu": 2, "us": 1})
    cluster.put(KEY, b"v", scope=US)
    cluster.restart(3, is_connected=False)
    assert cluster.get(KEY, scope=US).code is ErrorCode.UNAVAILABLE
    cluster.heal()
    assert cluster.get(KEY, scope=US).value == b"v"


def test_an_increment_prefers_the_first_replica_of_its_own_region():
    cluster = regions()
    first, second, _ = cluster.replicas(KEY, "us")
    increment = Increment(b"1", 0, prefers_first_replica=True)
    cluster.send(cluster.write_request(increment, scope=US), to=second)
    assert [each.receiver for each in cluster.sent] == [first]
