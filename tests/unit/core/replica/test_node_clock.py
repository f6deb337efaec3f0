"""Tests that node clocks advance without gaps, track out-of-order dots and survive a restart."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import SEEN_INTERVALS_MAX
from kvnode.core.keys import Partition
from kvnode.core.replica import clock_overflow
from kvnode.core.replica.node_clock import BadClockReport, ClockReport, MissingDots, NodeClock
from kvnode.core.versions.dvvset import Dot
from tests.unit.core.builders import context, dot, dots

P, OTHER = Partition(3), Partition(4)


def having_seen(*names: str) -> NodeClock:
    node_clock = NodeClock()
    for name in names:
        node_clock.add(P, dot(name))
        node_clock.check()
    return node_clock


def saved(node_clock: NodeClock) -> dict[bytes, bytes | None]:
    batch = WriteBatch()
    node_clock.save(batch)
    assert all(family is Family.FLOORS for family, _, _ in batch.changes)
    return {key: value for _, key, value in batch.changes}


def reloaded(node_clock: NodeClock) -> NodeClock:
    again = NodeClock()
    again.load((key, value) for key, value in saved(node_clock).items() if value is not None)
    again.check()
    return again


def test_new_node_clock_is_empty() -> None:
    node_clock = NodeClock()
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1)) == (0, 0)
    assert not node_clock.has_seen(P, dot("a1"))


def test_consecutive_dots_raise_the_floor() -> None:
    assert having_seen("a1", "a2", "a3").floor(P, 1) == 3


def test_out_of_order_dot_is_seen_but_does_not_raise_the_floor() -> None:
    node_clock = having_seen("a1", "a4")
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1)) == (1, 4)
    assert [node_clock.has_seen(P, each) for each in dots("a1", "a2", "a3", "a4", "a5")] == [
        True, False, False, True, False,
    ]  # fmt: skip


def test_floor_rises_over_an_interval_once_the_gap_is_closed() -> None:
    node_clock = having_seen("a1", "a3", "a4", "a7", "a2")
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1)) == (4, 7)


@pytest.mark.parametrize("order", list(itertools.permutations(("a1", "a2", "a4", "a5"))))
def test_the_order_of_arrival_makes_no_difference(order: tuple[str, ...]) -> None:
    node_clock = having_seen(*order)
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1)) == (2, 5)
    assert saved(node_clock) == saved(having_seen("a1", "a2", "a4", "a5"))


def test_repeated_dot_changes_nothing() -> None:
    node_clock = having_seen("a1", "a2", "a5", "a6", "a7")
    before = saved(node_clock)
    for name in ("a1", "a2", "a6"):
        node_clock.add(P, dot(name))
    node_clock.check()
    # A dot below the floor is not saved again. An interval is saved again, with the same bytes.
    assert saved(node_clock).items() <= before.items()
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1)) == (2, 7)


def test_actors_and_partitions_have_floors_of_their_own() -> None:
    node_clock = having_seen("a1", "b1", "b2")
    node_clock.add(OTHER, dot("a1"))
    assert dict(node_clock) == {(P, 1): 1, (P, 2): 2, (OTHER, 1): 1}


def test_a_watermark_is_passed_once_every_floor_has_reached_it() -> None:
    node_clock = having_seen("a1", "a2", "b1", "b3")
    assert node_clock.has_passed(P, {})
    assert node_clock.has_passed(P, {1: 2, 2: 1})
    assert not node_clock.has_passed(P, {1: 3})
    assert not node_clock.has_passed(P, {2: 3})  # b2 is missing below
    assert not node_clock.has_passed(P, {9: 1})


def test_intervals_are_bounded_and_the_lowest_are_kept() -> None:
    node_clock = NodeClock()
    for counter in range(3, 3 + 2 * SEEN_INTERVALS_MAX + 20, 2):
        node_clock.add(P, Dot(1, counter))
        node_clock.check()
    assert node_clock.has_seen(P, Dot(1, 3))
    assert node_clock.highest(P, 1) == 3 + 2 * (SEEN_INTERVALS_MAX - 1)


@pytest.mark.parametrize("lost", [500, 1_001])
def test_shuffled_dots_leave_only_the_gap_of_a_lost_write(lost: int) -> None:
    node_clock = NodeClock()
    for counter in sorted({*range(1, 1_001)} - {lost}, key=lambda each: each * 617 % 1_009):
        node_clock.add(P, Dot(1, counter))
    node_clock.check()
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1)) == (lost - 1, 1_000)


def test_dropped_clock_forgets_its_excess_intervals() -> None:
    node_clock = NodeClock()
    for counter in range(2, 1_000, 2):
        node_clock.add(P, Dot(1, counter))
    node_clock.drop(P)
    node_clock.add(P, Dot(1, 3))
    assert node_clock.highest(P, 1) == 3


def test_full_overflow_forgets_its_oldest_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock_overflow, "INTERVALS_MAX", 2)
    overflow = clock_overflow.ClockOverflow()
    overflow.add((P, 1), [(3, 3)])
    overflow.add((P, 2), [(7, 7), (5, 5)])
    assert [overflow.take((P, actor), 9) for actor in (1, 2)] == [[], [(5, 5), (7, 7)]]


# ---- on disk ------------------------------------------------------------------------------------


def test_only_changed_entries_are_saved_and_only_once() -> None:
    node_clock = having_seen("a1", "b1")
    assert len(saved(node_clock)) == 2
    assert saved(node_clock) == {}
    node_clock.add(P, dot("b2"))
    assert len(saved(node_clock)) == 1


def test_node_clock_survives_a_restart() -> None:
    node_clock = reloaded(having_seen("a1", "a2", "a5", "a6", "a9", "b4", "c1"))
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1)) == (2, 9)
    assert node_clock.has_seen(P, dot("a5"))
    assert not node_clock.has_seen(P, dot("a8"))
    assert (node_clock.floor(P, 2), node_clock.highest(P, 2)) == (0, 4)
    assert (node_clock.floor(P, 3), node_clock.highest(P, 3)) == (1, 1)


def test_entries_sort_by_partition() -> None:
    node_clock = NodeClock()
    for partition in (300, 2, 70_000):
        node_clock.add(Partition(partition), dot("a1"))
    assert [int.from_bytes(key[:4], "big") for key in sorted(saved(node_clock))] == [2, 300, 70_000]


def test_dropped_partition_is_removed_from_memory_and_disk() -> None:
    node_clock = having_seen("a1", "b3")
    node_clock.add(OTHER, dot("a1"))
    written = set(saved(node_clock))
    node_clock.add(P, dot("a2"))
    node_clock.drop(P)
    batch = WriteBatch()
    node_clock.save(batch)
    dropped = {key for _, key, value in batch.changes if value is None}
    assert len(batch) == len(dropped) == 2
    assert dropped < written
    assert dict(node_clock) == {(OTHER, 1): 1}
    assert not node_clock.has_seen(P, dot("b3"))


def test_dropped_partition_keeps_the_named_actor_in_memory_and_on_disk() -> None:
    node_clock = having_seen("a1", "a3", "b1")
    expected = having_seen("a1", "a3")
    on_disk = saved(node_clock)
    node_clock.drop(P, keep=dot("a1").actor)
    batch = WriteBatch()
    node_clock.save(batch)
    ((_, deleted, value),) = batch.changes
    assert value is None and on_disk.keys() - {deleted} == saved(expected).keys()
    assert node_clock.report(P) == expected.report(P)
    assert node_clock.drops_of(P) == 1


def test_check_detects_an_interval_adjacent_to_the_floor() -> None:
    node_clock = having_seen("a1")
    node_clock._above[(P, 1)] = [(2, 3)]
    with pytest.raises(AssertionError):
        node_clock.check()


# ---- reports between replicas --------------------------------------------------------------------

NOBODY = Dot(99, 0)


def reported(node_clock: NodeClock) -> ClockReport:
    return ClockReport.decode(node_clock.report(P))


def test_report_matches_the_dots_seen() -> None:
    node_clock = having_seen("a1", "a2", "a5", "b3")
    for name in ("a1", "a2", "a3", "a5", "b1", "b3", "c1"):
        assert reported(node_clock).has_seen(dot(name)) is node_clock.has_seen(P, dot(name))


def test_report_covers_only_one_partition() -> None:
    node_clock = having_seen("a1")
    node_clock.add(OTHER, dot("b1"))
    assert reported(node_clock).floors == {1: 1}


def test_report_is_cached_until_the_node_clock_changes() -> None:
    node_clock = having_seen("a1")
    changes: list[Callable[[], None]] = [
        lambda: node_clock.add(P, dot("a2")),
        lambda: node_clock.add(P, dot("a5")),
        lambda: node_clock.raise_to(P, reported(having_seen("b1")), own=NOBODY),
        lambda: node_clock.drop(P),
    ]
    for change in changes:
        before = node_clock.report(P)
        node_clock.add(P, dot("a1"))
        node_clock.add(OTHER, dot("a1"))
        assert node_clock.report(P) is before
        change()
        node_clock.check()
        assert node_clock.report(P) != before


def test_digests_are_equal_exactly_if_the_same_dots_were_seen() -> None:
    digests = [
        having_seen(*names).digest(P)
        for names in (("a1", "b1"), ("b1", "a1"), ("a1", "b2"), ("a1", "a2", "b1"), ("a1",), ())
    ]
    assert digests[0] == digests[1]
    assert len(set(digests)) == 5


def test_merging_a_peers_report_closes_local_gaps() -> None:
    node_clock = having_seen("a1", "a5", "b1")
    node_clock.raise_to(P, reported(having_seen("a1", "a2", "a3", "a4", "c1")), own=NOBODY)
    node_clock.check()
    assert (node_clock.floor(P, 1), node_clock.floor(P, 2), node_clock.floor(P, 3)) == (5, 1, 1)


def test_intervals_in_a_peers_report_are_merged() -> None:
    node_clock = having_seen("a1", "a4")
    node_clock.raise_to(P, reported(having_seen("a3", "a7")), own=NOBODY)
    node_clock.check()
    assert node_clock.floor(P, 1) == 1
    assert [c for c in range(1, 9) if node_clock.has_seen(P, Dot(1, c))] == [1, 3, 4, 7]


def test_node_clocks_are_equal_after_merging_each_others_reports() -> None:
    left, right = having_seen("a1", "a4", "b2"), having_seen("a2", "b1", "c5")
    before = reported(left)
    left.raise_to(P, reported(right), own=NOBODY)
    right.raise_to(P, before, own=NOBODY)
    assert left.digest(P) == right.digest(P) != having_seen("a1", "a4", "b2").digest(P)


def test_merge_does_not_raise_the_local_actor_beyond_its_last_dot() -> None:
    node_clock = having_seen("a1", "b1")
    node_clock.raise_to(P, reported(having_seen("a1", "a2", "a5", "b1", "b2")), own=dot("a1"))
    assert (node_clock.floor(P, 1), node_clock.highest(P, 1), node_clock.floor(P, 2)) == (1, 1, 2)


def test_dropped_node_clock_relearns_its_own_dots_from_a_peer() -> None:
    node_clock = having_seen("a1", "a2")
    node_clock.drop(P)
    node_clock.add(P, dot("a3"))
    node_clock.raise_to(P, reported(having_seen("a1", "a2")), own=dot("a3"))
    assert node_clock.floor(P, 1) == 3


def test_merged_entries_are_saved_once_and_only_if_new() -> None:
    node_clock = having_seen("a1", "b1")
    saved(node_clock)
    node_clock.raise_to(P, reported(having_seen("a1", "b1", "b2")), own=NOBODY)
    assert len(saved(node_clock)) == 1
    node_clock.raise_to(P, reported(having_seen("a1", "b1", "b2")), own=NOBODY)
    assert saved(node_clock) == {}


def test_context_is_covered_only_by_floors_not_by_intervals() -> None:
    node_clock = having_seen("a1", "a2", "a4")
    for wanted, lacks in (
        (context("a2"), []),
        (context("a1", single=("a2",)), []),
        (context("a1", single=("a4",)), [MissingDots(1, 4, 2)]),
        (context("a4"), [MissingDots(1, 4, 2)]),
        (context("a2", "b1", single=("a3",)), [MissingDots(2, 1, 0), MissingDots(1, 3, 2)]),
    ):
        assert node_clock.lacks(P, wanted) == reported(node_clock).lacks(wanted) == lacks


def test_a_dropped_partition_reports_nothing() -> None:
    node_clock = having_seen("a1", "b3")
    node_clock.drop(P)
    assert node_clock.report(P) == b""
    assert node_clock.digest(P) == NodeClock().digest(P)


@pytest.mark.parametrize("cut", [1, 17, 19, 33])
def test_a_report_that_is_cut_short_is_refused(cut: int) -> None:
    with pytest.raises(BadClockReport):
        ClockReport.decode(having_seen("a3", "b1").report(P)[:cut])


@pytest.mark.parametrize("runs", [[(2, 3)], [(5, 4)], [(5, 6), (7, 8)]])
def test_report_with_invalid_intervals_is_refused(runs: list[tuple[int, int]]) -> None:
    node_clock = having_seen("a1")
    node_clock._above[(P, 1)] = runs
    with pytest.raises(BadClockReport):
        ClockReport.decode(node_clock.report(P))


def test_report_with_the_reserved_actor_is_refused() -> None:
    """That actor's entry stores the epoch since which the node has been a replica."""
    node_clock = NodeClock()
    node_clock.add(P, Dot(0, 1))
    with pytest.raises(BadClockReport, match="reserved writer id"):
        ClockReport.decode(node_clock.report(P))


def test_report_with_too_many_intervals_is_refused() -> None:
    node_clock = having_seen("a1")
    node_clock._above[(P, 1)] = [(each, each) for each in range(3, 6 + 2 * SEEN_INTERVALS_MAX, 2)]
    with pytest.raises(BadClockReport, match="node clock"):
        ClockReport.decode(node_clock.report(P))
