"""Tests that node clocks advance without gaps, track out-of-order dots and survive a restart."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.constants import SEEN_INTERVALS_MAX
from kvnode.core.keys import Partition
from kvnode.core.replica.node_clock import BadClockReport, ClockReport, MissingDots, NodeClock
from kvnode.core.versions.dvvset import Dot
from tests.unit.core.builders import context, dot, dots

P, OTHER = Partition(3), Partition(4)


def having_seen(*names: str) -> NodeClock:
    floors = NodeClock()
    for name in names:
        floors.add(P, dot(name))
        floors.check()
    return floors


def saved(floors: NodeClock) -> dict[bytes, bytes | None]:
    batch = WriteBatch()
    floors.save(batch)
    assert all(family is Family.FLOORS for family, _, _ in batch.changes)
    return {key: value for _, key, value in batch.changes}


def reloaded(floors: NodeClock) -> NodeClock:
    again = NodeClock()
    again.load((key, value) for key, value in saved(floors).items() if value is not None)
    again.check()
    return again


def test_new_node_clock_is_empty() -> None:
    floors = NodeClock()
    assert (floors.floor(P, 1), floors.highest(P, 1)) == (0, 0)
    assert not floors.has_seen(P, dot("a1"))


def test_consecutive_dots_raise_the_floor() -> None:
    assert having_seen("a1", "a2", "a3").floor(P, 1) == 3


def test_out_of_order_dot_is_seen_but_does_not_raise_the_floor() -> None:
    floors = having_seen("a1", "a4")
    assert (floors.floor(P, 1), floors.highest(P, 1)) == (1, 4)
    assert [floors.has_seen(P, each) for each in dots("a1", "a2", "a3", "a4", "a5")] == [
        True, False, False, True, False,
    ]  # fmt: skip


def test_floor_rises_over_an_interval_once_the_gap_is_closed() -> None:
    floors = having_seen("a1", "a3", "a4", "a7", "a2")
    assert (floors.floor(P, 1), floors.highest(P, 1)) == (4, 7)


@pytest.mark.parametrize("order", list(itertools.permutations(("a1", "a2", "a4", "a5"))))
def test_the_order_of_arrival_makes_no_difference(order: tuple[str, ...]) -> None:
    floors = having_seen(*order)
    assert (floors.floor(P, 1), floors.highest(P, 1)) == (2, 5)
    assert saved(floors) == saved(having_seen("a1", "a2", "a4", "a5"))


def test_repeated_dot_changes_nothing() -> None:
    floors = having_seen("a1", "a2", "a5", "a6", "a7")
    before = saved(floors)
    for name in ("a1", "a2", "a6"):
        floors.add(P, dot(name))
    floors.check()
    # A dot below the floor is not saved again. An interval is saved again, with the same bytes.
    assert saved(floors).items() <= before.items()
    assert (floors.floor(P, 1), floors.highest(P, 1)) == (2, 7)


def test_actors_and_partitions_have_floors_of_their_own() -> None:
    floors = having_seen("a1", "b1", "b2")
    floors.add(OTHER, dot("a1"))
    assert dict(floors) == {(P, 1): 1, (P, 2): 2, (OTHER, 1): 1}


def test_a_watermark_is_passed_once_every_floor_has_reached_it() -> None:
    floors = having_seen("a1", "a2", "b1", "b3")
    assert floors.has_passed(P, {})
    assert floors.has_passed(P, {1: 2, 2: 1})
    assert not floors.has_passed(P, {1: 3})
    assert not floors.has_passed(P, {2: 3})  # b2 is missing below
    assert not floors.has_passed(P, {9: 1})


def test_intervals_are_bounded_and_the_lowest_are_kept() -> None:
    floors = NodeClock()
    for counter in range(3, 3 + 2 * SEEN_INTERVALS_MAX + 20, 2):
        floors.add(P, Dot(1, counter))
        floors.check()
    assert floors.has_seen(P, Dot(1, 3))
    assert floors.highest(P, 1) == 3 + 2 * (SEEN_INTERVALS_MAX - 1)


# ---- on disk ------------------------------------------------------------------------------------


def test_only_changed_entries_are_saved_and_only_once() -> None:
    floors = having_seen("a1", "b1")
    assert len(saved(floors)) == 2
    assert saved(floors) == {}
    floors.add(P, dot("b2"))
    assert len(saved(floors)) == 1


def test_node_clock_survives_a_restart() -> None:
    floors = reloaded(having_seen("a1", "a2", "a5", "a6", "a9", "b4", "c1"))
    assert (floors.floor(P, 1), floors.highest(P, 1)) == (2, 9)
    assert floors.has_seen(P, dot("a5"))
    assert not floors.has_seen(P, dot("a8"))
    assert (floors.floor(P, 2), floors.highest(P, 2)) == (0, 4)
    assert (floors.floor(P, 3), floors.highest(P, 3)) == (1, 1)


def test_entries_sort_by_partition() -> None:
    floors = NodeClock()
    for partition in (300, 2, 70_000):
        floors.add(Partition(partition), dot("a1"))
    assert [int.from_bytes(key[:4], "big") for key in sorted(saved(floors))] == [2, 300, 70_000]


def test_dropped_partition_is_removed_from_memory_and_disk() -> None:
    floors = having_seen("a1", "b3")
    floors.add(OTHER, dot("a1"))
    written = set(saved(floors))
    floors.add(P, dot("a2"))
    floors.drop(P)
    batch = WriteBatch()
    floors.save(batch)
    dropped = {key for _, key, value in batch.changes if value is None}
    assert len(batch) == len(dropped) == 2
    assert dropped < written
    assert dict(floors) == {(OTHER, 1): 1}
    assert not floors.has_seen(P, dot("b3"))


def test_check_detects_an_interval_adjacent_to_the_floor() -> None:
    floors = having_seen("a1")
    floors._above[(P, 1)] = [(2, 3)]
    with pytest.raises(AssertionError):
        floors.check()


# ---- reports between replicas --------------------------------------------------------------------

NOBODY = Dot(99, 0)


def told(floors: NodeClock) -> ClockReport:
    return ClockReport.decode(floors.report(P))


def test_report_matches_the_dots_seen() -> None:
    floors = having_seen("a1", "a2", "a5", "b3")
    for name in ("a1", "a2", "a3", "a5", "b1", "b3", "c1"):
        assert told(floors).has_seen(dot(name)) is floors.has_seen(P, dot(name))


def test_report_covers_only_one_partition() -> None:
    floors = having_seen("a1")
    floors.add(OTHER, dot("b1"))
    assert told(floors).floors == {1: 1}


def test_report_is_cached_until_the_node_clock_changes() -> None:
    floors = having_seen("a1")
    changes: list[Callable[[], None]] = [
        lambda: floors.add(P, dot("a2")),
        lambda: floors.add(P, dot("a5")),
        lambda: floors.raise_to(P, told(having_seen("b1")), own=NOBODY),
        lambda: floors.drop(P),
    ]
    for change in changes:
        before = floors.report(P)
        floors.add(P, dot("a1"))
        floors.add(OTHER, dot("a1"))
        assert floors.report(P) is before
        change()
        floors.check()
        assert floors.report(P) != before


def test_digests_are_equal_exactly_if_the_same_dots_were_seen() -> None:
    digests = [
        having_seen(*names).digest(P)
        for names in (("a1", "b1"), ("b1", "a1"), ("a1", "b2"), ("a1", "a2", "b1"), ("a1",), ())
    ]
    assert digests[0] == digests[1]
    assert len(set(digests)) == 5


def test_merging_a_peers_report_closes_local_gaps() -> None:
    floors = having_seen("a1", "a5", "b1")
    floors.raise_to(P, told(having_seen("a1", "a2", "a3", "a4", "c1")), own=NOBODY)
    floors.check()
    assert (floors.floor(P, 1), floors.floor(P, 2), floors.floor(P, 3)) == (5, 1, 1)


def test_intervals_in_a_peers_report_are_merged() -> None:
    floors = having_seen("a1", "a4")
    floors.raise_to(P, told(having_seen("a3", "a7")), own=NOBODY)
    floors.check()
    assert floors.floor(P, 1) == 1
    assert [c for c in range(1, 9) if floors.has_seen(P, Dot(1, c))] == [1, 3, 4, 7]


def test_node_clocks_are_equal_after_merging_each_others_reports() -> None:
    left, right = having_seen("a1", "a4", "b2"), having_seen("a2", "b1", "c5")
    before = told(left)
    left.raise_to(P, told(right), own=NOBODY)
    right.raise_to(P, before, own=NOBODY)
    assert left.digest(P) == right.digest(P) != having_seen("a1", "a4", "b2").digest(P)


def test_merge_does_not_raise_the_local_actor_beyond_its_last_dot() -> None:
    floors = having_seen("a1", "b1")
    floors.raise_to(P, told(having_seen("a1", "a2", "a5", "b1", "b2")), own=dot("a1"))
    assert (floors.floor(P, 1), floors.highest(P, 1), floors.floor(P, 2)) == (1, 1, 2)


def test_dropped_node_clock_relearns_its_own_dots_from_a_peer() -> None:
    floors = having_seen("a1", "a2")
    floors.drop(P)
    floors.add(P, dot("a3"))
    floors.raise_to(P, told(having_seen("a1", "a2")), own=dot("a3"))
    assert floors.floor(P, 1) == 3


def test_merged_entries_are_saved_once_and_only_if_new() -> None:
    floors = having_seen("a1", "b1")
    saved(floors)
    floors.raise_to(P, told(having_seen("a1", "b1", "b2")), own=NOBODY)
    assert len(saved(floors)) == 1
    floors.raise_to(P, told(having_seen("a1", "b1", "b2")), own=NOBODY)
    assert saved(floors) == {}


def test_context_is_covered_only_by_floors_not_by_intervals() -> None:
    floors = having_seen("a1", "a2", "a4")
    for wanted, lacks in (
        (context("a2"), []),
        (context("a1", single=("a2",)), []),
        (context("a1", single=("a4",)), [MissingDots(1, 4, 2)]),
        (context("a4"), [MissingDots(1, 4, 2)]),
        (context("a2", "b1", single=("a3",)), [MissingDots(2, 1, 0), MissingDots(1, 3, 2)]),
    ):
        assert floors.lacks(P, wanted) == told(floors).lacks(wanted) == lacks


def test_a_dropped_partition_reports_nothing() -> None:
    floors = having_seen("a1", "b3")
    floors.drop(P)
    assert floors.report(P) == b""
    assert floors.digest(P) == NodeClock().digest(P)


@pytest.mark.parametrize("cut", [1, 17, 19, 33])
def test_a_report_that_is_cut_short_is_refused(cut: int) -> None:
    with pytest.raises(BadClockReport):
        ClockReport.decode(having_seen("a3", "b1").report(P)[:cut])


@pytest.mark.parametrize("runs", [[(2, 3)], [(5, 4)], [(5, 6), (7, 8)]])
def test_report_with_invalid_intervals_is_refused(runs: list[tuple[int, int]]) -> None:
    floors = having_seen("a1")
    floors._above[(P, 1)] = runs
    with pytest.raises(BadClockReport):
        ClockReport.decode(floors.report(P))


def test_report_with_the_reserved_actor_is_refused() -> None:
    """That actor's entry stores the epoch since which the node has been a replica."""
    floors = NodeClock()
    floors.add(P, Dot(0, 1))
    with pytest.raises(BadClockReport, match="reserved actor"):
        ClockReport.decode(floors.report(P))


def test_report_with_too_many_intervals_is_refused() -> None:
    floors = having_seen("a1")
    floors._above[(P, 1)] = [(each, each) for each in range(3, 6 + 2 * SEEN_INTERVALS_MAX, 2)]
    with pytest.raises(BadClockReport, match="node clock"):
        ClockReport.decode(floors.report(P))
