"""Tests for when a turn polls the background jobs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvnode.core.constants import UPKEEP_US
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.interface import Conditions, Tick
from kvnode.core.jobs.supervisor import Supervisor
from kvnode.core.messages import Instant, Outbox
from kvnode.core.turns.background_scheduler import BackgroundScheduler
from tests.unit.core.builders import NOW, SECOND_US, WALL_MS, at


class Part:
    """A fake job or proposer that counts its polls and has work at `wakes_at`."""

    scan_prefixes = request_prefixes = ()

    def __init__(self, name: JobName | None) -> None:
        self.name = name
        self.looks = 0
        self.wakes_at: Instant | None = None

    def on_time(self, *_: Any) -> Instant | None:
        self.looks += 1
        return self.wakes_at

    def next_wake(self) -> Instant | None:
        return self.wakes_at


PARTS = 1 + len(JobName)


class Kept:
    """A BackgroundScheduler with a fake proposer and fake jobs."""

    def __init__(self) -> None:
        self.replica = SimpleNamespace(
            damaged={}, disputed={}, has_reserve=True, note_changes=lambda: None
        )
        proposer, *jobs = self.parts = [Part(name) for name in (None, *JobName)]
        self.upkeep = BackgroundScheduler(
            self.replica, proposer, Supervisor(self.replica, jobs, {})
        )
        self.turn(NOW)

    def turn(self, now: Instant) -> list[int]:
        """Run a turn of client operations. Return how often each part has been polled."""
        if self.upkeep.is_due(now):
            conditions = Conditions(is_busy=True, is_time_sure=True)
            self.upkeep.on_time(Tick(now, WALL_MS, Outbox()), conditions)
        return [part.looks for part in self.parts]


def test_consecutive_turns_poll_the_jobs_at_most_once_per_interval() -> None:
    kept = Kept()
    assert kept.turn(at(UPKEEP_US - 1)) == [1] * PARTS
    assert kept.turn(at(UPKEEP_US)) == [2] * PARTS


def test_jobs_are_polled_after_an_operation_even_if_no_other_follows() -> None:
    kept = Kept()
    assert kept.upkeep.next_wake() is None
    kept.turn(at(5))
    assert kept.upkeep.next_wake() == at(2 * UPKEEP_US)
    kept.turn(at(2 * UPKEEP_US))
    assert kept.upkeep.next_wake() is None


@pytest.mark.parametrize("part", range(PARTS))
def test_jobs_are_polled_when_any_of_them_is_due(part: int) -> None:
    kept = Kept()
    kept.parts[part].wakes_at = at(SECOND_US)
    kept.turn(at(UPKEEP_US))
    assert kept.upkeep.next_wake() == at(SECOND_US)
    kept.parts[part].wakes_at = at(UPKEEP_US + 7)
    kept.turn(at(2 * UPKEEP_US))
    assert kept.turn(at(2 * UPKEEP_US + 7)) == [4] * PARTS


@pytest.mark.parametrize("found", ["damaged", "disputed"])
def test_damage_or_dispute_found_in_a_turn_polls_the_jobs_in_that_turn(found: str) -> None:
    kept = Kept()
    setattr(kept.replica, found, {b"key": None})
    assert kept.turn(at(1)) == [2] * PARTS


def test_want_polls_the_jobs_in_the_same_turn() -> None:
    kept = Kept()
    kept.upkeep.want()
    assert kept.turn(at(1)) == [2] * PARTS


def test_most_jobs_are_not_polled_when_the_disk_is_full() -> None:
    kept = Kept()
    kept.replica.has_reserve = False
    assert kept.turn(at(UPKEEP_US)) == [2, 2, 2, 1, 1, 1, 1, 1, 1]
    assert kept.upkeep.next_wake() == at(UPKEEP_US + SECOND_US)
