"""Tests for the pauses that throttle background work under client load."""

from __future__ import annotations

import pytest

from kvnode.core.base.pacing import page_rests_until, rests_until
from kvnode.core.messages.events import Instant


@pytest.mark.parametrize(
    ("took_us", "rest_us"),
    [(0, 0), (1, 3), (40_000, 120_000), (333_333, 999_999), (400_000, 1_000_000)],
)
def test_pause_is_three_times_the_work_and_at_most_one_second(took_us: int, rest_us: int) -> None:
    began = Instant(5_000)
    now = Instant(began + took_us)
    assert rests_until(began, now) == now + rest_us


@pytest.mark.parametrize(("took_us", "rest_us"), [(0, 0), (1_000, 2_000), (9_000, 12_000)])
def test_scan_pause_is_twice_the_step_and_at_most_12_ms(took_us: int, rest_us: int) -> None:
    began, now = Instant(5_000), Instant(5_000 + took_us)
    assert page_rests_until(began, now) == now + rest_us
