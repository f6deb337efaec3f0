"""Tests that the watchdog distinguishes a paused process from a busy event loop."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.runtime.ticker import PERIOD_S, Ticker
from kvnode.runtime.watchdog import Watchdog


class Times:
    """A watchdog with fake elapsed time and CPU time."""

    def __init__(self) -> None:
        self.now = 100.0
        self.busy = 5.0
        self.waited = 3.0
        self.away: list[float] = []
        self.stalls: list[float] = []
        self.was_away = asyncio.Event()
        self.watchdog = Watchdog(
            self._on_away,
            away_s=1.0,
            on_stalled=lambda: self.stalls.append(self.now),
            now=lambda: self.now,
            busy=lambda: self.busy,
            waited=lambda: self.waited,
        )

    def _on_away(self, seconds: float) -> None:
        self.away.append(seconds)
        self.was_away.set()

    def beat_after(self, seconds: float, *, busy: float, waited: float = 0.0) -> None:
        self.now += seconds
        self.waited += waited
        self.busy += busy
        self.watchdog.beat()


def test_stopped_process_is_reported_as_paused() -> None:
    times = Times()
    times.beat_after(5.0, busy=0.01)
    assert times.away == [pytest.approx(5.0)]


def test_busy_loop_is_not_reported_as_paused() -> None:
    times = Times()
    times.beat_after(5.0, busy=4.9)
    assert times.away == []


def test_busy_loop_that_shares_its_cpu_is_not_reported_as_paused() -> None:
    times = Times()
    times.beat_after(2.0, busy=0.3, waited=1.6)
    assert times.away == []


def test_process_that_gets_almost_no_cpu_is_reported_as_paused() -> None:
    times = Times()
    times.beat_after(5.0, busy=0.01, waited=4.9)
    assert times.away == [pytest.approx(5.0)]


def test_pause_below_the_threshold_is_not_reported() -> None:
    times = Times()
    times.beat_after(0.99 + PERIOD_S, busy=0.0)
    assert times.away == []


def test_short_pauses_do_not_accumulate() -> None:
    times = Times()
    for _ in range(20):
        times.beat_after(PERIOD_S, busy=0.0)
    assert times.away == times.stalls == []


@pytest.mark.parametrize("busy", [0.0, 0.5])
def test_short_stall_is_reported_before_any_input_is_read_but_is_no_pause(busy: float) -> None:
    times = Times()
    times.now, times.busy = times.now + 0.5, times.busy + busy
    assert times.watchdog.check() == 0
    assert (times.stalls, times.away) == ([times.now], [])


def test_late_tick_of_a_process_that_has_been_reading_input_is_no_stall() -> None:
    times = Times()
    times.now += 0.19
    times.watchdog.check()
    times.beat_after(0.19, busy=0.19)
    assert times.stalls == []


def test_watchdog_is_not_alive_after_a_long_time_without_a_beat() -> None:
    times = Times()
    seen = [times.watchdog.is_alive]
    times.now += 6.0
    seen.append(times.watchdog.is_alive)
    times.watchdog.beat()
    seen.append(times.watchdog.is_alive)
    assert seen == [True, False, True]


def test_ticker_makes_the_watchdog_detect_a_pause() -> None:
    times = Times()

    async def live() -> None:
        times.watchdog.start()
        ticker = Ticker(times.watchdog.beat)
        times.now += 6.0
        await asyncio.wait_for(times.was_away.wait(), 10)
        ticker.stop()

    asyncio.run(live())
    assert times.away == [6.0]


def test_time_before_the_start_is_not_a_pause() -> None:
    times = Times()

    async def live() -> None:
        times.now += 60.0
        times.watchdog.start()
        times.watchdog.beat()

    asyncio.run(live())
    assert times.away == []


def test_check_reports_a_pause_once_without_waiting_for_the_timer() -> None:
    times = Times()
    times.now += 0.5
    times.watchdog.check()
    assert times.away == []
    times.now += 4.5
    times.watchdog.check()
    times.watchdog.check()
    times.watchdog.beat()
    assert times.away == [pytest.approx(4.5)]


def test_process_under_a_cpu_quota_is_not_paused_while_it_reads_frames() -> None:
    times = Times()
    for _ in range(50):
        times.now += 0.1
        times.watchdog.check()
    assert times.away == []
