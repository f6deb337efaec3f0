"""Changes are made once, whoever asks and dies; nobody is told what is not so."""

from __future__ import annotations

from dataclasses import replace

import pytest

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


def test_a_change_is_made_by_whoever_is_asked_and_all_hear_of_it() -> None:
    council = Council(3)
    outcomes = council.wish(2, b"id", CARTS)
    council.settle()
    assert [(one.fate, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 2)]
    council.tell(2, 1)
    council.tell(2, 3)
    assert names(council) == [["default", "carts"]] * 3


def test_two_at_once_are_made_one_after_the_other() -> None:
    council = Council(5)
    one = council.wish(1, b"one", CARTS)
    other = council.wish(4, b"two", CreateKeyspace("visits", {}))
    council.settle()
    assert {each.fate for each in (*one, *other)} == {ProposalResult.MADE}
    assert sorted(each.epoch for each in (*one, *other)) == [2, 3]
    assert len(council.decided) == 3


def test_asked_for_again_by_its_id_it_is_made_once() -> None:
    council = Council(3)
    council.wish(1, b"id", CARTS)
    council.settle(1)
    council.tell(1, 3)
    again = council.wish(3, b"id", CARTS)
    council.settle(1)
    assert [(one.fate, one.epoch) for one in again] == [(ProposalResult.MADE, 2)]
    assert len(council.decided) == 2


def test_what_was_accepted_is_finished_by_the_next_who_proposes() -> None:
    council = Council(3)
    council.wish(1, b"id", CARTS)
    # All accept; the one who asked is killed before it hears of that.
    council.settle(0.2, heard=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    council.stop(1)
    council.letters.clear()
    outcomes = council.wish(2, b"other", CreateKeyspace("visits", {}))
    council.settle()
    assert [(one.fate, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]
    assert [one.name for one in council.seats[2].topology.keyspaces] == [
        "default",
        "carts",
        "visits",
    ]


@pytest.mark.parametrize("change", [CARTS, Recover(())])
def test_voters_whose_disks_are_slow_agree_all_the_same(change: Change) -> None:
    """Each letter takes longer than who proposes waits at first."""
    council = Council(3)
    if isinstance(change, Recover):
        council.wipe(2)
        council.wipe(3)
    outcomes = council.wish(1, b"id", change, s=20)
    council.settle(20, late_s=0.4)
    assert [one.fate for one in outcomes] == [ProposalResult.MADE]


def test_a_minority_changes_nothing_and_says_who_is_missing() -> None:
    council = Council(5)
    for number in (3, 4, 5):
        council.stop(number)
    outcomes = council.wish(1, b"id", CARTS)
    council.settle(6)
    assert [one.fate for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why == "no majority: 2 of 5 members are reachable, 3 are needed"
    assert len(council.decided) == 1


def test_who_has_just_started_gives_those_it_has_not_met_time_to_say_that_it_is_old() -> None:
    council = Council(3)
    council.wish(1, b"first", CARTS)
    council.settle()
    council.tell(1, 2)
    council.stop(3)
    council.stop(2)
    council.start(2)
    outcomes = council.wish(1, b"id", CreateKeyspace("visits", {}), s=10)
    council.settle(1.9)
    assert outcomes == []
    council.settle(4)
    assert [one.fate for one in outcomes] == [ProposalResult.MADE]


def test_whoever_was_asked_to_accept_may_yet_do_it() -> None:
    council = Council(3)
    outcomes = council.wish(1, b"id", CARTS, s=1.0)
    council.settle(2, heard=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    assert [one.fate for one in outcomes] == [ProposalResult.UNCERTAIN]
    again = council.wish(2, b"id", CARTS)
    council.settle()
    assert [(one.fate, one.epoch) for one in again] == [(ProposalResult.MADE, 2)]


@pytest.mark.parametrize(
    ("change", "epoch", "fate"),
    [
        (CreateKeyspace("default", {}), 0, ProposalResult.IMPOSSIBLE),
        (DropKeyspace("carts"), 0, ProposalResult.UNKNOWN),
        (CARTS, 7, ProposalResult.UNAVAILABLE),
    ],
)
def test_what_cannot_be_is_told_soon(
    change: CreateKeyspace, epoch: int, fate: ProposalResult
) -> None:
    council = Council(3)
    outcomes = council.wish(1, b"id", change, epoch=epoch)
    council.settle(0.4)
    assert [one.fate for one in outcomes] == [fate]
    assert outcomes[0].why


def test_who_was_away_refuses_nothing_for_what_he_has_not_heard() -> None:
    council = Council(3)
    council.stop(3)
    council.wish(1, b"id", CARTS)
    council.settle(1)
    council.start(3)
    outcomes = council.wish(3, b"drop", DropKeyspace("carts"))
    council.turn(3)
    assert (council.seats[3].topology.epoch, outcomes) == (1, [])
    council.settle(2)
    assert [(one.fate, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_a_plan_outlives_the_steps_of_what_moves_and_no_other_change() -> None:
    council = Council(3)
    council.wish(1, b"grow", AddNode("n4", "127.0.0.1:7004"))
    council.settle(1)
    seat = council.seats[1]
    assert seat.agreement is not None
    seat.agreement.propose(replace(seat.topology, epoch=3))  # a step
    council.settle(1)
    assert seat.topology.epoch == 3
    planned = council.wish(1, b"one", CARTS, epoch=2)
    council.settle(1)
    assert [(one.fate, one.epoch) for one in planned] == [(ProposalResult.MADE, 4)]
    late = council.wish(1, b"two", DropKeyspace("carts"), epoch=3)
    council.settle(1)
    assert [one.fate for one in late] == [ProposalResult.STALE]
    assert "(it is at epoch 4, the plan is for 3)" in late[0].why


def test_a_store_that_was_lost_votes_again_once_the_others_name_its_new_life() -> None:
    council = Council(3)
    council.wipe(3)
    council.settle(2)
    voters = {seat.topology.by_number(3).voter for seat in council.seats.values()}  # type: ignore[union-attr]
    agreement = council.seats[3].agreement
    assert agreement is not None
    assert voters >= {agreement.voter.life}
    council.tell(1, 2)
    council.tell(1, 3)
    council.stop(1)
    outcomes = council.wish(2, b"id", CARTS)
    council.settle()
    assert [one.fate for one in outcomes] == [ProposalResult.MADE]


def test_newcomers_that_die_stop_nobody() -> None:
    council = Council(3)
    council.wish(1, b"grow", *(AddNode(f"n{n}", f"127.0.0.1:{7000 + n}") for n in (4, 5, 6)))
    council.settle(1)
    outcomes = council.wish(1, b"id", CARTS)
    council.settle(1)
    assert [(one.fate, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_nothing_is_proposed_to_members_that_may_not_know_how() -> None:
    council = Council(3)
    for seat in council.seats.values():
        seat.agreement = Proposer(seat.number, seat.number, seat.topology)
    for here in (1, 2):
        council.meet(council.seats[here], council.seats[3 - here])
    outcomes = council.wish(1, b"id", CARTS, s=1.0)
    council.settle(2)
    assert [one.fate for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.startswith("n3 may run an older version")


def test_the_first_change_may_be_that_a_node_is_gone_which_nobody_has_heard() -> None:
    council = Council(5)
    for number in range(1, 6):
        council.stop(number)
    for number in (1, 3, 4, 5):
        council.start(number)
    others = council.wish(1, b"other", CARTS, s=1.0)
    council.settle(2)
    outcomes = council.wish(1, b"id", RemoveNode("n2", lost=True, accepts_loss=True))
    council.settle(2)
    assert [one.fate for one in (*others, *outcomes)] == [
        ProposalResult.UNAVAILABLE,
        ProposalResult.MADE,
    ]


def test_nothing_is_proposed_to_a_member_that_went_back_to_an_older_version() -> None:
    council = Council(3)
    council.seats[1].agreement.on_able(3, is_able=False)
    outcomes = council.wish(1, b"id", CARTS, s=1.0)
    council.settle(2)
    assert [one.fate for one in outcomes] == [ProposalResult.UNAVAILABLE]
