"""Tests that topology changes are applied once despite failures, and reported truthfully."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.features import FeatureLevel, PeerLevels
from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.ring.ballots import BallotKind
from kvnode.core.ring.changes import (
    AddNode,
    Change,
    CreateKeyspace,
    DropKeyspace,
    Recover,
    RemoveNode,
)
from tests.support.council import Council

CARTS = CreateKeyspace("carts", {})


def names(council: Council) -> list[list[str]]:
    return [[one.name for one in seat.topology.keyspaces] for seat in council.seats.values()]


def test_any_member_can_make_a_change_and_all_learn_it() -> None:
    council = Council(3)
    outcomes = council.propose(2, b"id", CARTS)
    council.settle()
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 2)]
    council.tell(2, 1)
    council.tell(2, 3)
    assert names(council) == [["default", "carts"]] * 3


def test_concurrent_changes_are_applied_in_successive_epochs() -> None:
    council = Council(5)
    one = council.propose(1, b"one", CARTS)
    other = council.propose(4, b"two", CreateKeyspace("visits", {}))
    council.settle()
    assert {each.result for each in (*one, *other)} == {ProposalResult.MADE}
    assert sorted(each.epoch for each in (*one, *other)) == [2, 3]
    assert len(council.decided) == 3


def test_change_retried_with_the_same_id_is_applied_once() -> None:
    council = Council(3)
    council.propose(1, b"id", CARTS)
    council.settle(1)
    council.tell(1, 3)
    again = council.propose(3, b"id", CARTS)
    council.settle(1)
    assert [(one.result, one.epoch) for one in again] == [(ProposalResult.MADE, 2)]
    assert len(council.decided) == 2


def test_accepted_change_is_completed_by_the_next_proposer() -> None:
    council = Council(3)
    council.propose(1, b"id", CARTS)
    # All nodes accept, but the proposer is killed before it learns of that.
    council.settle(0.2, heard=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    council.stop(1)
    council.letters.clear()
    outcomes = council.propose(2, b"other", CreateKeyspace("visits", {}))
    council.settle()
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]
    assert [one.name for one in council.seats[2].topology.keyspaces] == [
        "default",
        "carts",
        "visits",
    ]


@pytest.mark.parametrize("change", [CARTS, Recover(())])
def test_acceptors_with_slow_disks_still_reach_agreement(change: Change) -> None:
    """Each message takes longer than the proposer's initial timeout."""
    council = Council(3)
    if isinstance(change, Recover):
        council.wipe(2)
        council.wipe(3)
    outcomes = council.propose(1, b"id", change, s=20)
    council.settle(20, late_s=0.4)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_minority_changes_nothing_and_reports_how_many_members_are_reachable() -> None:
    council = Council(5)
    for number in (3, 4, 5):
        council.stop(number)
    outcomes = council.propose(1, b"id", CARTS)
    council.settle(6)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why == "no majority: 2 of 5 members are reachable, 3 are needed"
    assert len(council.decided) == 1


def test_just_restarted_member_delays_its_vote_so_peers_can_detect_a_stale_store() -> None:
    council = Council(3)
    council.propose(1, b"first", CARTS)
    council.settle()
    council.tell(1, 2)
    council.stop(3)
    council.stop(2)
    council.start(2)
    outcomes = council.propose(1, b"id", CreateKeyspace("visits", {}), s=10)
    council.settle(1.9)
    assert outcomes == []
    council.settle(4)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_timeout_in_the_accept_phase_is_uncertain_and_a_retry_completes_it() -> None:
    council = Council(3)
    outcomes = council.propose(1, b"id", CARTS, s=1.0)
    council.settle(2, heard=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    assert [one.result for one in outcomes] == [ProposalResult.UNCERTAIN]
    again = council.propose(2, b"id", CARTS)
    council.settle()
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
    council = Council(3)
    outcomes = council.propose(1, b"id", change, epoch=epoch)
    council.settle(0.4)
    assert [one.result for one in outcomes] == [fate]
    assert outcomes[0].why


def test_outdated_member_catches_up_instead_of_rejecting_a_valid_change() -> None:
    council = Council(3)
    council.stop(3)
    council.propose(1, b"id", CARTS)
    council.settle(1)
    council.start(3)
    outcomes = council.propose(3, b"drop", DropKeyspace("carts"))
    council.turn(3)
    assert (council.seats[3].topology.epoch, outcomes) == (1, [])
    council.settle(2)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_plan_stays_valid_across_rebalancing_steps_but_not_across_other_changes() -> None:
    council = Council(3)
    council.propose(1, b"grow", AddNode("n4", "127.0.0.1:7004"))
    council.settle(1)
    seat = council.seats[1]
    assert seat.proposer is not None
    seat.proposer.propose(replace(seat.topology, epoch=3))  # a rebalancing step
    council.settle(1)
    assert seat.topology.epoch == 3
    planned = council.propose(1, b"one", CARTS, epoch=2)
    council.settle(1)
    assert [(one.result, one.epoch) for one in planned] == [(ProposalResult.MADE, 4)]
    late = council.propose(1, b"two", DropKeyspace("carts"), epoch=3)
    council.settle(1)
    assert [one.result for one in late] == [ProposalResult.STALE]
    assert "(it is at epoch 4, the plan is for 3)" in late[0].why


def test_wiped_member_votes_again_once_the_topology_has_its_new_store_id() -> None:
    council = Council(3)
    council.wipe(3)
    council.settle(2)
    voters = {seat.topology.by_number(3).voter for seat in council.seats.values()}  # type: ignore[union-attr]
    proposer = council.seats[3].proposer
    assert proposer is not None
    assert voters >= {proposer.voter.life}
    council.tell(1, 2)
    council.tell(1, 3)
    council.stop(1)
    outcomes = council.propose(2, b"id", CARTS)
    council.settle()
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_dead_joining_nodes_do_not_block_changes() -> None:
    council = Council(3)
    council.propose(1, b"grow", *(AddNode(f"n{n}", f"127.0.0.1:{7000 + n}") for n in (4, 5, 6)))
    council.settle(1)
    outcomes = council.propose(1, b"id", CARTS)
    council.settle(1)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_nothing_is_proposed_while_a_member_may_run_an_older_version() -> None:
    council = Council(3)
    for seat in council.seats.values():
        seat.peer_levels = PeerLevels(seat.number)
        seat.proposer = Proposer(seat.number, seat.number, seat.topology, seat.peer_levels)
    for here in (1, 2):
        council.meet(council.seats[here], council.seats[3 - here])
    outcomes = council.propose(1, b"id", CARTS, s=1.0)
    council.settle(2)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.startswith("n3 may run an older version")


def test_first_change_can_remove_a_lost_node_whose_version_is_unknown() -> None:
    council = Council(5)
    for number in range(1, 6):
        council.stop(number)
    for number in (1, 3, 4, 5):
        council.start(number)
    others = council.propose(1, b"other", CARTS, s=1.0)
    council.settle(2)
    outcomes = council.propose(1, b"id", RemoveNode("n2", lost=True, accepts_loss=True))
    council.settle(2)
    assert [one.result for one in (*others, *outcomes)] == [
        ProposalResult.UNAVAILABLE,
        ProposalResult.MADE,
    ]


def test_nothing_is_proposed_after_a_member_is_downgraded() -> None:
    council = Council(3)
    council.seats[1].peer_levels.record(3, FeatureLevel.V0_1)
    outcomes = council.propose(1, b"id", CARTS, s=1.0)
    council.settle(2)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
