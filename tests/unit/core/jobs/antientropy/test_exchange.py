"""Tests that in-memory exchanges between replicas find and repair exactly the keys that differ."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import WriteBatch
from kvnode.core.jobs.antientropy.exchange import (
    PAGE,
    ExchangeStats,
    FetchHashes,
    exchange,
    runs_of,
    shared,
)
from kvnode.core.jobs.antientropy.streaming import SLICE
from kvnode.core.keys import Partition, encode_key
from kvnode.core.messages.background import KeysRequest
from kvnode.core.messages.events import PeerMessage, ReplicaWrite
from kvnode.core.replica.hash_trees import LEAVES
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, Record
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.exchanges import (
    SWEEP_S,
    assert_equal,
    fill,
    keys_of,
    lose,
    of,
    overwrite,
    plant,
    run,
    three_owners,
    traffic,
    unlinked,
)
from tests.support.core.host import Host
from tests.unit.core.builders import context, dot, record, tombstone, version

P = Partition(0)
GRACE_S = 1.0


def pair(limits: Limits | None = None) -> tuple[Cluster, Host, Host]:
    cluster = unlinked(three_owners(nodes=2), limits)
    cluster.connect(1, 2)
    return cluster, cluster[1], cluster[2]


def settle(cluster: Cluster, seconds: float = 3 * SWEEP_S) -> None:
    run(cluster, seconds)
    for host in cluster.hosts.values():
        assert (
            host.background.schedule.exchanges.in_flight
            == host.background.schedule.repairer.in_flight
            == host.background.responder.in_flight
            == 0
        )


# ---- kinds of difference -------------------------------------------------------------------------

K = keys_of(0, 1)[0]

DIFFERENCES: dict[str, tuple[Record, Record, Record]] = {
    "a newer value": (of(K, "a1"), of(K, "a2"), of(K, "a2")),
    "siblings": (
        of(K, "a1"),
        of(K, "b1"),
        record(version("a1", key=K), version("b1", key=K), seen=context("a1", "b1")),
    ),
    "only a tombstone": (
        of(K, "a1"),
        record(tombstone("a2", key=K), seen=context("a2")),
        record(tombstone("a2", key=K), seen=context("a2")),
    ),
    "only the context": (
        of(K, "b1", seen=context("b1")),
        of(K, "b1", seen=context("a3", "b1")),
        of(K, "b1", seen=context("a3", "b1")),
    ),
    "absent at one": (EMPTY, of(K, "a1"), of(K, "a1")),
    "superseded at one by its stamp": (
        record(version("a1", key=K), version("b1", key=K), seen=context("a1", "b1")),
        of(K, "b1", seen=context("a1", "b1")),
        of(K, "b1", seen=context("a1", "b1")),
    ),
}


@pytest.mark.parametrize("swapped", [False, True])
@pytest.mark.parametrize("what", DIFFERENCES)
def test_every_kind_of_difference_is_repaired_in_both_directions(what: str, swapped: bool) -> None:
    left, right, expected = DIFFERENCES[what]
    cluster, one, two = pair()
    for host, state in zip((two, one) if swapped else (one, two), (left, right), strict=True):
        plant(host, K, state)
    settle(cluster)
    assert one.record(K) == expected
    assert_equal(one, two)
    assert (
        one.background.schedule.progress.differing,
        one.background.schedule.progress.repaired,
    ) == (1, 1)


@pytest.mark.parametrize("reaper", [1, 2])
def test_tombstone_reaped_on_one_replica_is_removed_from_the_other(reaper: int) -> None:
    """A replica that has seen a dot but no longer stores it shows that it was superseded."""
    cluster, one, two = pair()
    for host in (one, two):
        plant(host, K, record(tombstone("a2", key=K), seen=context("a2")))
        host.replica.node_clock.add(P, dot("a1"))
    overwrite(cluster[reaper], K, EMPTY)
    settle(cluster)
    assert one.stored() == two.stored() == {}
    assert_equal(one, two)


def test_version_that_the_peer_never_saw_is_not_treated_as_reaped() -> None:
    cluster, one, two = pair()
    plant(one, K, of(K, "a1"))
    one.replica.node_clock.add(P, dot("b7"))
    two.replica.node_clock.add(P, dot("b7"))
    settle(cluster)
    assert two.record(K) == of(K, "a1")


def test_sibling_pruned_on_one_replica_is_removed_from_the_other() -> None:
    cluster, one, two = pair()
    both = record(version("a1", key=K), version("b1", key=K), seen=context("a1", "b1"))
    plant(one, K, both)
    plant(two, K, both)
    overwrite(two, K, of(K, "b1", seen=context("a1", "b1")))
    settle(cluster)
    assert one.record(K) == two.record(K) == of(K, "b1", seen=context("a1", "b1"))


@pytest.mark.slow
def test_differences_across_many_pages_are_all_repaired() -> None:
    cluster, one, two = pair(Limits(exchange_keys_per_s=100_000))
    keys = keys_of(0, 3 * PAGE)
    for at, key in enumerate(keys):
        if at % 3:
            plant(one, key, of(key, f"a{at + 1}"))
        if at % 2:
            plant(two, key, of(key, f"b{at + 1}"))
    settle(cluster, 60)
    assert_equal(one, two)
    assert one.stored().keys() == {key for at, key in enumerate(keys) if at % 3 or at % 2}


def test_no_further_repairs_happen_after_one_complete_exchange() -> None:
    cluster, one, _ = pair()
    fill(keys_of(0, 20), one)
    settle(cluster, SWEEP_S)
    writes, exchanges = cluster.messages(ReplicaWrite), one.background.schedule.progress.exchanges
    settle(cluster, 10 * SWEEP_S)
    assert (cluster.messages(ReplicaWrite), one.background.schedule.progress.exchanges) == (
        writes,
        exchanges,
    )


# ---- node clocks ---------------------------------------------------------------------------------


def test_exchange_closes_node_clock_gap_left_by_a_superseded_version() -> None:
    cluster, one, two = pair()
    plant(one, K, of(K, "a1"))
    plant(one, K, of(K, "a2"))
    plant(two, K, of(K, "a2"))
    assert two.replica.node_clock.floor(P, 1) == 0
    settle(cluster)
    assert two.replica.node_clock.floor(P, 1) == 2
    assert_equal(one, two)
    # The records were equal, so no hash tree was traversed.
    assert one.background.schedule.progress.exchanges == 0


def test_dots_seen_after_the_exchange_began_are_not_merged_into_the_node_clock() -> None:
    """Otherwise a write that is still in flight could be mistaken for a superseded one."""
    cluster, one, two = pair()
    late = next(key for key in keys_of(0, 2) if key != K)
    plant(one, K, of(K, "a1"))

    def write(_source: int, _target: int, message: object) -> bool:
        if isinstance(message, ReplicaWrite) and not two.stored():
            plant(two, late, of(late, "c1"))
        return False

    cluster.drops = write
    run(cluster, 2 * GRACE_S + 2)
    assert one.background.schedule.progress.line(2, P).completed == 1
    assert two.replica.node_clock.floor(P, 3) == 1
    assert one.record(late) == EMPTY
    assert one.replica.node_clock.floor(P, 3) == 0
    settle(cluster)
    assert_equal(one, two)


# ---- writes in flight ----------------------------------------------------------------------------


def test_write_in_flight_is_not_repaired() -> None:
    cluster, one, two = pair()
    plant(one, K, of(K, "a1"))
    run(cluster, 2.5)  # The exchange has started and is waiting out the grace period.
    assert one.background.schedule.exchanges.in_flight == 1
    plant(two, K, of(K, "a1"))
    settle(cluster)
    assert not cluster.messages(ReplicaWrite)
    assert one.background.schedule.progress.repaired == 0
    assert_equal(one, two)


def test_constantly_changing_key_is_repaired_last_and_the_exchange_completes() -> None:
    cluster, one, two = pair()
    one.replica.node_clock.add(P, dot("z9"))
    plant(one, K, of(K, "a1"))
    counter = iter(range(2, 100_000))

    def write(*_: object) -> None:
        name = f"a{next(counter)}"
        plant(one, K, of(K, name))

    cluster.drops = write  # It runs before each message, and drops none.
    run(cluster, 5)
    assert not cluster.messages(ReplicaWrite)
    run(cluster, SWEEP_S - 5)
    line = one.background.schedule.progress.line(2, P)
    assert (line.completed, line.broken_off) == (1, 0)
    assert two.record(K).versions[0].dot > dot("a1")
    assert two.replica.node_clock.has_seen(P, dot("z9"))
    cluster.drops = nothing
    settle(cluster)
    assert_equal(one, two)


def test_key_that_stops_changing_is_repaired_in_the_same_exchange() -> None:
    cluster, one, two = pair()
    plant(one, K, of(K, "a1"))
    run(cluster, 2.5)
    plant(one, K, of(K, "a2"))  # between the first and the second comparison
    run(cluster, SWEEP_S / 2)
    assert one.background.schedule.progress.line(2, P).completed == 1
    assert_equal(one, two)


# ---- cost ---------------------------------------------------------------------------------------


def test_equal_partitions_cost_one_request_and_no_tree_traversal() -> None:
    cluster, one, two = pair()
    fill(keys_of(0, 50) + keys_of(1, 50), one, two)
    cluster.deliver()
    cluster.sent.clear()
    run(cluster, 5)
    assert traffic(cluster) == {"RootsRequest": 1, "RootsResponse": 1}


@pytest.mark.slow
def test_one_difference_among_thousands_costs_one_request_per_tree_level() -> None:
    cluster, one, two = pair()
    keys = keys_of(0, 4_000)
    fill(keys, one, two)
    plant(two, keys[1_234], of(keys[1_234], "b1"))
    run(cluster, 5)
    assert_equal(one, two)
    # The requests are: roots, groups, leaves, the keys twice, and then the repair.
    assert traffic(cluster)["HashesRequest"] == 2
    assert traffic(cluster)["KeysRequest"] == 2
    assert traffic(cluster)["ReplicaWrite"] == 1
    assert traffic(cluster)["RootsRequest"] == 1


@pytest.mark.slow
def test_request_count_is_bounded_by_differences_times_tree_depth() -> None:
    cluster, one, two = pair()
    keys = keys_of(0, 4_000)
    fill(keys, one, two)
    changed = keys[::400]
    for at, key in enumerate(changed):
        plant(two, key, of(key, f"b{at + 1}"))
    run(cluster, 40)
    assert_equal(one, two)
    assert traffic(cluster)["HashesRequest"] == 2
    assert traffic(cluster)["KeysRequest"] <= 2 * len(changed)


@pytest.mark.slow
def test_differences_across_a_partition_share_one_grace_period() -> None:
    cluster, one, two = pair()
    keys = keys_of(0, 2_000)
    fill(keys, one, two)
    for at, key in enumerate(keys[::20]):
        plant(two, key, of(key, f"b{at + 1}"))
    run(cluster, 2 + GRACE_S + 1)  # The first round starts after two seconds.
    assert one.background.schedule.progress.repaired == 100
    assert_equal(one, two)


@pytest.mark.slow
@pytest.mark.long
def test_more_differences_than_fit_in_one_grace_period_are_all_repaired() -> None:
    cluster, one, two = pair(Limits(exchange_keys_per_s=100_000))
    keys = keys_of(0, 3_000)
    fill(keys, one, two)
    for at, key in enumerate(keys[::2]):
        plant(two, key, of(key, f"b{at + 1}"))
    run(cluster, 2 + 4 * (GRACE_S + 1))
    assert one.background.schedule.progress.repaired == 1_500
    assert_equal(one, two)


def test_lost_partition_is_streamed_in_slices_of_whole_records() -> None:
    cluster, one, two = pair()
    keys = keys_of(0, 2 * SLICE + 1)
    fill(keys, one, two)
    lose(one, P)
    run(cluster, 4)  # The first round starts after two seconds.
    assert_equal(one, two)
    assert one.replica.proofs.is_whole
    assert traffic(cluster)["KeysRequest"] == 3
    assert traffic(cluster)["ReplicaRead"] == 0


def test_rate_limit_holds_although_each_partition_fits_in_one_slice() -> None:
    cluster = unlinked(three_owners(nodes=2, bits=5), Limits(transfer_bytes_per_s=100))
    cluster.connect(1, 2)
    one, partitions = cluster[1], [*map(Partition, range(32))]
    fill([encode_key("default", b"%d" % number) for number in range(320)], one, cluster[2])
    for partition in partitions:
        lose(one, partition)
    run(cluster, 10)
    assert 0 < one.background.schedule.copies.records < 160


@pytest.mark.slow
def test_interrupted_streaming_resumes_with_the_missing_records() -> None:
    cluster, one, two = pair()
    keys = keys_of(0, 4 * SLICE)
    fill(keys, one, two)
    lose(one, P)
    cluster.drops = lambda *_: one.background.schedule.copies.records >= 2 * SLICE
    run(cluster, 4)
    before = one.background.schedule.copies.records
    assert 2 * SLICE <= before < 4 * SLICE
    cluster.drops = nothing
    cluster.disconnect(1, 2)
    cluster.connect(1, 2)
    run(cluster, 10)
    assert_equal(one, two)
    # Received records are not resent, except in the leaf where streaming stopped.
    assert one.background.schedule.copies.records <= 4 * SLICE + PAGE


def test_unproven_replica_missing_few_keys_is_repaired_without_streaming() -> None:
    cluster, one, two = pair()
    keys = keys_of(0, 1_000)
    fill(keys, one, two)
    for key in keys[::50]:
        overwrite(one, key, EMPTY)
    one.replica.node_clock.drop(P)
    one.replica.proofs.mark_unproven([P])
    run(cluster, 10)
    assert_equal(one, two)
    assert one.background.schedule.copies.records == 0
    assert one.background.schedule.progress.repaired == 20


def test_streamed_batch_without_records_ends_the_exchange_and_not_the_job() -> None:
    cluster, one, two = pair(Limits(exchange_keys_per_s=100_000))
    keys = keys_of(0, 300)
    fill(keys, one, two)
    overwrite(one, keys[0], of(keys[0], "a1"))
    receive = cluster.receive

    def without_the_flag(sender: int, receiver: int, message: PeerMessage) -> None:
        if isinstance(message, KeysRequest):
            message = message._replace(wants_records=False)
        receive(sender, receiver, message)

    cluster.receive = without_the_flag
    lose(one, P)
    plant(one, keys[0], of(keys[0], "a1"))
    run(cluster, 5)
    assert one.background.schedule.copies.records == 0
    cluster.receive = receive
    run(cluster, 20)
    assert_equal(one, two)


def test_differing_leaf_ranges_merge_across_leaves_empty_on_both_sides() -> None:
    mine, other = [0] * LEAVES, [0] * LEAVES
    mine[3], mine[9], other[12], mine[20], other[20] = 1, 2, 3, 4, 4
    mine[30] = 5
    assert runs_of(mine, other) == [(3, 12), (30, 30)]


# ---- keyspaces with a different n ----------------------------------------------------------------

MIXED = (Keyspace(name="default"), Keyspace(name="single", n=1, r=1, w=1))


def test_keys_replicated_by_only_one_node_are_neither_compared_nor_sent() -> None:
    topology = three_owners(*MIXED)
    cluster = unlinked(topology)
    first, second, third = topology.owner_numbers[P]
    lone = keys_of(0, 1, "single")[0]
    plant(cluster[first], lone, record(version("a1", key=lone)))
    for a, b in ((1, 2), (1, 3), (2, 3)):
        cluster.connect(a, b)
    run(cluster, 30)
    assert cluster[second].stored() == cluster[third].stored() == {}
    assert all(host.background.schedule.progress.exchanges == 0 for host in cluster.hosts.values())


def test_node_clock_is_merged_only_from_a_peer_replicating_all_local_keyspaces() -> None:
    topology = three_owners(*MIXED)
    first, second, third = topology.owner_numbers[P]
    to_first, to_second = shared(topology, first, second, P), shared(topology, second, first, P)
    assert to_first is not None
    assert to_second is not None
    assert (to_first.least_n, to_first.may_take, to_first.may_give) == (2, False, True)
    assert (to_second.least_n, to_second.may_take, to_second.may_give) == (2, True, False)
    equals = shared(topology, second, third, P)
    assert equals is not None
    assert (equals.least_n, equals.may_take, equals.may_give) == (3, True, True)


def test_node_shares_no_data_with_itself_or_with_a_non_replica() -> None:
    topology = three_owners(nodes=4)
    row = topology.owner_numbers[P]
    other = next(n for n in range(1, 5) if n not in row)
    assert shared(topology, row[0], row[0], P) is None
    assert shared(topology, row[0], other, P) is None
    assert shared(topology, other, row[0], P) is None


# ---- failures ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "kind", ["RootsResponse", "HashesResponse", "KeysResponse", "ReplicaWriteReply"]
)
def test_lost_response_only_delays_convergence(kind: str) -> None:
    cluster, one, two = pair()
    plant(one, K, of(K, "a1"))
    left = [1]

    def lost(source: int, target: int, message: object) -> bool:
        hit = type(message).__name__ == kind and source != target and left[0] > 0
        left[0] -= hit
        return hit

    cluster.drops = lost
    settle(cluster, 6 * SWEEP_S)
    assert left == [0]
    assert_equal(one, two)


def test_losing_the_peer_aborts_the_exchange_without_merging_node_clocks() -> None:
    cluster, one, two = pair()
    plant(one, K, of(K, "a1"))
    two.replica.node_clock.add(P, dot("z9"))
    run(cluster, 2.5)
    assert one.background.schedule.exchanges.in_flight == 1
    cluster.disconnect(1, 2)
    settle(cluster, 30)
    assert not one.replica.node_clock.has_seen(P, dot("z9"))
    assert two.stored() == {}


def test_damaged_record_leaves_the_exchange_incomplete_but_other_keys_are_repaired() -> None:
    cluster, one, two = pair()
    bad, good = keys_of(0, 2)
    plant(one, good, of(good, "a3"))
    plant(one, bad, of(bad, "a1"))
    plant(two, bad, of(bad, "a2"))
    two.damage(bad)
    settle(cluster, SWEEP_S)
    assert two.record(good) == of(good, "a3")
    line = one.background.schedule.progress.line(2, P)
    assert (line.completed, line.repaired) == (0, 1)


def test_unknown_hash_trees_are_not_compared_until_rebuilt() -> None:
    cluster, one, two = pair()
    plant(one, K, of(K, "a1"))
    two.replica.trees.mark_unknown(P)
    settle(cluster)
    assert two.stored() == {}
    assert one.background.schedule.progress.line(2, P).refused > 0
    two.replica.trees.know(P, {}, WriteBatch())
    settle(cluster)
    assert_equal(one, two)


def test_exchange_completes_immediately_if_trees_became_equal_after_root_comparison() -> None:
    host = Host(1, three_owners(nodes=2))
    fill(keys_of(0, 5), host)
    view = shared(host.replica.topology, 1, 2, P)
    assert view is not None
    tally = ExchangeStats()
    conversation = exchange(host.replica.trees, view, tally, rechecks=True)
    assert next(conversation) == FetchHashes(())
    with pytest.raises(StopIteration) as end:
        conversation.send(tuple(host.replica.trees.groups(P, view.least_n)))
    assert end.value.value is True
    assert (tally.differing, tally.repaired) == (0, 0)
