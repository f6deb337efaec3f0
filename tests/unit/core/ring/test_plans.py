"""Tests for a plan's estimates of moved replicas, bytes, time and disk space, and its warnings."""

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
from kvnode.core.ring.membership import SteerTransfers, TransferAction
from kvnode.core.ring.plans import NodePlan, Plan, plan
from kvnode.core.ring.topology import Consistency, Keyspace, Resolve, Topology
from tests.support.core.topologies import born, born_in_regions, changed_in_one_group, seen, settled

GB = 10**9


ONE = 81_000_000
"""The size of one partition replica, in bytes."""
SIX = AddNode("n6", "a:6")


def view(topology: Topology, *, free: int = 100 * GB) -> ClusterView:
    """Return a cluster view that includes a sixth node waiting to join."""
    known = seen(topology, copy_bytes=ONE, free_bytes=100 * GB)
    statuses = {**known.statuses, 6: MemberStatus(0, free_bytes=free)}
    return ClusterView(statuses, [*known.up, 6])


def test_swapping_one_node_for_another_moves_only_the_old_nodes_replicas() -> None:
    found = plan(born(), [RemoveNode("n4"), SIX], view(born()))
    assert (found.epoch, found.copies, found.copies_total) == (1, 153, 768)
    assert found.bytes == 153 * ONE  # 12.4 GB
    assert (found.seconds_idle, found.seconds_busy) == (461, 2_481)
    nodes = {each.node: each for each in found.nodes}
    assert nodes["n4"] == NodePlan("n4", 153, 0, 0, 100 * GB + 153 * ONE)
    assert nodes["n6"] == NodePlan("n6", 0, 153, 153 * ONE, 100 * GB - 153 * ONE)
    assert nodes["n1"] == NodePlan("n1", 154, 154, 0, 100 * GB)
    assert found.warnings == ("Tolerates 1 node failure during the move",)


def test_time_estimate_accounts_for_many_small_records() -> None:
    known = replace(view(born()), copy_s=5.0)
    assert plan(born(), [RemoveNode("n4"), SIX], known).seconds_idle == 2 + 153 * 5


def test_time_estimate_respects_the_configured_rate() -> None:
    known = replace(view(born()), transfer_bytes_per_s=ONE / 128)
    found = plan(born(), [RemoveNode("n4"), SIX], known)
    assert found.seconds_idle == found.seconds_busy == 2 + 153 * 128


def test_plan_without_enough_disk_space_is_refused_with_the_sizes() -> None:
    words = (
        "n6 has too little free space for the 10.4 GB that it would receive: 13.0 "
        "GB free, 14.0 GB needed"
    )
    with pytest.raises(InvalidChange, match=words):
        plan(born(), [SIX], view(born(), free=13 * GB))


def test_creating_a_keyspace_moves_nothing() -> None:
    found = plan(born(), [CreateKeyspace("wide", {"n": 5})], view(born()))
    assert (found.copies, found.bytes, found.warnings) == (0, 0, ())


def test_plan_without_changes_shows_the_remaining_moves() -> None:
    joining = changed_in_one_group(born(), SIX)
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
def test_plan_warns_about_failure_tolerance_and_data_loss(
    changes: list[Change], words: list[str]
) -> None:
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
def test_recovery_plan_names_the_keyspaces_that_will_refuse_requests(
    numbers: dict[str, int], lost: int, words: tuple[str, ...]
) -> None:
    topology = born(5, Keyspace(name="default", n=3, **numbers))
    change = Recover(tuple(f"n{number}" for number in range(1, lost + 1)))
    found = plan(topology, [change], view(topology)).warnings
    reported = [each for each in found if "will refuse" in each]
    assert reported == ([NEEDS.format(*words)] if words else [])


def test_plan_warns_that_a_node_alone_in_its_rack_gets_every_partition() -> None:
    found = plan(born(), [SIX._replace(rack="b")], view(born()))
    assert {each.node: each.copies_after for each in found.nodes}["n6"] == 256
    assert found.warnings[0] == "n6 is alone in rack b, so it gets a replica of every partition"


def test_paused_plan_says_whether_any_replica_is_created_now() -> None:
    paused = changed(born(), [SteerTransfers(TransferAction.PAUSE)], b"")
    for is_lost in (False, True):
        warnings = plan(paused, [RemoveNode("n5", lost=is_lost)], view(paused)).warnings
        (pause,) = [each for each in warnings if "--resume" in each]
        assert ("n5 are replaced now" in pause) == is_lost


def test_paused_plan_says_so_while_n_changes() -> None:
    paused = changed(born(), [SteerTransfers(TransferAction.PAUSE)], b"")
    assert any("nothing moves" in each for each in alter(paused, n=2).warnings)
    raising = changed(paused, [AlterKeyspace("default", {"n": 4})], b"")
    warnings = plan(raising, [RemoveNode("n5", lost=True)], view(raising)).warnings
    assert any("n5 are replaced now" in each for each in warnings)


def test_plan_that_lowers_n_to_the_remaining_nodes_reports_no_shortage() -> None:
    alone = settled(born(3), Recover(("n2", "n3")))
    assert [each for each in alter(alone, n=1).warnings if "Keyspace default" in each] == []


def test_unproven_replica_is_no_copy_of_a_lost_members_writes() -> None:
    topology, known = born(), view(born())
    shared = [at for at, owners in enumerate(topology.owner_numbers) if {1, 3} <= {*owners}]
    others = [at for at in topology.partitions_of(1) if at not in shared]

    def planned(unproven, change):
        status = known.statuses[1]._replace(unproven=frozenset(unproven))
        return plan(topology, [change], replace(known, statuses={**known.statuses, 1: status}))

    assert "Writes" not in planned(others, RemoveNode("n3", lost=True)).warnings[0]
    with pytest.raises(InvalidChange, match=f"partitions {shared[0]}, where n1 may be missing"):
        planned(shared[:1], RemoveNode("n3", lost=True))
    (warning, *_) = planned(shared, Recover(("n3",))).warnings
    assert warning == f"Writes that only n3 held in {len(shared)} partitions will be lost"


def test_plan_warns_if_a_lost_members_writes_may_remain_only_on_an_unreachable_node() -> None:
    def warnings(*away):
        return plan(born(), [RemoveNode("n1", lost=True)], seen(born(), away=away)).warnings

    assert "74 partitions may remain only on n2" in warnings(1, 2)[0]
    assert not any("may remain" in each for each in warnings(1))


def test_plan_names_unreachable_nodes() -> None:
    joining = changed_in_one_group(born(), SIX)
    warnings = plan(joining, [], seen(joining, away=[6, 1])).warnings
    assert warnings == (
        "n6 is unreachable: its new partitions will wait until it is back",
        "Tolerates no further node failure during the move",
    )
    strict = born(5, Keyspace(name="default", n=2))
    assert plan(strict, [SIX], view(strict)).warnings[-1] == (
        "Tolerates no node failure, as before: keyspace default needs every replica"
    )


def alter(topology: Topology, name: str = "default", **numbers: int) -> Plan:
    return plan(topology, [AlterKeyspace(name, numbers)], view(topology))


def test_raising_n_moves_data_and_lowering_n_moves_none() -> None:
    more = alter(born(), n=4)
    assert (more.copies, more.copies_total, more.bytes) == (256, 1_024, 256 * ONE)
    assert sum(each.copies_after - each.copies_before for each in more.nodes) == 256
    assert more.warnings == ("Tolerates 1 node failure during the move",)
    fewer = alter(born(), n=2)
    assert (fewer.copies, fewer.copies_total) == (0, 512)
    assert fewer.warnings == ("256 partition replicas of keyspace default will be removed",)
    assert alter(born(), r=3, w=1).copies == 0


def test_estimates_for_one_of_several_keyspaces_are_marked_as_upper_bounds() -> None:
    two = born(5, Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1))
    tight = view(two, free=13 * GB)
    found = plan(two, [AlterKeyspace("one", {"n": 3})], tight)
    assert found.copies == 512
    assert "Sizes and times are upper bounds, because they include all keyspaces" in found.warnings


def test_plan_names_an_unreachable_node_that_blocks_a_replication_change() -> None:
    known = replace(view(born()), up=[1, 2, 3, 4])
    found = plan(born(), [AlterKeyspace("default", {"n": 2})], known)
    message = "n5 is unreachable: keyspace default keeps its n, r and w until it is back"
    assert message in found.warnings


def test_plan_warns_that_removing_a_lost_node_cancels_a_replication_change() -> None:
    filling = changed(born(), [AlterKeyspace("default", {"n": 4})], b"")
    found = plan(filling, [RemoveNode("n5", lost=True)], view(filling))
    assert (
        "The change of n, r or w of keyspace default is cancelled: repeat it afterwards"
        in found.warnings
    )


@pytest.mark.parametrize(
    ("level", "away", "expected"),
    [
        ("global", [], "3 node failures during the move"),
        ("local", [], "1 node failure during the move; only local requests in region ap need"),
        ("local", [7], "1 node failure during the move;"),
        ("local", [4], "no further node failure"),
        ("each", [], "1 node failure during the move, but none in region ap, where keyspace"),
    ],
)
def test_a_region_with_one_replica_does_not_hide_what_the_others_tolerate(level, away, expected):
    keyspace = Keyspace(name="default", consistency=Consistency(level), resolve=Resolve.NEWEST)
    before = born_in_regions(keyspace, eu=3, us=3, ap=1)
    joining = changed(before, [AddNode("n8", "a:8", region="eu")], b"")
    found = plan(joining, [], seen(joining, away=away))
    assert found.warnings[-1].startswith(f"Tolerates {expected}")
