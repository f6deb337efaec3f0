"""Tests for manual repair: completion, cancellation and the choice of partitions."""

from __future__ import annotations

from kvnode.core.jobs.antientropy.repair import Repair, RepairPair, RepairPairState, RepairState
from kvnode.core.keys import Partition
from kvnode.core.settings import Limits
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.exchanges import keys_of, plant, run, three_owners, unlinked
from tests.unit.core.builders import NOW, WALL_MS, record, version

P, Q = Partition(0), Partition(1)
SELDOM = Limits(exchange_interval_ms=3_600_000)


def linked(nodes: int = 3) -> Cluster:
    """Return replicas that have finished their first round, with the next one an hour away."""
    cluster = unlinked(three_owners(nodes=nodes), SELDOM)
    for a in cluster.hosts:
        for b in range(a + 1, nodes + 1):
            cluster.connect(a, b)
    run(cluster, 5)
    cluster.sent.clear()
    return cluster


def spread(cluster: Cluster, partition: int, count: int, *, at: int = 1) -> None:
    """Store some keys on only one replica."""
    for number, key in enumerate(keys_of(partition, count)):
        plant(cluster[at], key, record(version(f"a{number + 1}", key=key)))


def repair_of(cluster: Cluster, number: int = 1) -> Repair:
    return Repair(cluster[number].background.schedule, cluster[number].background.holdings)


def poll(repair: Repair, cluster: Cluster) -> list[RepairPair]:
    return repair.poll(cluster.now, cluster.wall_ms)


def state_of(repair: Repair) -> RepairState:
    """Return the state without the type narrowing of earlier assertions."""
    return repair.state


def start(repair: Repair, cluster: Cluster, *partitions: int) -> None:
    repair.start(partitions, cluster.now, cluster.wall_ms)


def test_repair_state_is_initially_none() -> None:
    repair = repair_of(linked())
    assert repair.poll(NOW, WALL_MS) == []
    assert (repair.state, repair.began_ms, repair.ended_ms) == (RepairState.NONE, 0, 0)


def test_repair_starts_immediately_and_reports_the_repaired_keys() -> None:
    cluster = linked()
    spread(cluster, P, 12)
    repair = repair_of(cluster)
    start(repair, cluster)
    assert {part.state for part in poll(repair, cluster)} == {RepairPairState.WAITING}
    run(cluster, 10)
    assert poll(repair, cluster) == [
        RepairPair(P, 2, RepairPairState.DONE, 12, 12),
        RepairPair(P, 3, RepairPairState.DONE, 12, 12),
        RepairPair(Q, 2, RepairPairState.DONE, 0, 0),
        RepairPair(Q, 3, RepairPairState.DONE, 0, 0),
    ]
    assert state_of(repair) is RepairState.DONE
    assert cluster[1].stored() == cluster[2].stored() == cluster[3].stored()


def test_repair_end_time_is_when_the_last_pair_converged_not_when_it_is_polled() -> None:
    cluster = linked(2)
    repair = repair_of(cluster)
    start(repair, cluster)
    began = repair.began_ms
    run(cluster, 600)
    poll(repair, cluster)
    assert began <= repair.ended_ms < began + 1_000


def test_exchanges_completed_before_the_repair_started_do_not_count() -> None:
    cluster = linked(2)
    assert cluster[1].background.schedule.progress.line(2, P).completed == 1
    repair = repair_of(cluster)
    start(repair, cluster)
    assert {part.state for part in poll(repair, cluster)} == {RepairPairState.WAITING}


def test_repair_can_be_limited_to_chosen_partitions() -> None:
    cluster = linked()
    repair = repair_of(cluster)
    start(repair, cluster, Q, 99)
    run(cluster, 3)
    assert [(part.partition, part.peer) for part in poll(repair, cluster)] == [(Q, 2), (Q, 3)]
    assert state_of(repair) is RepairState.DONE


def test_each_replica_pair_is_repaired_by_the_lower_numbered_node() -> None:
    cluster = linked()
    every = [
        (number, part.peer)
        for number in cluster.hosts
        for part in _started(repair_of(cluster, number), cluster)
        if part.partition == P
    ]
    assert every == [(1, 2), (1, 3), (2, 3)]


def _started(repair: Repair, cluster: Cluster) -> list[RepairPair]:
    start(repair, cluster)
    return poll(repair, cluster)


def test_repair_waits_for_an_unreachable_peer() -> None:
    cluster = linked()
    cluster.disconnect(1, 3)
    repair = repair_of(cluster)
    start(repair, cluster)
    run(cluster, 5)
    assert [(p.peer, p.state) for p in poll(repair, cluster) if p.partition == P] == [
        (2, RepairPairState.DONE),
        (3, RepairPairState.WAITING),
    ]
    assert state_of(repair) is RepairState.RUNNING
    cluster.connect(1, 3)
    run(cluster, 5)
    poll(repair, cluster)
    assert state_of(repair) is RepairState.DONE


def test_polling_a_repair_retries_aborted_exchanges() -> None:
    cluster = linked(2)
    spread(cluster, P, 3)
    cluster.drops = lambda *_: True
    repair = repair_of(cluster)
    start(repair, cluster)
    run(cluster, 30)
    assert poll(repair, cluster)[0].state is not RepairPairState.DONE
    cluster.drops = nothing
    for _ in range(10):
        run(cluster, 1)
        poll(repair, cluster)
    assert state_of(repair) is RepairState.DONE


def test_cancelled_repair_stops_and_resumes_where_it_left_off() -> None:
    cluster = linked(2)
    spread(cluster, Q, 5)
    repair = repair_of(cluster)
    start(repair, cluster)
    run(cluster, 0)  # roots are compared; the exchange of Q pauses for writes in flight
    assert [part.state for part in poll(repair, cluster)] == [
        RepairPairState.DONE,
        RepairPairState.RUNNING,
    ]
    began = repair.began_ms
    repair.cancel(WALL_MS)
    assert state_of(repair) is RepairState.CANCELLED
    assert repair.ended_ms == WALL_MS
    run(cluster, 60)
    assert cluster[2].stored() == {}
    assert [part.state for part in poll(repair, cluster)] == [
        RepairPairState.DONE,
        RepairPairState.WAITING,
    ]

    start(repair, cluster)
    assert (repair.state, repair.began_ms, repair.ended_ms) == (RepairState.RUNNING, began, 0)
    assert poll(repair, cluster)[0].state is RepairPairState.DONE
    run(cluster, 10)
    assert poll(repair, cluster)[1] == RepairPair(Q, 2, RepairPairState.DONE, 5, 5)
    assert state_of(repair) is RepairState.DONE


def test_repair_of_different_partitions_does_not_resume_the_cancelled_one() -> None:
    cluster = linked(2)
    repair = repair_of(cluster)
    start(repair, cluster, P)
    run(cluster, 3)
    repair.cancel(WALL_MS)
    start(repair, cluster, Q)
    assert poll(repair, cluster) == [RepairPair(Q, 2, RepairPairState.WAITING, 0, 0)]


def test_cancelling_a_repair_that_is_not_running_changes_nothing() -> None:
    cluster = linked(2)
    repair = repair_of(cluster)
    repair.cancel(WALL_MS)
    assert state_of(repair) is RepairState.NONE
    start(repair, cluster)
    run(cluster, 3)
    poll(repair, cluster)
    repair.cancel(WALL_MS)
    assert state_of(repair) is RepairState.DONE


def test_repair_completes_despite_a_replica_change() -> None:
    cluster = linked(2)
    run(cluster, 7_200)  # several rounds, so the count of completed exchanges is above 1
    repair = repair_of(cluster)
    start(repair, cluster)
    cluster[1].background.schedule.on_topology({P, Q})
    run(cluster, 3)
    poll(repair, cluster)
    assert state_of(repair) is RepairState.DONE
