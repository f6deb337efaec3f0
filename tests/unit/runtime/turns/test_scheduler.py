"""When turns run: at once, after a gap, or at the core's instant."""

from __future__ import annotations

import asyncio

from kvnode.core.messages import Instant
from kvnode.runtime.clock import now_us
from kvnode.runtime.turns.scheduler import Scheduler
from tests.unit.runtime.builders import run, turns

HOUR_S = 3_600


class Turns:
    """A scheduler, and when its turns ran."""

    def __init__(self):
        self.at, self.due, self.ran = [], None, asyncio.Event()
        self.scheduler = Scheduler(self._turn, lambda: self.due)

    def _turn(self):
        self.at.append(now_us())
        self.due = None
        self.ran.set()

    async def next(self):
        self.ran.clear()
        await self.ran.wait()


async def after_a_turn(gap_s):
    made = Turns()
    made.scheduler.wake()
    await made.next()
    made.scheduler.gap_s = lambda _: gap_s
    return made


def test_all_that_comes_before_a_turn_shares_it():
    async def test():
        made = await after_a_turn(0.0)
        for _ in range(3):
            made.scheduler.wake()
        assert len(made.at) == 1
        await turns()
        assert len(made.at) == 2

    run(test)


def test_a_turn_runs_when_the_gap_is_over():
    async def test():
        before = now_us()
        made = await after_a_turn(0.05)
        made.scheduler.wake()
        await made.next()
        assert made.at[1] - before >= 48_000

    run(test)


def test_what_is_hurried_waits_for_no_gap_and_has_one_turn():
    async def test():
        made = await after_a_turn(HOUR_S)
        made.scheduler.wake()
        await turns()
        assert len(made.at) == 1
        made.scheduler.hurry()
        made.scheduler.hurry()
        await turns()
        assert (len(made.at), made.scheduler.is_scheduled) == (2, False)

    run(test)


def test_the_timer_follows_the_core_to_a_sooner_instant():
    async def test():
        made = Turns()
        for after_us in (HOUR_S * 1_000_000, 2_000):
            made.due = due = Instant(now_us() + after_us)
            made.scheduler.rearm()
        await made.next()
        assert made.at[0] >= due

    run(test)


def test_no_turn_runs_for_an_instant_that_the_core_no_longer_wants_or_once_disarmed():
    async def test():
        unwanted, disarmed = Turns(), Turns()
        for each in (unwanted, disarmed):
            each.due = now_us()
            each.scheduler.rearm()
        unwanted.due = None
        disarmed.scheduler.disarm()
        await turns()
        assert unwanted.at == disarmed.at == []

    run(test)
