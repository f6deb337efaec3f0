"""When turns look after what a node does by itself."""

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
    """A job, or the agreement, that counts how often it is polled and has work at `wakes_at`."""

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
    """An Upkeep over a fake agreement and fake jobs."""

    def __init__(self) -> None:
        self.replica = SimpleNamespace(
            damaged={}, disputed={}, has_reserve=True, note_changes=lambda: None
        )
        agreement, *jobs = self.parts = [Part(name) for name in (None, *JobName)]
        self.upkeep = BackgroundScheduler(
            self.replica, agreement, Supervisor(self.replica, jobs, {})
        )
        self.turn(NOW)

    def turn(self, now: Instant) -> list[int]:
        """Run a turn of client operations. Return how often each part has been polled."""
        if self.upkeep.is_due(now):
            conditions = Conditions(is_busy=True, is_time_sure=True)
            self.upkeep.on_time(Tick(now, WALL_MS, Outbox()), conditions)
        return [part.looks for part in self.parts]


def test_turns_that_follow_one_another_look_after_it_once_in_a_while() -> None:
    kept = Kept()
    assert kept.turn(at(UPKEEP_US - 1)) == [1] * PARTS
    assert kept.turn(at(UPKEEP_US)) == [2] * PARTS


def test_what_an_operation_leaves_to_do_is_looked_after_though_no_other_comes() -> None:
    kept = Kept()
    assert kept.upkeep.next_wake() is None
    kept.turn(at(5))
    assert kept.upkeep.next_wake() == at(2 * UPKEEP_US)
    kept.turn(at(2 * UPKEEP_US))
    assert kept.upkeep.next_wake() is None


@pytest.mark.parametrize("part", range(PARTS))
def test_a_part_is_looked_after_when_it_has_something_to_do(part: int) -> None:
    kept = Kept()
    kept.parts[part].wakes_at = at(SECOND_US)
    kept.turn(at(UPKEEP_US))
    assert kept.upkeep.next_wake() == at(SECOND_US)
    kept.parts[part].wakes_at = at(UPKEEP_US + 7)
    kept.turn(at(2 * UPKEEP_US))
    assert kept.turn(at(2 * UPKEEP_US + 7)) == [4] * PARTS


@pytest.mark.parametrize("found", ["damaged", "disputed"])
def test_what_a_turn_finds_is_taken_up_in_that_turn(found: str) -> None:
    kept = Kept()
    setattr(kept.replica, found, {b"key": None})
    assert kept.turn(at(1)) == [2] * PARTS


def test_so_is_what_it_brings() -> None:
    kept = Kept()
    kept.upkeep.want()
    assert kept.turn(at(1)) == [2] * PARTS


def test_without_room_the_background_rests() -> None:
    kept = Kept()
    kept.replica.has_reserve = False
    assert kept.turn(at(UPKEEP_US)) == [2, 2, 2, 1, 1, 1, 1, 1, 1]
    assert kept.upkeep.next_wake() == at(UPKEEP_US + SECOND_US)
