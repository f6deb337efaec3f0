"""What a plan says of copies, bytes, time, room and risks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.ring.changes import (
    AddNode,
    AlterKeyspace,
    Change,
    CreateKeyspace,
    InvalidChange,
    Recover,
    RemoveNode,
    ReplaceNode,
    changed,
)
from kvnode.core.ring.member_status import ClusterView, MemberStatus
from kvnode.core.ring.plans import NodePlan, Plan, plan
from kvnode.core.ring.topology import Keyspace, Topology
from tests.support.movers import born, seen

GB = 10**9


ONE = 81_000_000
"""Bytes of a copy."""
SIX = AddNode("n6", "a:6")


def view(topology: Topology, *, free: int = 100 * GB) -> ClusterView:
    """Return how things stand with a sixth node that waits to join."""
    known = seen(topology, copy_bytes=ONE, free_bytes=100 * GB)
    standings = {**known.standings, 6: MemberStatus(0, free_bytes=free)}
    return ClusterView(standings, [*known.up, 6])


def test_one_for_one_moves_what_the_old_one_held() -> None:
    found = plan(born(), [RemoveNode("n4"), SIX], view(born()))
    assert (found.epoch, found.copies, found.copies_total) == (1, 153, 768)
    assert found.bytes == 153 * ONE  # 12.4 GB
    assert (found.seconds_idle, found.seconds_busy) == (461, 2_481)
    nodes = {each.node: each for each in found.nodes}
    assert nodes["n4"] == NodePlan("n4", 153, 0, 0, 100 * GB + 153 * ONE)
    assert nodes["n6"] == NodePlan("n6", 0, 153, 153 * ONE, 100 * GB - 153 * ONE)
    assert nodes["n1"] == NodePlan("n1", 154, 154, 0, 100 * GB)
    assert found.warnings == ("Tolerates 1 node failure during the move",)


def test_many_small_records_take_longer_than_their_bytes() -> None:
    known = replace(view(born()), copy_s=5.0)
    assert plan(born(), [RemoveNode("n4"), SIX], known).seconds_idle == 2 + 153 * 5


def test_what_does_not_fit_is_refused_with_figures() -> None:
    words = (
        "n6 has too little disk space for the 10.4 GB that it would receive: 13.0 "
        "GB free, 14.0 GB needed"
    )
    with pytest.raises(InvalidChange, match=words):
        plan(born(), [SIX], view(born(), free=13 * GB))


def test_keyspaces_move_nothing() -> None:
    found = plan(born(), [CreateKeyspace("wide", {"n": 5})], view(born()))
    assert (found.copies, found.bytes, found.warnings) == (0, 0, ())


def test_without_changes_it_is_what_is_left_to_move() -> None:
    joining = changed(born(), [SIX], b"")
    assert plan(joining, [], seen(joining)).copies == 128


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ([ReplaceNode("n2", "n6", "a:6")], ["Tolerates 1 node failure during the move"]),
        (
            [ReplaceNode("n2", "n6", "a:6", lost=True)],
            [
                "Undelivered hints on n2 will be lost",
                "Tolerates no further node failure during the move",
            ],
        ),
        (
            [RemoveNode("n1", lost=True, accepts_loss=True), RemoveNode("n2", lost=True)],
            [
                "Writes that only n1 and n2 held in 74 partitions will be lost",
                "Undelivered hints on n1 and n2 will be lost",
                "Tolerates no further node failure during the move",
            ],
        ),
    ],
    ids=["replaced", "lost", "two lost"],
)
def test_what_may_fail_meanwhile_is_told(changes: list[Change], words: list[str]) -> None:
    assert list(plan(born(), changes, view(born())).warnings) == words


NEEDS = "Keyspace default will refuse {}, which need {} left: {}add a node with `kvnode add`"


@pytest.mark.parametrize(
    ("numbers", "lost", "words"),
    [
        (
            {"r": 1, "w": 3},
            3,
            ("writes", "3 nodes while 2 are", "run `kvnode keyspace alter default --w 2`, or "),
        ),
        (
            {"r": 2, "w": 2},
            4,
            (
                "reads and writes",
                "2 nodes while 1 is",
                "run `kvnode keyspace alter default --r 1 --w 1`, or ",
            ),
        ),
        ({"r": 2, "w": 2}, 3, ()),
    ],
)
def test_a_recovery_says_which_keyspaces_refuse_then(
    numbers: dict[str, int], lost: int, words: tuple[str, ...]
) -> None:
    topology = born(5, Keyspace(name="default", n=3, **numbers))
    change = Recover(tuple(f"n{number}" for number in range(1, lost + 1)))
    found = plan(topology, [change], view(topology)).warnings
    told = [each for each in found if "will refuse" in each]
    assert told == ([NEEDS.format(*words)] if words else [])


def test_a_rack_of_its_own_makes_a_node_hold_everything_and_the_plan_says_so() -> None:
    found = plan(born(), [SIX._replace(rack="b")], view(born()))
    assert {each.node: each.copies_after for each in found.nodes}["n6"] == 256
    assert found.warnings[0] == "n6 is alone in rack b, so it gets a replica of every partition"


def test_who_does_not_answer_is_named() -> None:
    joining = changed(born(), [SIX], b"")
    warnings = plan(joining, [], seen(joining, away=[6, 1])).warnings
    assert warnings == (
        "n6 is unreachable: its new partitions will wait until it is back",
        "Tolerates no further node failure during the move",
    )
    strict = born(5, Keyspace(name="default", n=2))
    assert plan(strict, [SIX], view(strict)).warnings == (
        "Tolerates no node failure, as before: keyspace default needs every replica",
    )


def alter(topology: Topology, name: str = "default", **numbers: int) -> Plan:
    return plan(topology, [AlterKeyspace(name, numbers)], view(topology))


def test_more_copies_cost_what_they_take_and_fewer_nothing() -> None:
    more = alter(born(), n=4)
    assert (more.copies, more.copies_total, more.bytes) == (256, 1_024, 256 * ONE)
    assert sum(each.copies_after - each.copies_before for each in more.nodes) == 256
    assert more.warnings == ("Tolerates 1 node failure during the move",)
    fewer = alter(born(), n=2)
    assert (fewer.copies, fewer.copies_total) == (0, 512)
    assert fewer.warnings == ("256 partition replicas of keyspace default will be removed",)
    assert alter(born(), r=3, w=1).copies == 0


def test_how_much_one_keyspace_of_several_has_nobody_knows() -> None:
    two = born(5, Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    tight = view(two, free=13 * GB)
    found = plan(two, [AlterKeyspace("one", {"n": 3})], tight)
    assert found.copies == 512
    assert "Sizes and times are upper bounds, because they include all keyspaces" in found.warnings


def test_who_has_to_compare_and_is_away_is_named() -> None:
    known = replace(view(born()), up=[1, 2, 3, 4])
    found = plan(born(), [AlterKeyspace("default", {"n": 2})], known)
    told = "n5 is unreachable: keyspace default keeps its n, r and w until it is back"
    assert told in found.warnings


def test_who_is_lost_ends_what_waits_for_all() -> None:
    filling = changed(born(), [AlterKeyspace("default", {"n": 4})], b"")
    found = plan(filling, [RemoveNode("n5", lost=True)], view(filling))
    assert (
        "The change of n, r or w of keyspace default is cancelled: repeat it afterwards"
        in found.warnings
    )
