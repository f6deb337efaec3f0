"""What waits, and for whom: the lines that people read."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.rebalance.blockers import waiting
from kvnode.core.rebalance.steps import due
from kvnode.core.ring.changes import (
    AddNode,
    RemoveNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.topology import Keyspace, Topology
from tests.support.movers import born, seen, settled, steps

GB = 10**9
JOINING = changed(born(), [AddNode("n6", "a:6")], b"")


def filling() -> Topology:
    return due(JOINING, seen(JOINING)) or JOINING


def unproven(topology: Topology) -> ClusterView:
    view = seen(topology)
    told = {number: each._replace(proven=frozenset()) for number, each in view.standings.items()}
    return replace(view, standings=told)


def test_nothing_waits_where_nothing_moves_or_all_is_due() -> None:
    assert waiting(born(), seen(born())) == ()
    assert waiting(JOINING, seen(JOINING)) == ()


def test_a_newcomer_that_is_away_is_named_with_the_ways_out() -> None:
    text = (
        "n6 is unreachable, which blocks 128 partitions: start it, or run `kvnode transfers "
        "--cancel`; only if its disk is permanently lost, run `kvnode remove n6 --lost`"
    )
    assert waiting(JOINING, seen(JOINING, away=[6])) == (text,)
    assert waiting(filling(), seen(filling(), away=[6])) == (text,)


def test_a_newcomer_that_is_at_work_says_how_much_is_left() -> None:
    assert waiting(filling(), unproven(filling())) == ("n6 has 128 partitions left to receive",)


def test_a_newcomer_without_room_is_named_with_what_it_lacks() -> None:
    full = seen(JOINING, copy_bytes=12 * GB // 10, free_bytes=9 * GB // 10)
    (line,) = waiting(JOINING, full)
    first = JOINING.goals[0].partition
    assert line == (
        f"n6 has too little disk space for partition {first} (1.2 GB): 900.0 MB "
        f"free, which blocks 128 partitions"
    )


def test_what_is_paused_says_how_it_goes_on() -> None:
    paused = changed(JOINING, [SteerTransfers(TransferAction.PAUSE)], b"")
    line = "paused: 128 partitions will move after `kvnode transfers --resume`"
    assert waiting(paused, seen(paused)) == (line,)


def test_copies_that_were_lost_and_are_made_no_more_since_that_was_cancelled_have_a_line() -> None:
    few = changed(born(3), [RemoveNode("n3", lost=True)], b"lost")
    while (following := due(few, seen(few))) is not None:
        few = following
    assert waiting(few, seen(few)) == (), "nobody could hold them"
    joining = changed(few, [AddNode("n4", "a:4")], b"")
    cancelled = changed(joining, [SteerTransfers(TransferAction.CANCEL)], b"")
    line = (
        "256 partitions with fewer than 3 replicas: run `kvnode transfers --resume` to create them"
    )
    assert waiting(cancelled, seen(cancelled)) == (line,)
    resumed = changed(cancelled, [SteerTransfers(TransferAction.RESUME)], b"")
    assert len(resumed.goals) == 256


def test_a_lost_ones_place_that_only_a_new_node_takes_has_a_line() -> None:
    narrow = Keyspace(name="narrow", n=2, w=2, r=1)
    few = settled(born(3, Keyspace(name="default"), narrow), RemoveNode("n3", lost=True))
    lacking = sum(len(few.row(each, 2)) == 1 for each in range(few.partitions))
    (line,) = waiting(few, seen(few))
    assert line.startswith(f"{lacking} partitions of keyspace narrow with fewer than 2 replicas: ")
    more = settled(few, AddNode("n4", "a:4"))
    assert waiting(more, seen(more)) == ()
    assert all(len(more.row(each, 2)) == 2 for each in range(more.partitions))


def test_old_owners_that_may_still_read_by_the_old_row_are_named() -> None:
    handed = due(filling(), seen(filling()))
    assert handed is not None
    lines = waiting(handed, seen(handed, away=[1, 2]))
    assert any(line.startswith("n1 and n2 may not know the new replicas of ") for line in lines)


def test_who_leaves_and_keeps_something_says_so() -> None:
    leaving = changed(JOINING, [RemoveNode("n6")], b"")
    view = seen(leaving)
    keeps = {**view.standings, 6: view.standings[6]._replace(keeps=True)}
    (line,) = waiting(leaving, replace(view, standings=keeps))
    assert line == "n6 will leave once it has handed its remaining data over"
    (line,) = waiting(leaving, seen(leaving, away=[6]))
    assert line == (
        "n6 is unreachable and may hold data that other nodes need: start it; only if its disk is "
        "permanently lost, run `kvnode remove n6 --lost`"
    )


def test_who_leaves_and_is_needed_for_a_majority_says_so() -> None:
    leaving = steps(changed(born(), [RemoveNode("n5")], b""))[-2]
    (line,) = waiting(leaving, seen(leaving, away=[1, 2]))
    assert line.startswith(
        "n5 cannot leave until a majority of the remaining members is reachable: start"
    )
