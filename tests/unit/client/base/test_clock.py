"""Tests of the client's hybrid logical clock."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient._base.clock import HybridClock, middle_of
from kvclient.bounds import BOUNDS
from kvproto.formats.timestamps import ms_of_hlc
from tests.support.headers import hlc_of_ms

WALL_MS = 1_800_000_000_000
FAR_MS = 300_000
FRESH_S = BOUNDS.time_ms / 1000


def observed(*ahead_ms: int, now: float = 0.0) -> HybridClock:
    """Return a clock that has observed nodes 1, 2, 3 and so on, whose clocks are ahead by
    `ahead_ms`.
    """
    clock = HybridClock()
    for node, each in enumerate(ahead_ms, start=1):
        observe(clock, now, node, ahead_ms=each)
    return clock


def observe(clock: HybridClock, now: float, node: int = 1, *, ahead_ms: int = 0) -> None:
    """Report a node's time, `ahead_ms` ahead of the true time, with an HLC equal to it."""
    wall_ms = WALL_MS + int(now * 1000) + ahead_ms
    clock.observe(hlc_of_ms(wall_ms), wall_ms, now, node)


def ahead_ms(clock: HybridClock, now: float) -> int:
    """Return how far the next timestamp is ahead of the true time."""
    return ms_of_hlc(clock.tick(now)) - WALL_MS - int(now * 1000)


def test_tick_asserts_that_a_node_has_reported_the_time() -> None:
    clock = HybridClock()
    assert not clock.is_set
    with pytest.raises(AssertionError):
        clock.tick(1.0)


def test_clock_advances_monotonically_from_the_reported_time() -> None:
    assert ms_of_hlc(observed(0).tick(2.5)) == WALL_MS + 2_500


def test_time_passes_while_the_machine_is_suspended() -> None:
    """Otherwise the next put would lose to writes acknowledged during the suspension."""
    slept_s = 3.0
    clock = HybridClock(slept_s=lambda: slept_s)
    clock.observe(hlc_of_ms(WALL_MS), WALL_MS, 10.0)
    assert ms_of_hlc(clock.tick(11.0)) == WALL_MS + 1_000
    slept_s += 3600.0
    assert ms_of_hlc(clock.tick(12.0)) == WALL_MS + 3_602_000


def test_delayed_response_does_not_set_the_clock_back() -> None:
    clock = observed(0)
    observe(clock, 1.0, ahead_ms=-900)
    assert ahead_ms(clock, 1.0) == 0


def test_timestamp_is_just_above_the_highest_observed_hlc() -> None:
    clock = observed(0)
    clock.observe(hlc_of_ms(WALL_MS + 5_000), WALL_MS, 0.0, 2)
    assert clock.tick(0.0) == hlc_of_ms(WALL_MS + 5_000) + 1
    assert clock.tick(4.0) == hlc_of_ms(WALL_MS + 5_000) + 2
    assert ahead_ms(clock, 6.0) == 0


def test_timestamp_exceeds_the_given_bound_even_if_it_is_far_ahead() -> None:
    clock, rival = observed(0), hlc_of_ms(WALL_MS + FAR_MS)
    assert clock.tick(0.0, above=rival) == rival + 1
    assert ahead_ms(clock, 0.0) == 0, "no node would accept a later write that followed it"


def test_later_timestamps_exceed_a_bound_that_is_within_the_allowed_skew() -> None:
    clock, rival = observed(0), hlc_of_ms(WALL_MS + 500)
    assert clock.tick(0.0, above=rival) == rival + 1
    assert clock.tick(0.0, above=5) == rival + 2


@pytest.mark.slow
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
def test_timestamps_increase_and_exceed_every_observed_hlc(
    steps: list[tuple[float, int, int, int]],
) -> None:
    """This holds while the clocks differ by less than the maximum skew."""
    clock, now, highest = observed(0), 0.0, 0
    for passed_s, node, late_ms, hybrid_ms in steps:
        now += passed_s
        wall_ms = WALL_MS + int(now * 1000) + late_ms
        hlc = hlc_of_ms(wall_ms + hybrid_ms)
        clock.observe(hlc, wall_ms, now, node)
        stamp = clock.tick(now)
        assert stamp > max(hlc, highest)
        highest = stamp


# ---- wrong clocks ----


def test_fast_monotonic_clock_does_not_make_timestamps_drift() -> None:
    """A week at 100 ppm is 60 s, and one client's timestamps would advance every clock."""
    clock, hours = observed(0), 24 * 7
    for hour in range(1, hours + 1):
        true_s = hour * 3600.0
        wall_ms = WALL_MS + int(true_s * 1000)
        clock.observe(hlc_of_ms(wall_ms), wall_ms, true_s * 1.0001)
    assert ms_of_hlc(clock.tick(hours * 3600 * 1.0001)) <= WALL_MS + hours * 3_600_000


@pytest.mark.parametrize("was_ahead_ms", [50_000, FAR_MS])
def test_clock_recovers_after_all_nodes_were_briefly_ahead(was_ahead_ms: int) -> None:
    clock = observed(was_ahead_ms, was_ahead_ms, was_ahead_ms)
    assert ahead_ms(clock, 0.0) == was_ahead_ms
    observe(clock, 2 * FRESH_S)
    assert ahead_ms(clock, was_ahead_ms / 1000) == 0


def test_clock_follows_a_large_backward_step_at_once() -> None:
    clock = observed(FAR_MS)
    observe(clock, 1.0)
    assert ahead_ms(clock, 1.0) == 0


def test_one_fast_node_out_of_three_is_ignored() -> None:
    assert ahead_ms(observed(0, 0, FAR_MS), 0.0) == 0


def test_fast_node_is_ignored_once_two_others_contradict_it() -> None:
    clock = observed(FAR_MS, 0)
    assert ahead_ms(clock, 0.0) == FAR_MS  # with one node against one, the later time is used
    observe(clock, 0.0, 3)
    assert ahead_ms(clock, 0.0) == 0
    observe(clock, 2.0, 1, ahead_ms=FAR_MS)
    assert ahead_ms(clock, 2.0) == 0


def test_expired_observations_do_not_count_towards_the_median() -> None:
    clock = observed(0, 0, 0)
    observe(clock, 2 * FRESH_S, ahead_ms=FAR_MS)
    assert ahead_ms(clock, 2 * FRESH_S) == FAR_MS


@pytest.mark.parametrize(
    ("times", "middle"), [([5], 5), ([1, 9], 9), ([9, 1, 4], 4), ([1, 2, 8, 9], 8)]
)
def test_median_is_the_later_of_two_middle_times(times: list[int], middle: int) -> None:
    assert middle_of(times) == middle
