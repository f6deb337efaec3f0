"""Tests for the stages of changing a keyspace's n, r or w, and for what blocks each."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from kvnode.core.jobs.rebalance.blockers import waiting
from kvnode.core.jobs.rebalance.steps import due, is_moving
from kvnode.core.ring.changes import (
    AddNode,
    AlterKeyspace,
    CreateKeyspace,
    DropKeyspace,
    RemoveNode,
    SteerTransfers,
    TransferAction,
    changed,
)
from kvnode.core.ring.errors import InvalidChange
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView, MemberStatus
from kvnode.core.ring.topology import Keyspace, ReplicationSettings, Topology, TransferStage
from kvproto.formats.reasons import Reason
from tests.support.core.topologies import born

pytestmark = pytest.mark.slow

EVERYWHERE = frozenset(range(256))


def view(
    topology: Topology, *, lacks: Collection[int] = (), away: Collection[int] = ()
) -> ClusterView:
    """Return a view in which all nodes have finished comparing, except `lacks` and `away`."""
    here = [member.number for member in topology.members if member.number not in away]
    reported = {
        number: MemberStatus(topology.epoch, frozenset() if number in lacks else EVERYWHERE)
        for number in here
    }
    return ClusterView(reported, here)


def step(topology: Topology, seen: ClusterView | None = None) -> Topology:
    following = due(topology, seen or view(topology))
    assert following is not None
    assert following.epoch == topology.epoch + 1
    return following


def alter(topology: Topology, name: str = "default", **settings: int) -> Topology:
    return changed(topology, [AlterKeyspace(name, settings)], b"")


def keyspace(topology: Topology, name: str = "default") -> Keyspace:
    found = topology.keyspace(name)
    assert found is not None
    return found


def test_raising_n_takes_three_epochs_and_reads_use_the_old_n_until_data_is_copied() -> None:
    filling = alter(born(), n=5)
    one = keyspace(filling)
    assert (one.numbers, one.other, one.stage) == (
        ReplicationSettings(3, 2, 2),
        ReplicationSettings(5, 3, 3),
        TransferStage.FILLING,
    )
    assert {len(row) for row in filling.owner_numbers} == {5}
    assert is_moving(filling)
    newcomers = {each.owner for each in filling.terms}
    assert newcomers == {1, 2, 3, 4, 5}
    assert due(filling, view(filling, lacks=[4])) is None
    handed = step(filling)
    one = keyspace(handed)
    assert (one.numbers, one.other, one.stage) == (
        ReplicationSettings(5, 3, 3),
        ReplicationSettings(3, 2, 2),
        TransferStage.HANDING_OVER,
    )
    settled = step(handed)
    assert (keyspace(settled).numbers, keyspace(settled).other) == (
        ReplicationSettings(5, 3, 3),
        None,
    )
    assert not is_moving(settled)


def test_lowering_n_shortens_preference_lists_only_once_remaining_replicas_are_complete() -> None:
    before = born()
    filling = alter(before, n=1)
    assert keyspace(filling).other == ReplicationSettings(1, 1, 1)
    stays, goes = before.owner_numbers[0][0], before.owner_numbers[0][2]
    assert due(filling, view(filling, lacks=[stays])) is None
    handed = step(filling)
    assert handed.owner_numbers == before.owner_numbers
    assert due(handed, view(handed, lacks=[stays])) is None, "it may have lost its disk"
    settled = step(handed)
    assert settled.owner_numbers == tuple(row[:1] for row in before.owner_numbers)
    assert goes not in settled.owner_numbers[0]


def test_old_settings_are_dropped_once_no_read_can_succeed_with_them() -> None:
    handed = step(alter(born(), n=5))
    behind = view(handed).statuses | {1: MemberStatus(handed.epoch - 1, EVERYWHERE)}
    assert due(handed, ClusterView(behind, range(1, 6))) is not None, "one of three is no r = 2"
    behind |= {2: MemberStatus(handed.epoch - 1, EVERYWHERE)}
    assert due(handed, ClusterView(behind, range(1, 6))) is None
    (line,) = waiting(handed, ClusterView(behind, range(1, 6)))
    assert line.startswith("n1 and n2 may not have the new settings of keyspace default yet")


@pytest.mark.parametrize(
    ("before", "after", "is_staged"),
    [
        ((3, 2, 2), (3, 2, 3), True),  # otherwise too few exchanges would prove a replica
        ((3, 2, 3), (3, 2, 2), False),
        ((3, 1, 3), (3, 2, 2), True),  # an outdated node would read only one replica
        ((3, 2, 2), (3, 3, 1), True),
        ((3, 2, 2), (3, 1, 3), True),
        ((3, 2, 2), (3, 3, 2), False),
        ((3, 1, 1), (3, 2, 1), False),  # neither setting guarantees that reads see writes
        ((3, 2, 2), (3, 1, 1), True),
    ],
)
def test_r_and_w_change_immediately_only_if_mixing_old_and_new_is_safe(
    before: tuple[int, int, int], after: tuple[int, int, int], is_staged: bool
) -> None:
    n, r, w = before
    topology = born(5, Keyspace(name="default", n=n, r=r, w=w))
    now = keyspace(alter(topology, r=after[1], w=after[2]))
    assert (now.other is not None) is is_staged
    assert (now.other or now.numbers) == ReplicationSettings(*after)


def test_existing_replicas_are_awaited_only_if_they_may_lack_required_writes() -> None:
    more = alter(born(6), n=5)
    row = more.owner_numbers[0]
    assert row[0] not in {
        number for at, number in replication_change.awaited(more, keyspace(more)) if not at
    }
    stricter = alter(born(), r=1, w=3)
    assert due(stricter, view(stricter, lacks=[1])) is None


def test_cancelled_replication_change_restores_the_old_settings() -> None:
    before = born()
    back = changed(alter(before, n=5), [SteerTransfers(TransferAction.CANCEL)], b"")
    assert back.owner_numbers == before.owner_numbers
    assert (keyspace(back).numbers, keyspace(back).other, back.terms) == (
        ReplicationSettings(3, 2, 2),
        None,
        (),
    )
    assert not is_moving(back)
    handed = step(alter(before, n=5))
    on = changed(handed, [SteerTransfers(TransferAction.CANCEL)], b"")
    assert keyspace(on).other is not None, "reads go by the new numbers already"


def test_paused_replication_change_keeps_the_old_settings() -> None:
    paused = changed(alter(born(), n=5), [SteerTransfers(TransferAction.PAUSE)], b"")
    assert due(paused, view(paused)) is None
    assert waiting(paused, view(paused))[0].startswith("paused: keyspace default keeps its n")
    resumed = changed(paused, [SteerTransfers(TransferAction.RESUME)], b"")
    assert keyspace(step(resumed)).n == 5
    assert not resumed.goals


def test_replication_change_and_rebalancing_exclude_each_other() -> None:
    filling = alter(born(), n=5)
    message = r"default is being altered \(n = 3 becomes 5, r = 2 becomes 3 and w = 2 becomes 3\)"
    for change in (AddNode("n6", "a:6"), RemoveNode("n1"), AlterKeyspace("default", {"n": 4})):
        with pytest.raises(InvalidChange, match=message):
            changed(filling, [change], b"")
    assert keyspace(alter(filling, n=5)) == keyspace(filling), "asked for again"
    growing = changed(born(), [AddNode("n6", "a:6")], b"")
    with pytest.raises(InvalidChange, match="during rebalancing"):
        changed(born(), [AddNode("n6", "a:6"), AlterKeyspace("default", {"n": 5})], b"")
    with pytest.raises(InvalidChange) as refused:
        alter(growing, n=5)
    assert refused.value.reason is Reason.CHANGE_IN_PROGRESS


def test_other_settings_and_keyspaces_can_change_during_a_replication_change() -> None:
    filling = changed(alter(born(), n=5), [AlterKeyspace("default", {"ttl_s": 60})], b"")
    assert (keyspace(filling).ttl_s, keyspace(filling).stage) == (60, TransferStage.FILLING)
    more = changed(filling, [CreateKeyspace("carts", {})], b"")
    assert keyspace(step(more)).n == 5


def test_replication_change_does_not_wait_for_a_lost_node() -> None:
    lost = RemoveNode("n5", lost=True)
    filling = alter(born(6), n=4)
    back = changed(filling, [lost], b"")
    assert (keyspace(back).n, keyspace(back).other) == (3, None)
    handed = step(filling)
    on = changed(handed, [lost], b"")
    assert keyspace(on).n == 4
    ended = step(on, view(on))
    assert keyspace(ended).other is None


def test_majority_quorums_scale_with_n_but_unsafe_r_and_w_must_be_given_explicitly() -> None:
    assert keyspace(alter(born(), n=5)).other == ReplicationSettings(5, 3, 3)
    all_written = born(5, Keyspace(name="default", r=1, w=3))
    with pytest.raises(
        InvalidChange, match="reads with r = 1 could miss writes with w = 3; give r and w"
    ):
        alter(all_written, n=4)
    assert keyspace(alter(all_written, n=4, r=1, w=4)).other == ReplicationSettings(4, 1, 4)


def test_replica_of_other_keyspaces_is_pending_only_for_the_altered_one() -> None:
    one = Keyspace(name="one", n=1, r=1, w=1)
    filling = alter(born(5, Keyspace(name="default"), one), "one", n=2)
    second = filling.owner_numbers[7][1]
    assert (7, 2) in [*replication_change.new_to(filling, second)]
    assert filling.terms == (), "it counts in the others as before"
    assert {*replication_change.new_to(filling, filling.owner_numbers[7][0])}.isdisjoint({(7, 2)})
    assert [*replication_change.new_to(step(filling), second)] == []


def test_dropping_a_keyspace_ends_its_replication_change() -> None:
    filling = alter(
        born(5, Keyspace(name="default"), Keyspace(name="one", n=1, r=1, w=1)), "one", n=5
    )
    gone = changed(filling, [DropKeyspace("one")], b"")
    assert (gone.dropped[0].n, len(gone.owner_numbers[0])) == (5, 3)
    assert not is_moving(gone)
