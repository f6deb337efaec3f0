"""Tests that topology changes are applied once despite failures, and reported truthfully."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.features import FeatureLevel, PeerLevels
from kvnode.core.paxos.enabling import ENABLING_ID
from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.ring.ballots import BallotKind
from kvnode.core.ring.changes import (
    FLUSH_ID_PREFIX,
    AddNode,
    AlterKeyspace,
    Change,
    CreateKeyspace,
    DropKeyspace,
    EnableConditionalWrites,
    FlushKeyspaces,
    Recover,
    RemoveNode,
)
from tests.support.paxos_group import PaxosGroup

CARTS = CreateKeyspace("carts", {})


def names(group: PaxosGroup) -> list[list[str]]:
    return [[one.name for one in member.topology.keyspaces] for member in group.members.values()]


def test_any_member_can_make_a_change_and_all_learn_it() -> None:
    group = PaxosGroup(3)
    outcomes = group.propose(2, b"id", CARTS)
    group.settle()
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 2)]
    group.send_topology(2, 1)
    group.send_topology(2, 3)
    assert names(group) == [["default", "carts"]] * 3


def test_concurrent_changes_are_applied_in_successive_epochs() -> None:
    group = PaxosGroup(5)
    one = group.propose(1, b"one", CARTS)
    other = group.propose(4, b"two", CreateKeyspace("visits", {}))
    group.settle()
    assert {each.result for each in (*one, *other)} == {ProposalResult.MADE}
    assert sorted(each.epoch for each in (*one, *other)) == [2, 3]
    assert len(group.decided) == 3


def test_change_retried_with_the_same_id_is_applied_once() -> None:
    group = PaxosGroup(3)
    group.propose(1, b"id", CARTS)
    group.settle(1)
    group.send_topology(1, 3)
    again = group.propose(3, b"id", CARTS)
    group.settle(1)
    assert [(one.result, one.epoch) for one in again] == [(ProposalResult.MADE, 2)]
    assert len(group.decided) == 2


def test_accepted_change_is_completed_by_the_next_proposer() -> None:
    group = PaxosGroup(3)
    group.propose(1, b"id", CARTS)
    # All nodes accept, but the proposer is killed before it learns of that.
    group.settle(0.2, is_delivered=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    group.stop(1)
    group.in_flight.clear()
    outcomes = group.propose(2, b"other", CreateKeyspace("visits", {}))
    group.settle()
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]
    assert [one.name for one in group.members[2].topology.keyspaces] == [
        "default",
        "carts",
        "visits",
    ]


@pytest.mark.parametrize("change", [CARTS, Recover(())])
def test_acceptors_with_slow_disks_still_reach_agreement(change: Change) -> None:
    """Each message takes longer than the proposer's initial timeout."""
    group = PaxosGroup(3)
    if isinstance(change, Recover):
        group.wipe(2)
        group.wipe(3)
    outcomes = group.propose(1, b"id", change, s=20)
    group.settle(20, late_s=0.4)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_minority_changes_nothing_and_reports_how_many_members_are_reachable() -> None:
    group = PaxosGroup(5)
    for number in (3, 4, 5):
        group.stop(number)
    outcomes = group.propose(1, b"id", CARTS)
    group.settle(6)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why == "no majority: 2 of 5 members are reachable, 3 are needed"
    assert len(group.decided) == 1


def test_just_restarted_member_delays_its_vote_so_peers_can_detect_a_stale_store() -> None:
    group = PaxosGroup(3)
    group.propose(1, b"first", CARTS)
    group.settle()
    group.send_topology(1, 2)
    group.stop(3)
    group.stop(2)
    group.start(2)
    outcomes = group.propose(1, b"id", CreateKeyspace("visits", {}), s=10)
    group.settle(1.9)
    assert outcomes == []
    group.settle(4)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_timeout_in_the_accept_phase_is_uncertain_and_a_retry_completes_it() -> None:
    group = PaxosGroup(3)
    outcomes = group.propose(1, b"id", CARTS, s=1.0)
    group.settle(2, is_delivered=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    assert [one.result for one in outcomes] == [ProposalResult.UNCERTAIN]
    again = group.propose(2, b"id", CARTS)
    group.settle()
    assert [(one.result, one.epoch) for one in again] == [(ProposalResult.MADE, 2)]


@pytest.mark.parametrize(
    ("change", "epoch", "fate"),
    [
        (CreateKeyspace("default", {}), 0, ProposalResult.IMPOSSIBLE),
        (DropKeyspace("carts"), 0, ProposalResult.UNKNOWN),
        (CARTS, 7, ProposalResult.UNAVAILABLE),
    ],
)
def test_impossible_change_fails_quickly_with_a_reason(
    change: CreateKeyspace, epoch: int, fate: ProposalResult
) -> None:
    group = PaxosGroup(3)
    outcomes = group.propose(1, b"id", change, epoch=epoch)
    group.settle(0.4)
    assert [one.result for one in outcomes] == [fate]
    assert outcomes[0].why


def test_outdated_member_catches_up_instead_of_rejecting_a_valid_change() -> None:
    group = PaxosGroup(3)
    group.stop(3)
    group.propose(1, b"id", CARTS)
    group.settle(1)
    group.start(3)
    outcomes = group.propose(3, b"drop", DropKeyspace("carts"))
    group.turn(3)
    assert (group.members[3].topology.epoch, outcomes) == (1, [])
    group.settle(2)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_plan_stays_valid_across_rebalancing_steps_but_not_across_other_changes() -> None:
    group = PaxosGroup(3)
    group.propose(1, b"grow", AddNode("n4", "127.0.0.1:7004"))
    group.settle(1)
    member = group.members[1]
    assert member.proposer is not None
    member.proposer.propose(replace(member.topology, epoch=3))  # a rebalancing step
    group.settle(1)
    assert member.topology.epoch == 3
    planned = group.propose(1, b"one", CARTS, epoch=2)
    group.settle(1)
    assert [(one.result, one.epoch) for one in planned] == [(ProposalResult.MADE, 4)]
    late = group.propose(1, b"two", DropKeyspace("carts"), epoch=3)
    group.settle(1)
    assert [one.result for one in late] == [ProposalResult.STALE]
    assert "(it changed in epoch 4, and the plan is from epoch 3)" in late[0].why


def test_plan_stays_valid_when_conditional_writes_are_enabled():
    group = PaxosGroup(3)
    group.propose(1, ENABLING_ID, EnableConditionalWrites())
    group.settle(1)
    planned = group.propose(1, b"one", CARTS, epoch=1)
    group.settle(1)
    assert [(one.result, one.epoch) for one in planned] == [(ProposalResult.MADE, 3)]
    assert group.members[1].topology.has_conditional_writes


def test_plan_stays_valid_after_a_flush():
    group = PaxosGroup(3)
    group.propose(1, FLUSH_ID_PREFIX + b"1", FlushKeyspaces(("default",)))
    group.settle(1)
    planned = group.propose(1, b"one", CARTS, epoch=1)
    group.settle(1)
    assert [(one.result, one.epoch) for one in planned] == [(ProposalResult.MADE, 3)]


def test_wiped_member_votes_again_once_the_topology_has_its_new_store_id() -> None:
    group = PaxosGroup(3)
    group.wipe(3)
    group.settle(2)
    voters = {member.topology.by_number(3).voter for member in group.members.values()}  # type: ignore[union-attr]
    proposer = group.members[3].proposer
    assert proposer is not None
    assert voters >= {proposer.voter.store_id}
    group.send_topology(1, 2)
    group.send_topology(1, 3)
    group.stop(1)
    outcomes = group.propose(2, b"id", CARTS)
    group.settle()
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_dead_joining_nodes_do_not_block_changes() -> None:
    group = PaxosGroup(3)
    group.propose(1, b"grow", *(AddNode(f"n{n}", f"127.0.0.1:{7000 + n}") for n in (4, 5, 6)))
    group.settle(1)
    outcomes = group.propose(1, b"id", CARTS)
    group.settle(1)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_nothing_is_proposed_while_a_member_may_run_an_older_version() -> None:
    group = PaxosGroup(3)
    for member in group.members.values():
        member.peer_levels = PeerLevels(member.number)
        member.proposer = Proposer(
            member.number, member.number, member.topology, member.peer_levels
        )
    for here in (1, 2):
        group.meet(group.members[here], group.members[3 - here])
    outcomes = group.propose(1, b"id", CARTS, s=1.0)
    group.settle(2)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.startswith("n3 may run an older version")


def test_first_change_can_remove_a_lost_node_whose_version_is_unknown() -> None:
    group = PaxosGroup(5)
    for number in range(1, 6):
        group.stop(number)
    for number in (1, 3, 4, 5):
        group.start(number)
    others = group.propose(1, b"other", CARTS, s=1.0)
    group.settle(2)
    outcomes = group.propose(1, b"id", RemoveNode("n2", lost=True, accepts_loss=True))
    group.settle(2)
    assert [one.result for one in (*others, *outcomes)] == [
        ProposalResult.UNAVAILABLE,
        ProposalResult.MADE,
    ]


def test_nothing_is_proposed_after_a_member_is_downgraded() -> None:
    group = PaxosGroup(3)
    group.members[1].peer_levels.record(3, FeatureLevel.V0_1)
    outcomes = group.propose(1, b"id", CARTS, s=1.0)
    group.settle(2)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]


def test_isolation_is_turned_off_only_when_every_member_knows_the_setting() -> None:
    group = PaxosGroup(3)
    changes = CARTS, AlterKeyspace("carts", {"isolate_commands": False})
    group.members[1].peer_levels.record(3, FeatureLevel.V0_3)
    refused = group.propose(1, b"early", *changes)
    group.settle()
    assert [one.result for one in refused] == [ProposalResult.UNAVAILABLE]
    assert "0.4.0 or later on every node: upgrade or start n3" in refused[0].why
    assert names(group) == [["default"]] * 3

    group.members[1].peer_levels.record(3, FeatureLevel.V0_4)
    group.propose(1, b"late", *changes)
    group.settle()
    assert [one.isolate_commands for one in group.members[1].topology.keyspaces] == [True, False]
