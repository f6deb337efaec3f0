"""Tests for manual repair: completion, cancellation and the choice of partitions."""

from __future__ import annotations

from kvnode.core.antientropy.repair import Repair, RepairPair, RepairPairState, RepairState
from kvnode.core.keys import Partition
from kvnode.core.settings import Limits
from tests.support.core.services import tick
from tests.support.sides import Sides, keys_of, three_owners
from tests.unit.core.builders import WALL_MS, record, version

P, Q = Partition(0), Partition(1)
SELDOM = Limits(exchange_interval_ms=3_600_000)


def linked(nodes: int = 3) -> Sides:
    """Return replicas that have finished their first round, with the next one an hour away."""
    sides = Sides(three_owners(nodes=nodes), SELDOM)
    for a in sides.sides:
        for b in range(a + 1, nodes + 1):
            sides.link(a, b)
    sides.run(5)
    sides.asked.clear()
    return sides


def spread(sides: Sides, partition: int, count: int, *, at: int = 1) -> None:
    """Store some keys on only one replica."""
    for number, key in enumerate(keys_of(partition, count)):
        sides[at].hold(key, record(version(f"a{number + 1}", key=key)))


def repair_of(sides: Sides, number: int = 1) -> Repair:
    return Repair(sides[number].schedule, sides[number].holdings)


def poll(repair: Repair, sides: Sides) -> list[RepairPair]:
    return repair.poll(sides.now, WALL_MS + sides.now // 1_000)


def state_of(repair: Repair) -> RepairState:
    """Return the state without the type narrowing of earlier assertions."""
    return repair.state


def start(repair: Repair, sides: Sides, *partitions: int) -> None:
    repair.start(partitions, sides.now, WALL_MS + sides.now // 1_000)


def test_repair_state_is_initially_none() -> None:
    repair = repair_of(linked())
    assert repair.poll(SIDES_NOW, WALL_MS) == []
    assert (repair.state, repair.began_ms, repair.ended_ms) == (RepairState.NONE, 0, 0)


SIDES_NOW = Sides().now


def test_repair_starts_immediately_and_reports_the_repaired_keys() -> None:
    sides = linked()
    spread(sides, P, 12)
    repair = repair_of(sides)
    start(repair, sides)
    assert {part.state for part in poll(repair, sides)} == {RepairPairState.WAITING}
    sides.run(10)
    assert poll(repair, sides) == [
        RepairPair(P, 2, RepairPairState.DONE, 12, 12),
        RepairPair(P, 3, RepairPairState.DONE, 12, 12),
        RepairPair(Q, 2, RepairPairState.DONE, 0, 0),
        RepairPair(Q, 3, RepairPairState.DONE, 0, 0),
    ]
    assert state_of(repair) is RepairState.DONE
    assert sides[1].records == sides[2].records == sides[3].records


def test_repair_end_time_is_when_the_last_pair_converged_not_when_it_is_polled() -> None:
    sides = linked(2)
    repair = repair_of(sides)
    start(repair, sides)
    began = repair.began_ms
    sides.run(600)
    poll(repair, sides)
    assert began <= repair.ended_ms < began + 1_000


def test_exchanges_completed_before_the_repair_started_do_not_count() -> None:
    sides = linked(2)
    assert sides[1].schedule.progress.line(2, P).completed == 1
    repair = repair_of(sides)
    start(repair, sides)
    assert {part.state for part in poll(repair, sides)} == {RepairPairState.WAITING}


def test_repair_can_be_limited_to_chosen_partitions() -> None:
    sides = linked()
    repair = repair_of(sides)
    start(repair, sides, Q, 99)
    sides.run(3)
    assert [(part.partition, part.peer) for part in poll(repair, sides)] == [(Q, 2), (Q, 3)]
    assert state_of(repair) is RepairState.DONE


def test_each_replica_pair_is_repaired_by_the_lower_numbered_node() -> None:
    sides = linked()
    every = [
        (number, part.peer)
        for number in sides.sides
        for part in _started(repair_of(sides, number), sides)
        if part.partition == P
    ]
    assert every == [(1, 2), (1, 3), (2, 3)]


def _started(repair: Repair, sides: Sides) -> list[RepairPair]:
    start(repair, sides)
    return poll(repair, sides)


def test_repair_waits_for_an_unreachable_peer() -> None:
    sides = linked()
    sides.part(1, 3)
    repair = repair_of(sides)
    start(repair, sides)
    sides.run(5)
    assert [(p.peer, p.state) for p in poll(repair, sides) if p.partition == P] == [
        (2, RepairPairState.DONE),
        (3, RepairPairState.WAITING),
    ]
    assert state_of(repair) is RepairState.RUNNING
    sides.link(1, 3)
    sides.run(5)
    poll(repair, sides)
    assert state_of(repair) is RepairState.DONE


def test_polling_a_repair_retries_aborted_exchanges() -> None:
    sides = linked(2)
    spread(sides, P, 3)
    sides.lost = lambda *_: True
    repair = repair_of(sides)
    start(repair, sides)
    sides.run(30)
    assert poll(repair, sides)[0].state is not RepairPairState.DONE
    sides.lost = lambda *_: False
    for _ in range(10):
        sides.run(1)
        poll(repair, sides)
    assert state_of(repair) is RepairState.DONE


def test_cancelled_repair_stops_and_resumes_where_it_left_off() -> None:
    sides = linked(2)
    spread(sides, Q, 5)
    repair = repair_of(sides)
    start(repair, sides)
    sides.run(0)  # roots are compared; the exchange of Q pauses for writes in flight
    assert [part.state for part in poll(repair, sides)] == [
        RepairPairState.DONE,
        RepairPairState.RUNNING,
    ]
    began = repair.began_ms
    repair.cancel(WALL_MS)
    assert state_of(repair) is RepairState.CANCELLED
    assert repair.ended_ms == WALL_MS
    sides.run(60)
    assert sides[2].records == {}
    assert [part.state for part in poll(repair, sides)] == [
        RepairPairState.DONE,
        RepairPairState.WAITING,
    ]

    start(repair, sides)
    assert (repair.state, repair.began_ms, repair.ended_ms) == (RepairState.RUNNING, began, 0)
    assert poll(repair, sides)[0].state is RepairPairState.DONE
    sides.run(10)
    assert poll(repair, sides)[1] == RepairPair(Q, 2, RepairPairState.DONE, 5, 5)
    assert state_of(repair) is RepairState.DONE


def test_repair_of_different_partitions_does_not_resume_the_cancelled_one() -> None:
    sides = linked(2)
    repair = repair_of(sides)
    start(repair, sides, P)
    sides.run(3)
    repair.cancel(WALL_MS)
    start(repair, sides, Q)
    assert poll(repair, sides) == [RepairPair(Q, 2, RepairPairState.WAITING, 0, 0)]


def test_cancelling_a_repair_that_is_not_running_changes_nothing() -> None:
    sides = linked(2)
    repair = repair_of(sides)
    repair.cancel(WALL_MS)
    assert state_of(repair) is RepairState.NONE
    start(repair, sides)
    sides.run(3)
    poll(repair, sides)
    repair.cancel(WALL_MS)
    assert state_of(repair) is RepairState.DONE


def test_repair_completes_despite_a_replica_change() -> None:
    sides = linked(2)
    sides.run(7_200)  # several rounds, so the count of completed exchanges is above 1
    repair = repair_of(sides)
    start(repair, sides)
    sides[1].schedule.on_topology({P, Q}, tick(sides.now))
    sides.run(3)
    poll(repair, sides)
    assert state_of(repair) is RepairState.DONE
