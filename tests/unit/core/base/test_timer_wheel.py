"""Tests that timers fire in order, never early, and at most one tick late."""

from __future__ import annotations

import pytest

from kvnode.core.base.timer_wheel import TimerWheel, at_common_instant, earliest
from kvnode.core.messages.events import Instant

NOTCH = 4_096
ALL = range(100)


def test_earliest_returns_the_smallest_instant_and_ignores_none() -> None:
    assert earliest() is earliest(None, None) is None
    assert earliest(None, Instant(3), Instant(0), None, Instant(2)) == 0


def test_an_empty_wheel_is_never_due() -> None:
    wheel = TimerWheel()
    assert wheel.next_due(ALL) is None
    assert wheel.take_due(Instant(10**12)) == []


@pytest.mark.parametrize("at", [0, 1, NOTCH - 1, NOTCH, NOTCH + 1, 10 * NOTCH])
def test_timer_fires_neither_early_nor_more_than_one_tick_late(at: int) -> None:
    wheel = TimerWheel()
    wheel.add(Instant(at), 5)
    due = wheel.next_due(ALL)
    assert due is not None
    assert at < due <= at + NOTCH
    assert wheel.take_due(Instant(due - 1)) == []
    assert wheel.take_due(due) == [5]


def test_due_timers_are_ordered_by_time_then_by_insertion() -> None:
    wheel = TimerWheel()
    for at, op_id in [(9 * NOTCH, 1), (NOTCH, 2), (9 * NOTCH + 1, 3), (5 * NOTCH, 4)]:
        wheel.add(Instant(at), op_id)
    assert wheel.take_due(Instant(20 * NOTCH)) == [2, 4, 1, 3]


def test_take_due_removes_only_the_due_timers() -> None:
    wheel = TimerWheel()
    wheel.add(Instant(NOTCH), 1)
    wheel.add(Instant(9 * NOTCH), 2)
    assert wheel.take_due(Instant(2 * NOTCH)) == [1]
    assert wheel.next_due(ALL) == 10 * NOTCH
    assert wheel.take_due(Instant(10 * NOTCH)) == [2]
    assert wheel.next_due(ALL) is None


def test_adding_an_earlier_timer_moves_the_next_wakeup_earlier() -> None:
    wheel = TimerWheel()
    wheel.add(Instant(9 * NOTCH), 1)
    wheel.add(Instant(3 * NOTCH), 2)
    wheel.add(Instant(5 * NOTCH), 3)
    assert wheel.next_due(ALL) == 4 * NOTCH


def test_timers_of_completed_operations_cause_no_wakeup() -> None:
    wheel = TimerWheel()
    for at, op_id in [(NOTCH, 1), (NOTCH, 2), (NOTCH + 1, 3), (3 * NOTCH, 4), (9 * NOTCH, 5)]:
        wheel.add(Instant(at), op_id)
    assert wheel.next_due({1, 5}) == 2 * NOTCH
    assert wheel.next_due({5}) == 10 * NOTCH
    assert wheel.take_due(Instant(9 * NOTCH)) == []
    assert wheel.next_due(()) is None


@pytest.mark.parametrize(
    ("ahead", "late"), [(0, 0), (65_536, 0), (65_537, 16_383), (10**6, 16_383)]
)
def test_only_distant_wakeups_are_coalesced(ahead: int, late: int) -> None:
    now = Instant(7 << 20)
    at = at_common_instant(now + ahead, now=now)
    assert 0 <= at - now - ahead <= late
    assert at_common_instant(at, now=now) == at
