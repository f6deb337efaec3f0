"""Tests that in-memory exchanges between replicas find and repair exactly the keys that differ."""

from __future__ import annotations

import pytest

from kvnode.core.antientropy.exchange import (
    PAGE,
    ExchangeStats,
    FetchHashes,
    exchange,
    runs_of,
    shared,
)
from kvnode.core.antientropy.streaming import SLICE
from kvnode.core.background_messages import KeysRequest
from kvnode.core.batch import WriteBatch
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, Outbox, PeerMessage, ReplicaWrite
from kvnode.core.replica.hash_trees import LEAVES
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, Record
from tests.support.sides import Side, Sides, keys_of, three_owners
from tests.unit.core.builders import context, dot, record, tombstone, version

P = Partition(0)
GRACE_S = 1.0
SWEEP_S = 10.0


def pair(limits: Limits | None = None) -> tuple[Sides, Side, Side]:
    sides = Sides(three_owners(nodes=2), limits)
    sides.link(1, 2)
    return sides, sides[1], sides[2]


def of(key: StorageKey, *names: str, **more: object) -> Record:
    seen = more.get("seen")
    assert seen is None or hasattr(seen, "vector")
    return record(*(version(name, key=key) for name in names), seen=seen)  # type: ignore[arg-type]


def fill(keys: list[StorageKey], *sides: Side) -> None:
    """Store the same version of each key on the given nodes, with a distinct dot per key."""
    for at, key in enumerate(keys):
        for side in sides:
            side.hold(key, of(key, f"a{at + 1}"))


def assert_equal(*sides: Side) -> None:
    first, *others = sides
    for other in others:
        assert other.records.keys() == first.records.keys()
        assert all(other.state(key) == first.state(key) for key in first.records)
        for partition in map(Partition, range(2)):
            assert other.trees.root(partition, 1) == first.trees.root(partition, 1)
            assert other.node_clock.report(partition) == first.node_clock.report(partition)


def settle(sides: Sides, seconds: float = 3 * SWEEP_S) -> None:
    sides.run(seconds)
    for side in sides.sides.values():
        assert (
            side.schedule.exchanges.in_flight
            == side.repairer.in_flight
            == side.answers.in_flight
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
    sides, one, two = pair()
    for side, state in zip((two, one) if swapped else (one, two), (left, right), strict=True):
        side.hold(K, state)
    settle(sides)
    assert one.state(K) == expected
    assert_equal(one, two)
    assert (one.schedule.progress.differing, one.schedule.progress.repaired) == (1, 1)


@pytest.mark.parametrize("reaper", [1, 2])
def test_tombstone_reaped_on_one_replica_is_removed_from_the_other(reaper: int) -> None:
    """A replica that has seen a dot but no longer stores it shows that it was superseded."""
    sides, one, two = pair()
    for side in (one, two):
        side.hold(K, record(tombstone("a2", key=K), seen=context("a2")))
        side.node_clock.add(P, dot("a1"))
    sides[reaper].keep(K, EMPTY)
    settle(sides)
    assert one.records == two.records == {}
    assert_equal(one, two)


def test_version_that_the_peer_never_saw_is_not_treated_as_reaped() -> None:
    sides, one, two = pair()
    one.hold(K, of(K, "a1"))
    one.node_clock.add(P, dot("b7"))
    two.node_clock.add(P, dot("b7"))
    settle(sides)
    assert two.state(K) == of(K, "a1")


def test_sibling_pruned_on_one_replica_is_removed_from_the_other() -> None:
    sides, one, two = pair()
    both = record(version("a1", key=K), version("b1", key=K), seen=context("a1", "b1"))
    one.hold(K, both)
    two.hold(K, both)
    two.keep(K, of(K, "b1", seen=context("a1", "b1")))
    settle(sides)
    assert one.state(K) == two.state(K) == of(K, "b1", seen=context("a1", "b1"))


def test_differences_across_many_pages_are_all_repaired() -> None:
    sides, one, two = pair(Limits(exchange_keys_per_s=100_000))
    keys = keys_of(0, 3 * PAGE)
    for at, key in enumerate(keys):
        if at % 3:
            one.hold(key, of(key, f"a{at + 1}"))
        if at % 2:
            two.hold(key, of(key, f"b{at + 1}"))
    settle(sides, 60)
    assert_equal(one, two)
    assert one.records.keys() == {key for at, key in enumerate(keys) if at % 3 or at % 2}


def test_no_further_repairs_happen_after_one_complete_exchange() -> None:
    sides, one, two = pair()
    fill(keys_of(0, 20), one)
    settle(sides, SWEEP_S)
    writes, exchanges = one.writes + two.writes, one.schedule.progress.exchanges
    settle(sides, 10 * SWEEP_S)
    assert (one.writes + two.writes, one.schedule.progress.exchanges) == (writes, exchanges)


# ---- node clocks ---------------------------------------------------------------------------------


def test_exchange_closes_node_clock_gap_left_by_a_superseded_version() -> None:
    sides, one, two = pair()
    one.hold(K, of(K, "a1"))
    one.hold(K, of(K, "a2"))
    two.hold(K, of(K, "a2"))
    assert two.node_clock.floor(P, 1) == 0
    settle(sides)
    assert two.node_clock.floor(P, 1) == 2
    assert_equal(one, two)
    # The records were equal, so no hash tree was traversed.
    assert one.schedule.progress.exchanges == 0


def test_dots_seen_after_the_exchange_began_are_not_merged_into_the_node_clock() -> None:
    """Otherwise a write that is still in flight could be mistaken for a superseded one."""
    sides, one, two = pair()
    late = next(key for key in keys_of(0, 2) if key != K)
    one.hold(K, of(K, "a1"))

    def write(_source: int, _target: int, message: object) -> bool:
        if isinstance(message, ReplicaWrite) and not two.records:
            two.hold(late, of(late, "c1"))
        return False

    sides.lost = write
    sides.run(2 * GRACE_S + 2)
    assert one.schedule.progress.line(2, P).completed == 1
    assert two.node_clock.floor(P, 3) == 1
    assert one.state(late) == EMPTY
    assert one.node_clock.floor(P, 3) == 0
    settle(sides)
    assert_equal(one, two)


# ---- writes in flight ----------------------------------------------------------------------------


def test_write_in_flight_is_not_repaired() -> None:
    sides, one, two = pair()
    one.hold(K, of(K, "a1"))
    sides.run(2.5)  # The exchange has started and is waiting out the grace period.
    assert one.schedule.exchanges.in_flight == 1
    two.hold(K, of(K, "a1"))
    settle(sides)
    assert one.writes == two.writes == 0
    assert one.schedule.progress.repaired == 0
    assert_equal(one, two)


def test_constantly_changing_key_is_repaired_last_and_the_exchange_completes() -> None:
    sides, one, two = pair()
    one.node_clock.add(P, dot("z9"))
    one.hold(K, of(K, "a1"))
    counter = iter(range(2, 100_000))

    def write() -> None:
        name = f"a{next(counter)}"
        one.hold(K, of(K, name))

    sides.on_turn = write
    sides.run(5)
    assert one.writes == two.writes == 0
    sides.run(SWEEP_S - 5)
    line = one.schedule.progress.line(2, P)
    assert (line.completed, line.broken_off) == (1, 0)
    assert two.state(K).versions[0].dot > dot("a1")
    assert two.node_clock.has_seen(P, dot("z9"))
    sides.on_turn = lambda: None
    settle(sides)
    assert_equal(one, two)


def test_key_that_stops_changing_is_repaired_in_the_same_exchange() -> None:
    sides, one, two = pair()
    one.hold(K, of(K, "a1"))
    sides.run(2.5)
    one.hold(K, of(K, "a2"))  # between the first and the second comparison
    sides.run(SWEEP_S / 2)
    assert one.schedule.progress.line(2, P).completed == 1
    assert_equal(one, two)


# ---- cost ---------------------------------------------------------------------------------------


def test_equal_partitions_cost_one_request_and_no_tree_traversal() -> None:
    sides, one, two = pair()
    fill(keys_of(0, 50) + keys_of(1, 50), one, two)
    sides.run(5)
    assert sides.asked == {"RootsRequest": 1, "RootsResponse": 1}


def test_one_difference_among_thousands_costs_one_request_per_tree_level() -> None:
    sides, one, two = pair()
    keys = keys_of(0, 4_000)
    fill(keys, one, two)
    two.hold(keys[1_234], of(keys[1_234], "b1"))
    sides.run(5)
    assert_equal(one, two)
    # The requests are: roots, groups, leaves, the keys twice, and then the repair.
    assert sides.asked["HashesRequest"] == 2
    assert sides.asked["KeysRequest"] == 2
    assert sides.asked["ReplicaWrite"] == 1
    assert sides.asked["RootsRequest"] == 1


def test_request_count_is_bounded_by_differences_times_tree_depth() -> None:
    sides, one, two = pair()
    keys = keys_of(0, 4_000)
    fill(keys, one, two)
    changed = keys[::400]
    for at, key in enumerate(changed):
        two.hold(key, of(key, f"b{at + 1}"))
    sides.run(40)
    assert_equal(one, two)
    assert sides.asked["HashesRequest"] == 2
    assert sides.asked["KeysRequest"] <= 2 * len(changed)


def test_differences_across_a_partition_share_one_grace_period() -> None:
    sides, one, two = pair()
    keys = keys_of(0, 2_000)
    fill(keys, one, two)
    for at, key in enumerate(keys[::20]):
        two.hold(key, of(key, f"b{at + 1}"))
    sides.run(2 + GRACE_S + 1)  # The first round starts after two seconds.
    assert one.schedule.progress.repaired == 100
    assert_equal(one, two)


@pytest.mark.slow
def test_more_differences_than_fit_in_one_grace_period_are_all_repaired() -> None:
    sides, one, two = pair(Limits(exchange_keys_per_s=100_000))
    keys = keys_of(0, 3_000)
    fill(keys, one, two)
    for at, key in enumerate(keys[::2]):
        two.hold(key, of(key, f"b{at + 1}"))
    sides.run(2 + 4 * (GRACE_S + 1))
    assert one.schedule.progress.repaired == 1_500
    assert_equal(one, two)


def test_lost_partition_is_streamed_in_slices_of_whole_records() -> None:
    sides, one, two = pair()
    keys = keys_of(0, 2 * SLICE + 1)
    fill(keys, one, two)
    one.lose(P)
    sides.run(4)  # The first round starts after two seconds.
    assert_equal(one, two)
    assert one.proofs.is_whole
    assert sides.asked["KeysRequest"] == 3
    assert sides.asked["ReplicaRead"] == 0


def test_interrupted_streaming_resumes_with_the_missing_records() -> None:
    sides, one, two = pair()
    keys = keys_of(0, 4 * SLICE)
    fill(keys, one, two)
    one.lose(P)
    sides.lost = lambda *_: one.schedule.exchanges.copies.records >= 2 * SLICE
    sides.run(4)
    before = one.schedule.exchanges.copies.records
    assert 2 * SLICE <= before < 4 * SLICE
    sides.lost = lambda *_: False
    sides.part(1, 2)
    sides.link(1, 2)
    sides.run(10)
    assert_equal(one, two)
    # Received records are not resent, except in the leaf where streaming stopped.
    assert one.schedule.exchanges.copies.records <= 4 * SLICE + PAGE


def test_unproven_replica_missing_few_keys_is_repaired_without_streaming() -> None:
    sides, one, two = pair()
    keys = keys_of(0, 1_000)
    fill(keys, one, two)
    for key in keys[::50]:
        one.keep(key, EMPTY)
    one.node_clock.drop(P)
    one.proofs.mark_unproven([P])
    sides.run(10)
    assert_equal(one, two)
    assert one.schedule.exchanges.copies.records == 0
    assert one.schedule.progress.repaired == 20


def test_peer_that_returns_only_fingerprints_is_compared_key_by_key() -> None:
    """A 0.1 node ignores the flag that requests whole records."""
    sides, one, two = pair(Limits(exchange_keys_per_s=100_000))
    keys = keys_of(0, 300)
    fill(keys, one, two)
    one.keep(keys[0], of(keys[0], "a1"))
    take = two.take

    def forgetful(sender: int, message: PeerMessage, now: Instant, out: Outbox) -> None:
        received = (
            message._replace(wants_records=False) if isinstance(message, KeysRequest) else message
        )
        take(sender, received, now, out)

    two.take = forgetful  # type: ignore[method-assign]
    one.lose(P)
    one.hold(keys[0], of(keys[0], "a1"))
    sides.run(20)
    assert_equal(one, two)
    assert one.schedule.exchanges.copies.records == 0


def test_differing_leaf_ranges_merge_across_leaves_empty_on_both_sides() -> None:
    mine, other = [0] * LEAVES, [0] * LEAVES
    mine[3], mine[9], other[12], mine[20], other[20] = 1, 2, 3, 4, 4
    mine[30] = 5
    assert runs_of(mine, other) == [(3, 12), (30, 30)]


# ---- keyspaces with a different n ----------------------------------------------------------------

MIXED = (Keyspace(name="default"), Keyspace(name="single", n=1, r=1, w=1))


def test_keys_replicated_by_only_one_node_are_neither_compared_nor_sent() -> None:
    topology = three_owners(*MIXED)
    sides = Sides(topology)
    first, second, third = topology.owner_numbers[P]
    lone = keys_of(0, 1, "single")[0]
    sides[first].hold(lone, record(version("a1", key=lone)))
    for a, b in ((1, 2), (1, 3), (2, 3)):
        sides.link(a, b)
    sides.run(30)
    assert sides[second].records == sides[third].records == {}
    assert all(side.schedule.progress.exchanges == 0 for side in sides.sides.values())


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
    sides, one, two = pair()
    one.hold(K, of(K, "a1"))
    left = [1]

    def lost(source: int, target: int, message: object) -> bool:
        hit = type(message).__name__ == kind and source != target and left[0] > 0
        left[0] -= hit
        return hit

    sides.lost = lost
    settle(sides, 6 * SWEEP_S)
    assert left == [0]
    assert_equal(one, two)


def test_losing_the_peer_aborts_the_exchange_without_merging_node_clocks() -> None:
    sides, one, two = pair()
    one.hold(K, of(K, "a1"))
    two.node_clock.add(P, dot("z9"))
    sides.run(2.5)
    assert one.schedule.exchanges.in_flight == 1
    sides.part(1, 2)
    settle(sides, 30)
    assert not one.node_clock.has_seen(P, dot("z9"))
    assert two.records == {}


def test_damaged_record_leaves_the_exchange_incomplete_but_other_keys_are_repaired() -> None:
    sides, one, two = pair()
    bad, good = keys_of(0, 2)
    one.hold(good, of(good, "a3"))
    one.hold(bad, of(bad, "a1"))
    two.hold(bad, of(bad, "a2"))
    two.damaged.add(bad)
    settle(sides, SWEEP_S)
    assert two.state(good) == of(good, "a3")
    line = one.schedule.progress.line(2, P)
    assert (line.completed, line.repaired) == (0, 1)


def test_unknown_hash_trees_are_not_compared_until_rebuilt() -> None:
    sides, one, two = pair()
    one.hold(K, of(K, "a1"))
    two.trees.mark_unknown(P)
    settle(sides)
    assert two.records == {}
    assert one.schedule.progress.line(2, P).refused > 0
    two.trees.know(P, {}, WriteBatch())
    settle(sides)
    assert_equal(one, two)


def test_exchange_completes_immediately_if_trees_became_equal_after_root_comparison() -> None:
    side = Sides(three_owners(nodes=2))[1]
    fill(keys_of(0, 5), side)
    view = shared(side.topology, 1, 2, P)
    assert view is not None
    tally = ExchangeStats()
    conversation = exchange(side.trees, view, tally, rechecks=True)
    assert next(conversation) == FetchHashes(())
    with pytest.raises(StopIteration) as end:
        conversation.send(tuple(side.trees.groups(P, view.least_n)))
    assert end.value.value is True
    assert (tally.differing, tally.repaired) == (0, 0)
