"""Properties of kvnode.core.replica.node_clock, compared with a plain set of dots."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import SEEN_INTERVALS_MAX
from kvnode.core.keys import Partition
from kvnode.core.replica.node_clock import ClockReport, NodeClock
from kvnode.core.versions.dvvset import Dot

pytestmark = pytest.mark.slow

dots = st.tuples(
    st.builds(Partition, st.integers(0, 2)), st.builds(Dot, st.integers(1, 2), st.integers(1, 40))
)
arrivals = st.lists(dots, max_size=80)
Arrivals = list[tuple[Partition, Dot]]


def after(arrived: Arrivals) -> NodeClock:
    clock = NodeClock()
    for partition, dot in arrived:
        clock.add(partition, dot)
        clock.check()
        clock.report(partition)  # This caches the report, so later checks verify the cache.
    return clock


@given(arrivals)
def test_node_clock_has_seen_exactly_the_added_dots(arrived: Arrivals) -> None:
    clock, here = after(arrived), set(arrived)
    for partition in map(Partition, range(3)):
        for actor in (1, 2):
            seen = {c for c in range(1, 42) if clock.has_seen(partition, Dot(actor, c))}
            assert seen == {dot.counter for p, dot in here if (p, dot.actor) == (partition, actor)}
            floor = clock.floor(partition, actor)
            assert set(range(1, floor + 1)) <= seen
            assert floor + 1 not in seen
            assert clock.highest(partition, actor) == max(seen, default=0)


@given(arrivals, st.randoms(use_true_random=False))
def test_the_order_of_arrival_does_not_matter(arrived: Arrivals, rng: object) -> None:
    shuffled = [*arrived, *arrived]
    rng.shuffle(shuffled)  # type: ignore[attr-defined]
    assert saved(after(shuffled)) == saved(after(arrived))


@given(arrivals, arrivals)
def test_node_clock_round_trips_through_storage(first: Arrivals, more: Arrivals) -> None:
    clock = NodeClock()
    disk: dict[bytes, bytes] = {}
    for arrived in (first, more):
        for partition, dot in arrived:
            clock.add(partition, dot)
        disk |= saved(clock)
    loaded = NodeClock()
    loaded.load(sorted(disk.items()))
    loaded.check()
    assert saved(after([*first, *more])) == disk
    for partition, dot in (*first, *more):
        assert loaded.has_seen(partition, dot)
        assert loaded.floor(partition, dot.actor) == clock.floor(partition, dot.actor)


@given(arrivals, st.dictionaries(st.integers(1, 2), st.integers(1, 40)))
def test_watermark_is_passed_exactly_if_every_dot_up_to_it_was_added(
    arrived: Arrivals, watermark: dict[int, int]
) -> None:
    clock, here = after(arrived), set(arrived)
    for partition in map(Partition, range(3)):
        wanted = {(partition, Dot(a, c)) for a, top in watermark.items() for c in range(1, top + 1)}
        assert clock.has_passed(partition, watermark) == (wanted <= here)


@given(st.permutations(range(2, 2 * SEEN_INTERVALS_MAX + 40, 2)))
def test_excess_intervals_are_dropped_and_no_dots_are_invented(counters: list[int]) -> None:
    clock = after([(Partition(0), Dot(1, counter)) for counter in counters])
    seen = [c for c in range(1, 2 * max(counters)) if clock.has_seen(Partition(0), Dot(1, c))]
    assert set(seen) <= set(counters)
    assert len(seen) == SEEN_INTERVALS_MAX
    assert clock.floor(Partition(0), 1) == 0


@given(arrivals)
def test_dropping_a_partition_does_not_affect_the_others(arrived: Arrivals) -> None:
    clock = after(arrived)
    saved(clock)
    clock.drop(Partition(0))
    clock.check()
    kept = after([each for each in arrived if each[0] != 0])
    assert dict(clock) == dict(kept)
    batch = WriteBatch()
    clock.save(batch)
    dropped = {key for _, key, value in batch.changes if value is None}
    assert dropped == saved(after(arrived)).keys() - saved(kept).keys()


@given(arrivals, arrivals, arrivals)
def test_merging_a_report_gives_the_union_of_both_node_clocks(
    first: Arrivals, second: Arrivals, more: Arrivals
) -> None:
    """The result is the same in any order, and with other dots added in between."""
    mine, theirs = after(first), after(second)
    reports = {p: ClockReport.decode(theirs.report(p)) for p in map(Partition, range(3))}
    for partition, dot in more:
        mine.add(partition, dot)
    for _ in range(2):
        for partition, report in reports.items():
            mine.raise_to(partition, report, own=Dot(9, 0))
            mine.check()
    both = after([*more, *second, *first])
    assert [mine.report(p) for p in reports] == [both.report(p) for p in reports]


@given(arrivals)
def test_report_round_trips(arrived: Arrivals) -> None:
    clock = after(arrived)
    for partition in map(Partition, range(3)):
        report = ClockReport.decode(clock.report(partition))
        assert report.floors == {place[1]: floor for place, floor in clock if place[0] == partition}
        for dot in (Dot(actor, counter) for actor in (1, 2) for counter in range(1, 42)):
            assert report.has_seen(dot) is clock.has_seen(partition, dot)


def saved(clock: NodeClock) -> dict[bytes, bytes]:
    batch = WriteBatch()
    clock.save(batch)
    assert all(family is Family.FLOORS for family, _, _ in batch.changes)
    return {key: value for _, key, value in batch.changes if value is not None}
