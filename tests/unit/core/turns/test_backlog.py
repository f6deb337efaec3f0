"""Tests that a turn reads a bounded amount, and that every event is still handled in time."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import Instant, PeerUp, Resume
from kvnode.core.turns import backlog
from tests.support.core.backlog import NOW, ROOM, BacklogRig, gets, ids, name, puts


@pytest.fixture(autouse=True)
def _small_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "TURN_BYTES", ROOM)


def test_events_that_fit_into_one_turn_are_passed_unchanged() -> None:
    bench = BacklogRig(*[1] * 50)
    events = [gets(*range(50)), PeerUp(2)]
    assert bench.turn(*events).events == events
    assert not bench.backlog
    assert bench.reads == [4, 16, 30]


def test_events_beyond_the_byte_limit_are_spread_over_turns_in_order() -> None:
    bench = BacklogRig(*[60] * 12)
    received = bench.turns(gets(*range(12)), PeerUp(2))
    assert [one for turn in received for one in turn] == [*range(12)]
    assert [len(turn) for turn in received] == [4, 4, 4]


@pytest.mark.parametrize("size", [0, 1, ROOM, 10 * ROOM])
def test_record_of_any_size_is_eventually_handled(size: int) -> None:
    bench = BacklogRig(*[size] * 6)
    for event in (gets(*range(6)), puts(*range(6))):
        assert sorted(one for turn in bench.turns(event) for one in turn) == [*range(6)]


def test_new_event_does_not_wait_behind_the_backlog() -> None:
    bench = BacklogRig(*[ROOM] * 20, 1)
    bench.turn(gets(*range(20)))
    assert ids(bench.turn(gets(20)))[0] == 20


def test_oldest_deferred_event_is_always_handled_in_the_next_turn() -> None:
    bench = BacklogRig(*[ROOM] * 40)
    bench.turn(gets(*range(9)), puts(9))
    for number in range(10, 16):
        first = bench.backlog.first
        assert first is not None
        received = bench.turn(gets(*range(number * 2, number * 2 + 6))).events
        assert first in received
        assert bench.backlog.first is not first


def test_a_task_continues_with_the_records_that_fit() -> None:
    bench = BacklogRig(*[ROOM] * 20)
    (received,) = bench.turn(Resume(1, [*map(name, range(20))])).events
    assert received == Resume(1, [*map(name, range(4))])
    assert not bench.backlog


def test_a_task_whose_first_record_does_not_fit_is_deferred_to_the_next_turn() -> None:
    bench = BacklogRig(*[ROOM] * 20)
    resume = Resume(1, [*map(name, range(10, 20))])
    assert ids(bench.turn(gets(*range(4)), resume)) == [0, 1, 2, 3]
    assert bench.backlog.first is resume
    assert bench.turn().events == [Resume(1, [*map(name, range(10, 14))])]


def test_since_is_the_arrival_time_of_the_oldest_deferred_event() -> None:
    bench = BacklogRig(*[ROOM] * 9)
    assert (bench.backlog.since, bench.backlog.first) == (None, None)
    bench.turn(gets(*range(9)))
    assert bench.backlog.since == NOW
    bench.backlog.put([gets(0)], Instant(NOW + 5))
    bench.turn()
    bench.turn()
    assert bench.backlog.since is None


def test_commit_beyond_the_byte_limit_is_handled_whole_in_the_next_turn() -> None:
    commit = puts(*range(12))
    commit.puts = [one._replace(commit=7) for one in commit.puts]
    assert BacklogRig(*[ROOM] * 12).turns(commit) == [[], [*range(12)]]
