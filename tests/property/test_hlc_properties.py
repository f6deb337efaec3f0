"""Properties of kvnode.core.versions.hlc for any behaviour of the physical clock."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.versions.hlc import HybridClock, Timestamp, timestamp, wall_ms

pytestmark = pytest.mark.slow

SKEW_MS = 60_000
_WALL = st.integers(1_700_000_000_000, 1_700_000_200_000)
_STAMPS = st.builds(timestamp, st.integers(0, 1_900_000_000_000), st.integers(0, 65_535))
steps = st.lists(st.tuples(st.booleans(), _WALL, _STAMPS), max_size=30)


@given(steps)
def test_each_tick_exceeds_all_earlier_timestamps_within_the_allowed_skew(
    history: list[tuple[bool, int, Timestamp]],
) -> None:
    clock, greatest = HybridClock(max_skew_ms=SKEW_MS), Timestamp(0)
    for is_tick, now_ms, stamp in history:
        if is_tick:
            ticked = clock.tick(now_ms)
            assert ticked > greatest or clock.is_too_far(greatest, now_ms)
            assert ticked >= timestamp(now_ms)
            greatest = ticked
        else:
            clock.observe(stamp, now_ms)
            if clock.is_too_far(greatest, now_ms):
                greatest = Timestamp(0)
            if not clock.is_too_far(stamp, now_ms):
                greatest = max(greatest, stamp)


@given(steps)
def test_observed_timestamps_never_advance_the_clock_beyond_the_allowed_skew(
    history: list[tuple[bool, int, Timestamp]],
) -> None:
    clock, latest_ms = HybridClock(max_skew_ms=SKEW_MS), 0
    for _, now_ms, stamp in history:
        latest_ms = max(latest_ms, now_ms)
        clock.observe(stamp, now_ms)
        assert wall_ms(clock.last) <= latest_ms + SKEW_MS


@given(steps)
def test_reading_changes_the_clock_only_to_discard_a_timestamp_too_far_ahead(
    history: list[tuple[bool, int, Timestamp]],
) -> None:
    clock = HybridClock(max_skew_ms=SKEW_MS)
    for _, now_ms, stamp in history:
        clock.observe(stamp, now_ms)
        before = clock.last
        if clock.is_too_far(before, now_ms):
            before = Timestamp(0)
        assert clock.read(now_ms) == max(before, timestamp(now_ms))
        assert clock.last == before


@given(_WALL, st.integers(0, 200_000))
def test_timestamp_is_too_far_ahead_exactly_if_it_exceeds_the_allowed_skew(
    now_ms: int, ahead_ms: int
) -> None:
    clock = HybridClock(max_skew_ms=SKEW_MS)
    assert clock.is_too_far(timestamp(now_ms + ahead_ms), now_ms) == (ahead_ms > SKEW_MS)
