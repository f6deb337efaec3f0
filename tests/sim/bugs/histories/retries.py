"""Histories in which a fault hits typed calls, each of which has reached another of its steps."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.bugs.planted import history
from tests.sim.checks.story import Broken
from tests.sim.run import run
from tests.sim.workloads.call_workloads import KIND
from tests.sim.workloads.plan import Operation
from tests.sim.workloads.retry_plans import LEAD_US, ONSET_US, with_fault

_SICK, _HEALTHY = 1, 2
_FILLED_US = ONSET_US - LEAD_US
_TIMES_US = range(ONSET_US - 9_000, ONSET_US + 1_000, 1_500)


def _play(script, _seed: int, *, fault: str, **settings) -> None:
    operations = [
        Operation(
            id=f"c{number}", at_us=at_us, client=node, kind=KIND, keyspace="default", key=key,
            at=node, commands=tuple(lines),
        )
        for number, (key, at_us, node, *lines) in enumerate(script())
    ]  # fmt: skip
    plan = with_fault(1, 3, fault, _SICK, 2_200_000, operations)
    plan = replace(plan, keyspaces=tuple(replace(each, **settings) for each in plan.keyspaces))
    if (violation := run(plan).violation) is not None:
        raise Broken(violation.invariant, violation.message)


def _clears():
    for at_us in _TIMES_US:
        yield f"&owned.hash.{at_us}", _FILLED_US, _SICK, "put a 1"
        yield f"&owned.hash.{at_us}", at_us, _SICK, "clear", "put b 2"


@history(_play, "an attempt's end is ignored", "a typed call is not retried", fault="late requests")
def a_clear_arrives_after_its_retry():
    return _clears()


@history(
    _play, "an attempt's end is checked only at its start", fault="pause", isolate_commands=False
)
def a_node_freezes_during_a_clear():
    """Without a latch the clear waits for its read, at which point it has already begun."""
    return _clears()


@history(_play, "a retry does not recognise its own write", fault="lost replies")
def another_caller_removes_a_member_whose_reply_is_lost():
    yield "&rival.set", _FILLED_US, _SICK, "add b"
    yield "&rival.set", ONSET_US + 10_000, _SICK, "add a"
    yield "&rival.set", ONSET_US + 50_000, _HEALTHY, "evict a"


@history(
    _play, "a client does not confirm its pops", "a pop is confirmed before its reply arrives",
    fault="lost replies",
)  # fmt: skip
def the_reply_of_a_pop_is_lost():
    yield "&queue.list", _FILLED_US, _SICK, "append j1", "append j2"
    yield "&queue.list", ONSET_US + 10_000, _SICK, "popleft"


@history(
    _play,
    "a retried move has a new command id",
    "a move does not store its item",
    fault="lost replies",
)
def the_reply_of_a_move_is_lost():
    yield "&queue.list", _FILLED_US, _SICK, "append j1", "append j2"
    yield "&queue.list", ONSET_US + 10_000, _SICK, "move"


@history(_play, "a retried pop of a member ignores its notes", fault="lost replies")
def the_reply_of_a_sorted_sets_pop_is_lost():
    yield "&queue.zset", _FILLED_US, _SICK, "put j1 1", "put j2 2"
    yield "&queue.zset", ONSET_US + 10_000, _SICK, "pop_min"


@history(_play, "a retried pop of a count trusts the record", fault="lost replies")
def a_count_begins_again_before_its_pop_is_retried():
    for at_us in _TIMES_US:
        yield f"&till.hash.{at_us}", _FILLED_US, _SICK, "incr n 1"
        yield f"&till.hash.{at_us}", at_us - 5_000, _SICK, "take n"
        yield f"&till.hash.{at_us}", ONSET_US + 60_000, _HEALTHY, "incr n 4"


@history(_play, "a pop by name is not isolated", fault="pause", isolate_commands=False)
def two_callers_pop_a_count_without_isolation():
    for at_us in _TIMES_US:
        yield f"&till.hash.{at_us}", _FILLED_US, _SICK, "incr n 1"
        for node in (_HEALTHY, _HEALTHY + 1):
            yield f"&till.hash.{at_us}", at_us - 100_000, node, "take n"


@history(_play, "a retried increment has no running total", fault="lost replies")
def the_reply_of_an_increment_is_lost():
    yield "&counter.hash", _FILLED_US, _SICK, "incr n 1"
    yield "&counter.hash", ONSET_US + 10_000, _SICK, "incr n 4"


@history(_play, "a retried push has a new position", fault="lost replies")
def the_reply_of_a_push_is_lost():
    yield "&log.list", _FILLED_US, _SICK, "extend j1"
    yield "&log.list", ONSET_US + 10_000, _SICK, "extend j2 j3", "extendleft j4 j5"
