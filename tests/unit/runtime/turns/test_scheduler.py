"""The scheduler runs a turn at once, after the gap, or at the core's wake-up time."""

from __future__ import annotations

import asyncio

from kvnode.core.messages.events import Instant
from kvnode.runtime.clock import LoopClock, now_us
from kvnode.runtime.turns.scheduler import Scheduler
from tests.unit.runtime.builders import turns

HOUR_US = 3_600_000_000


class Recorder:
    """A scheduler, and the times at which its turns started."""

    def __init__(self):
        self.at, self.due, self.ran = [], None, asyncio.Event()
        self.scheduler = Scheduler(LoopClock(), self._turn, lambda: self.due)

    def _turn(self, now):
        self.at.append(now)
        self.due = None
        self.ran.set()
        self.scheduler.rearm()

    async def next(self):
        self.ran.clear()
        await self.ran.wait()


async def after_a_turn(gap_us):
    recorder = Recorder()
    recorder.scheduler.gap_us = lambda _: gap_us
    recorder.scheduler.wake()
    await recorder.next()
    return recorder


async def test_wake_ups_before_a_turn_share_that_turn():
    recorder = await after_a_turn(0)
    for _ in range(3):
        recorder.scheduler.wake()
    assert len(recorder.at) == 1
    await turns()
    assert len(recorder.at) == 2


async def test_turn_waits_for_the_gap_after_the_previous_turn():
    recorder = await after_a_turn(50_000)
    recorder.scheduler.wake()
    await recorder.next()
    assert recorder.at[1] - recorder.at[0] >= 48_000


async def test_wake_without_gap_replaces_a_turn_that_is_waiting_for_the_gap():
    recorder = await after_a_turn(HOUR_US)
    recorder.scheduler.wake()
    await turns()
    assert len(recorder.at) == 1
    recorder.scheduler.wake_without_gap()
    recorder.scheduler.wake_without_gap()
    await turns()
    assert (len(recorder.at), recorder.scheduler.is_scheduled) == (2, False)


async def test_timer_moves_forward_when_the_core_needs_an_earlier_turn():
    recorder = Recorder()
    for after_us in (HOUR_US, 2_000):
        recorder.due = due = Instant(now_us() + after_us)
        recorder.scheduler.rearm()
    await recorder.next()
    assert recorder.at[0] >= due


async def test_timer_starts_no_turn_if_it_is_no_longer_needed_or_was_disarmed():
    unneeded, disarmed = Recorder(), Recorder()
    for each in (unneeded, disarmed):
        each.due = now_us()
        each.scheduler.rearm()
    unneeded.due = None
    disarmed.scheduler.disarm()
    await turns()
    assert unneeded.at == disarmed.at == []
