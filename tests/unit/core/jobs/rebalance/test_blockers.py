"""Tests for the messages that tell an operator what rebalancing is waiting for."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.jobs.rebalance.blockers import waiting
from kvnode.core.jobs.rebalance.steps import due
from kvnode.core.ring.changes import (
    AddNode,
    RemoveNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.topology import Keyspace, Topology
from tests.support.core.topologies import born, changed_in_one_group, seen, settled, steps

GB = 10**9
JOINING = changed_in_one_group(born(), AddNode("n6", "a:6"))


def filling() -> Topology:
    return due(JOINING, seen(JOINING)) or JOINING


def unproven(topology: Topology) -> ClusterView:
    view = seen(topology)
    reported = {number: each._replace(proven=frozenset()) for number, each in view.statuses.items()}
    return replace(view, statuses=reported)


def test_no_blockers_if_nothing_moves_or_every_step_is_due() -> None:
    assert waiting(born(), seen(born())) == ()
    assert waiting(JOINING, seen(JOINING)) == ()


def test_unreachable_pending_replica_is_named_with_the_remedies() -> None:
    text = (
        "n6 is unreachable, which blocks 128 partitions: start it or fix the fault that "
        "`kvnode status` shows, or run `kvnode transfers "
        "--cancel`; only if its disk is permanently lost, run `kvnode remove n6 --lost`"
    )
    assert waiting(JOINING, seen(JOINING, away=[6])) == (text,)
    assert waiting(filling(), seen(filling(), away=[6])) == (text,)


def test_streaming_pending_replica_is_shown_with_its_remaining_partitions() -> None:
    assert waiting(filling(), unproven(filling())) == ("n6 has 128 partitions left to receive",)


def test_pending_replica_without_disk_space_is_named_with_the_sizes() -> None:
    full = seen(JOINING, copy_bytes=12 * GB // 10, free_bytes=9 * GB // 10)
    (line,) = waiting(JOINING, full)
    first = JOINING.goals[0].partition
    assert line == (
        f"n6 has too little free space for partition {first} (1.2 GB): 900.0 MB "
        f"free, which blocks 128 partitions"
    )


def test_paused_rebalancing_shows_how_to_resume() -> None:
    paused = changed(JOINING, [SteerTransfers(TransferAction.PAUSE)], b"")
    line = "paused: 128 partitions will move after `kvnode transfers --resume`"
    assert waiting(paused, seen(paused)) == (line,)


def test_under_replicated_partitions_are_reported_after_a_cancelled_transfer() -> None:
    few = changed(born(3), [RemoveNode("n3", lost=True)], b"lost")
    while (following := due(few, seen(few))) is not None:
        few = following
    assert waiting(few, seen(few)) == (), "nobody could hold them"
    joining = changed(few, [AddNode("n4", "a:4")], b"")
    cancelled = changed(joining, [SteerTransfers(TransferAction.CANCEL)], b"")
    line = "256 partitions with missing replicas: run `kvnode transfers --resume` to create them"
    assert waiting(cancelled, seen(cancelled)) == (line,)
    resumed = changed(cancelled, [SteerTransfers(TransferAction.RESUME)], b"")
    assert len(resumed.goals) == 256


def test_missing_replicas_of_a_keyspace_with_a_smaller_n_are_reported() -> None:
    narrow = Keyspace(name="narrow", n=2, w=2, r=1)
    loss = RemoveNode("n3", lost=True)
    lost = changed(born(3, Keyspace(name="default"), narrow), [loss], b"")
    few = settled(lost, SteerTransfers(TransferAction.CANCEL))
    lacking = sum(len(few.current_replicas(each, 2)) == 1 for each in range(few.partitions))
    (line,) = waiting(few, seen(few))
    assert line.startswith(f"{lacking} partitions with missing replicas: ")
    for remedy in (AddNode("n4", "a:4"), SteerTransfers(TransferAction.RESUME)):
        more = settled(few, remedy)
        assert waiting(more, seen(more)) == ()
        assert all(len(more.current_replicas(each, 2)) == 2 for each in range(more.partitions))


def test_old_replicas_that_may_not_know_the_new_topology_are_named() -> None:
    handed = due(filling(), seen(filling()))
    assert handed is not None
    lines = waiting(handed, seen(handed, away=[1, 2]))
    assert any(line.startswith("n1 and n2 may not know the new replicas of ") for line in lines)


def test_leaving_node_that_may_still_have_data_is_reported() -> None:
    leaving = changed(JOINING, [RemoveNode("n6")], b"")
    view = seen(leaving)
    keeps = {**view.statuses, 6: view.statuses[6]._replace(keeps=True)}
    (line,) = waiting(leaving, replace(view, statuses=keeps))
    assert line == "n6 will leave once it has handed its remaining data over"
    (line,) = waiting(leaving, seen(leaving, away=[6]))
    assert line == (
        "n6 is unreachable and may hold data that other nodes need: start it or fix the fault "
        "that `kvnode status` shows; only if its disk is "
        "permanently lost, run `kvnode remove n6 --lost`"
    )


def test_leaving_node_needed_for_a_majority_is_reported() -> None:
    leaving = steps(changed(born(), [RemoveNode("n5")], b""))[-2]
    (line,) = waiting(leaving, seen(leaving, away=[1, 2]))
    assert line.startswith(
        "n5 cannot leave until a majority of the remaining members is reachable: start"
    )
