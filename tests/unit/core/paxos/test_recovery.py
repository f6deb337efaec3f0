"""Tests for disaster recovery, in which a surviving minority unanimously forms a new quorum."""

from __future__ import annotations

import pytest

from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.paxos.recovery import generation_of
from kvnode.core.ring.ballots import BallotKind
from kvnode.core.ring.changes import CreateKeyspace, InvalidChange
from kvnode.core.ring.membership import Recover
from tests.support.council import Council

CARTS = CreateKeyspace("carts", {})
LOST = Recover(("n3", "n4", "n5"))


def broken(*lost: int) -> Council:
    """Return five members, some of which are permanently lost."""
    council = Council(5)
    for number in lost or (3, 4, 5):
        council.stop(number)
    return council


def test_two_survivors_of_five_recover_and_agree_on_further_changes() -> None:
    council = broken()
    alone = council.propose(1, b"id", CARTS, s=1.0)
    council.settle(2)
    assert [each.result for each in alone] == [ProposalResult.UNAVAILABLE]
    outcomes = council.propose(1, b"recover", LOST)
    council.settle()
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    topology = council.seats[1].topology
    assert [member.id for member in topology.members] == ["n1", "n2"]
    assert generation_of(topology) == 1
    council.tell(1, 2)
    later = council.propose(2, b"later", CARTS)
    council.settle()
    assert [each.result for each in later] == [ProposalResult.MADE]


def test_recovery_keeps_a_change_that_a_survivor_had_accepted() -> None:
    council = Council(5)
    council.propose(1, b"id", CARTS)
    council.settle(0.2, heard=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    council.letters.clear()
    for number in (1, 3, 4):
        council.stop(number)
    council.propose(2, b"recover", Recover(("n1", "n3", "n4")))
    council.settle()
    assert council.seats[2].topology.keyspace("carts") is not None


def test_recovery_requires_every_survivor_to_respond() -> None:
    council = broken()
    council.stop(2)
    outcomes = council.propose(1, b"recover", LOST)
    council.settle(6)
    assert [each.result for each in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.startswith("n2 did not respond")


def test_recovery_retried_with_the_same_id_is_applied_once() -> None:
    council = broken()
    first = council.propose(1, b"recover", LOST, s=1.0)
    council.settle(2, heard=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    assert [each.result for each in first] == [ProposalResult.UNCERTAIN]
    again = council.propose(2, b"recover", LOST)
    council.settle()
    assert [each.result for each in again] == [ProposalResult.MADE]
    assert len(council.decided) == 2


@pytest.mark.parametrize("lost", [(), ("n4",)])
def test_members_that_lost_their_disks_vote_again(lost: tuple[str, ...]) -> None:
    council = Council(4)
    council.stop(4)
    council.wipe(3)
    if not lost:
        council.wipe(4)
    stuck = council.propose(1, b"id", CARTS, s=1.0)
    council.settle(2)
    assert [each.result for each in stuck] == [ProposalResult.UNAVAILABLE]
    outcomes = council.propose(2, b"recover", Recover(lost))
    council.settle()
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    later = council.propose(3, b"later", CARTS)
    council.settle()
    assert [each.result for each in later] == [ProposalResult.MADE]
    assert len(council.seats[3].topology.members) == 4 - len(lost)


def test_recovery_works_while_a_wiped_members_readmission_is_undecided() -> None:
    """A second member is wiped after the first one's new store id is accepted but not learned."""
    council = Council(4)
    council.wipe(3)
    council.settle(2, heard=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    council.letters.clear()
    council.wipe(2)
    stuck = council.propose(1, b"id", CARTS, s=1.0)
    council.settle(2)
    assert [each.result for each in stuck] == [ProposalResult.UNAVAILABLE]
    outcomes = council.propose(4, b"recover", Recover(()))
    council.settle()
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    later = council.propose(2, b"later", CARTS)
    council.settle()
    assert [each.result for each in later] == [ProposalResult.MADE]


def test_same_member_can_run_recovery_repeatedly() -> None:
    council = broken()
    first = council.propose(1, b"one", LOST)
    council.settle()
    council.wipe(2)
    second = council.propose(1, b"two", Recover(()))
    council.settle()
    assert [each.result for each in (*first, *second)] == [ProposalResult.MADE] * 2
    assert generation_of(council.seats[2].topology) == 2
    outcomes = council.propose(1, b"two", Recover(()))
    assert [each.result for each in outcomes] == [ProposalResult.MADE], "it is made already"


@pytest.mark.parametrize(
    ("lost", "words"),
    [
        (("n9",), "n9 is not a member"),
        (("n2", "n3", "n4"), "n2 is reachable, so it is not lost"),
        (("n5",), "a majority of the members remains"),
        ((), "a majority of the members remains"),
    ],
)
def test_invalid_or_unnecessary_recovery_is_refused(lost: tuple[str, ...], words: str) -> None:
    council = broken(5) if len(lost) < 2 else broken()
    if not lost:
        council.start(5)
    proposer = council.seats[1].proposer
    assert proposer is not None
    with pytest.raises(InvalidChange, match=words):
        proposer.check([Recover(lost)])
    outcomes = council.propose(1, b"recover", Recover(lost))
    council.settle()
    assert [each.result for each in outcomes] == [ProposalResult.IMPOSSIBLE]
    assert words in outcomes[0].why
