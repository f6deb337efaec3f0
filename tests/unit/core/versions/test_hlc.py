"""Tests that hybrid clocks are monotonic, follow physical time and ignore excessive skew."""

from __future__ import annotations

import pytest

from kvnode.core.versions.hlc import HybridClock, Timestamp, timestamp, wall_ms

SKEW_MS = 60_000


@pytest.fixture
def clock() -> HybridClock:
    return HybridClock(max_skew_ms=SKEW_MS)


def test_timestamp_is_milliseconds_followed_by_a_logical_counter() -> None:
    assert timestamp(5, 3) == 5 * 65_536 + 3
    assert wall_ms(timestamp(5, 3)) == 5
    assert timestamp(5, 65_535) < timestamp(6)


def test_ticks_within_one_millisecond_increment_the_logical_counter(clock: HybridClock) -> None:
    assert [clock.tick(1_000), clock.tick(1_000)] == [timestamp(1_000), timestamp(1_000, 1)]


def test_ticks_rise_when_physical_time_runs_backwards(clock: HybridClock) -> None:
    first = clock.tick(1_000)
    assert clock.tick(500) == first + 1


def test_logical_counter_overflow_carries_into_the_next_millisecond(clock: HybridClock) -> None:
    clock.observe(timestamp(1_000, 65_535), 1_000)
    assert clock.tick(1_000) == timestamp(1_001)


def test_reading_does_not_advance_the_clock(clock: HybridClock) -> None:
    assert clock.read(1_000) == clock.read(1_000) == timestamp(1_000)
    assert clock.last == 0
    assert clock.tick(1_000) == timestamp(1_000)


def test_reading_never_falls_below_what_was_observed(clock: HybridClock) -> None:
    clock.observe(timestamp(1_500), 1_000)
    assert clock.read(1_200) == timestamp(1_500)


def test_the_next_tick_is_above_what_was_observed(clock: HybridClock) -> None:
    clock.observe(timestamp(1_500, 7), 1_000)
    assert clock.tick(1_000) == timestamp(1_500, 8)


def test_an_older_timestamp_changes_nothing(clock: HybridClock) -> None:
    clock.observe(timestamp(1_500), 1_000)
    clock.observe(timestamp(1_400), 9_000)
    assert clock.last == timestamp(1_500)


@pytest.mark.parametrize(("ahead_ms", "is_taken"), [(SKEW_MS, True), (SKEW_MS + 1, False)])
def test_a_clock_that_is_too_far_ahead_does_not_raise_ours(
    clock: HybridClock, ahead_ms: int, is_taken: bool
) -> None:
    clock.observe(timestamp(1_000 + ahead_ms), 1_000)
    assert clock.read(1_000) == timestamp(1_000 + ahead_ms * is_taken)


def test_clock_follows_physical_time_again_after_it_is_corrected(clock: HybridClock) -> None:
    wrong_ms = 1_000 + 365 * 86_400_000
    for _ in range(2):
        clock.tick(wrong_ms)
        assert clock.read(1_000) == timestamp(1_000)
        clock.tick(wrong_ms)
        assert clock.tick(1_000) == timestamp(1_000)
        clock.tick(wrong_ms)
        clock.observe(timestamp(1_500), 1_000)
        assert clock.tick(1_000) == timestamp(1_500, 1)


def test_timestamp_from_a_wrong_clock_stays_discarded_as_time_catches_up(
    clock: HybridClock,
) -> None:
    clock.tick(1_000 + 2 * SKEW_MS)
    clock.read(1_000)
    assert clock.read(1_000 + SKEW_MS) == timestamp(1_000 + SKEW_MS)


@pytest.mark.parametrize(
    ("ahead_ms", "is_refused"), [(-1_000_000, False), (SKEW_MS, False), (SKEW_MS + 1, True)]
)
def test_a_write_is_too_far_ahead_beyond_max_skew(
    clock: HybridClock, ahead_ms: int, is_refused: bool
) -> None:
    now_ms = 10_000_000
    assert clock.is_too_far(timestamp(now_ms + ahead_ms, 65_535), now_ms) is is_refused


def test_maximum_timestamp_is_refused_and_does_not_advance_the_clock(clock: HybridClock) -> None:
    utmost = Timestamp((1 << 64) - 1)
    assert clock.is_too_far(utmost, 1_000)
    clock.observe(utmost, 1_000)
    assert clock.last == 0
