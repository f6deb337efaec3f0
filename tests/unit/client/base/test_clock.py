"""The laws of kvclient._base.clock."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient._base.clock import HybridClock, hlc_of_ms, middle_of, ms_of_hlc
from kvclient.bounds import BOUNDS

WALL_MS = 1_800_000_000_000
FAR_MS = 300_000
FRESH_S = BOUNDS.time_ms / 1000


def told(*ahead_ms: int, now: float = 0.0) -> HybridClock:
    """Return a clock that nodes 1, 2, 3 … have told their times, which are so far ahead."""
    clock = HybridClock()
    for node, each in enumerate(ahead_ms, start=1):
        observe(clock, now, node, ahead_ms=each)
    return clock


def observe(clock: HybridClock, now: float, node: int = 1, *, ahead_ms: int = 0) -> None:
    """A node tells the true time, or one that is ahead; it has seen no stamp beyond that."""
    wall_ms = WALL_MS + int(now * 1000) + ahead_ms
    clock.observe(hlc_of_ms(wall_ms), wall_ms, now, node)


def ahead_ms(clock: HybridClock, now: float) -> int:
    """Return how far ahead of the true time the next stamp is."""
    return ms_of_hlc(clock.tick(now)) - WALL_MS - int(now * 1000)


def test_a_stamp_before_the_cluster_told_the_time_is_a_bug() -> None:
    clock = HybridClock()
    assert not clock.is_set
    with pytest.raises(AssertionError):
        clock.tick(1.0)


def test_time_passes_as_the_monotonic_clock_says_from_what_the_cluster_said() -> None:
    assert ms_of_hlc(told(0).tick(2.5)) == WALL_MS + 2_500


def test_time_passes_while_the_machine_is_suspended() -> None:
    """Or the first put afterwards would lose to what was acknowledged meanwhile."""
    slept_s = 3.0
    clock = HybridClock(slept_s=lambda: slept_s)
    clock.observe(hlc_of_ms(WALL_MS), WALL_MS, 10.0)
    assert ms_of_hlc(clock.tick(11.0)) == WALL_MS + 1_000
    slept_s += 3600.0
    assert ms_of_hlc(clock.tick(12.0)) == WALL_MS + 3_602_000


def test_an_answer_that_was_long_under_way_does_not_set_it_back() -> None:
    clock = told(0)
    observe(clock, 1.0, ahead_ms=-900)
    assert ahead_ms(clock, 1.0) == 0


def test_a_stamp_is_above_the_hybrid_time_of_every_node_and_no_further_ahead() -> None:
    clock = told(0)
    clock.observe(hlc_of_ms(WALL_MS + 5_000), WALL_MS, 0.0, 2)
    assert clock.tick(0.0) == hlc_of_ms(WALL_MS + 5_000) + 1
    assert clock.tick(4.0) == hlc_of_ms(WALL_MS + 5_000) + 2
    assert ahead_ms(clock, 6.0) == 0


def test_a_stamp_is_above_what_its_caller_knows_of_wherever_that_is() -> None:
    clock, rival = told(0), hlc_of_ms(WALL_MS + FAR_MS)
    assert clock.tick(0.0, above=rival) == rival + 1
    assert clock.tick(0.0, above=5) == rival + 2
    observe(clock, 1.0)
    assert ahead_ms(clock, 1.0) == 0, "no node would take what is stamped after that"


@given(
    st.lists(
        st.tuples(
            st.floats(0, 30, allow_nan=False),
            st.integers(0, 3),
            st.integers(-10_000, 10_000),
            st.integers(0, 10_000),
        ),
        max_size=50,
    )
)
def test_ticks_rise_and_are_above_all_that_was_told(
    steps: list[tuple[float, int, int, int]],
) -> None:
    """As long as clocks differ by less than nodes accept."""
    clock, now, highest = told(0), 0.0, 0
    for passed_s, node, late_ms, hybrid_ms in steps:
        now += passed_s
        wall_ms = WALL_MS + int(now * 1000) + late_ms
        hlc = hlc_of_ms(wall_ms + hybrid_ms)
        clock.observe(hlc, wall_ms, now, node)
        stamp = clock.tick(now)
        assert stamp > max(hlc, highest)
        highest = stamp


# ---- clocks that are wrong ----------------------------------------------------------------------


def test_a_monotonic_clock_that_runs_fast_takes_no_stamps_along() -> None:
    """A week at 100 ppm would be 60 s, and the stamps of one client move all clocks."""
    clock, hours = told(0), 24 * 7
    for hour in range(1, hours + 1):
        true_s = hour * 3600.0
        wall_ms = WALL_MS + int(true_s * 1000)
        clock.observe(hlc_of_ms(wall_ms), wall_ms, true_s * 1.0001)
    assert ms_of_hlc(clock.tick(hours * 3600 * 1.0001)) <= WALL_MS + hours * 3_600_000


@pytest.mark.parametrize("was_ahead_ms", [50_000, FAR_MS])
def test_a_time_that_all_nodes_had_for_a_moment_is_forgotten(was_ahead_ms: int) -> None:
    clock = told(was_ahead_ms, was_ahead_ms, was_ahead_ms)
    assert ahead_ms(clock, 0.0) == was_ahead_ms
    observe(clock, 2 * FRESH_S)
    assert ahead_ms(clock, was_ahead_ms / 1000) == 0


def test_a_node_whose_clock_was_set_far_back_is_believed_at_once() -> None:
    clock = told(FAR_MS)
    observe(clock, 1.0)
    assert ahead_ms(clock, 1.0) == 0


def test_one_node_that_is_far_ahead_of_two_others_drags_no_stamp_along() -> None:
    assert ahead_ms(told(0, 0, FAR_MS), 0.0) == 0


def test_a_time_that_one_node_told_is_given_up_when_two_others_contradict_it() -> None:
    clock = told(FAR_MS, 0)
    assert ahead_ms(clock, 0.0) == FAR_MS  # one against one: who is right is not known
    observe(clock, 0.0, 3)
    assert ahead_ms(clock, 0.0) == 0
    observe(clock, 2.0, 1, ahead_ms=FAR_MS)
    assert ahead_ms(clock, 2.0) == 0


def test_what_a_node_told_long_ago_contradicts_nobody() -> None:
    clock = told(0, 0, 0)
    observe(clock, 2 * FRESH_S, ahead_ms=FAR_MS)
    assert ahead_ms(clock, 2 * FRESH_S) == FAR_MS


@pytest.mark.parametrize(
    ("times", "middle"), [([5], 5), ([1, 9], 9), ([9, 1, 4], 4), ([1, 2, 8, 9], 8)]
)
def test_of_two_times_in_the_middle_the_later_counts(times: list[int], middle: int) -> None:
    assert middle_of(times) == middle
