"""Tests for disaster recovery, in which a surviving minority unanimously forms a new quorum."""

from __future__ import annotations

import pytest

from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.paxos.recovery import generation_of
from kvnode.core.ring.ballots import BallotKind
from kvnode.core.ring.changes import CreateKeyspace, InvalidChange
from kvnode.core.ring.membership import Recover
from tests.support.paxos_group import PaxosGroup

CARTS = CreateKeyspace("carts", {})
LOST = Recover(("n3", "n4", "n5"))


def broken(*lost: int) -> PaxosGroup:
    """Return five members, some of which are permanently lost."""
    group = PaxosGroup(5)
    for number in lost or (3, 4, 5):
        group.stop(number)
    return group


def test_two_survivors_of_five_recover_and_agree_on_further_changes() -> None:
    group = broken()
    alone = group.propose(1, b"id", CARTS, s=1.0)
    group.settle(2)
    assert [each.result for each in alone] == [ProposalResult.UNAVAILABLE]
    outcomes = group.propose(1, b"recover", LOST)
    group.settle()
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    topology = group.members[1].topology
    assert [member.id for member in topology.members] == ["n1", "n2"]
    assert generation_of(topology) == 1
    group.send_topology(1, 2)
    later = group.propose(2, b"later", CARTS)
    group.settle()
    assert [each.result for each in later] == [ProposalResult.MADE]


def test_recovery_keeps_a_change_that_a_survivor_had_accepted() -> None:
    group = PaxosGroup(5)
    group.propose(1, b"id", CARTS)
    group.settle(0.2, is_delivered=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    group.in_flight.clear()
    for number in (1, 3, 4):
        group.stop(number)
    group.propose(2, b"recover", Recover(("n1", "n3", "n4")))
    group.settle()
    assert group.members[2].topology.keyspace("carts") is not None


def test_recovery_requires_every_survivor_to_respond() -> None:
    group = broken()
    group.stop(2)
    outcomes = group.propose(1, b"recover", LOST)
    group.settle(6)
    assert [each.result for each in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.startswith("n2 did not respond")


def test_recovery_retried_with_the_same_id_is_applied_once() -> None:
    group = broken()
    first = group.propose(1, b"recover", LOST, s=1.0)
    group.settle(2, is_delivered=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    assert [each.result for each in first] == [ProposalResult.UNCERTAIN]
    again = group.propose(2, b"recover", LOST)
    group.settle()
    assert [each.result for each in again] == [ProposalResult.MADE]
    assert len(group.decided) == 2


@pytest.mark.parametrize("lost", [(), ("n4",)])
def test_members_that_lost_their_disks_vote_again(lost: tuple[str, ...]) -> None:
    group = PaxosGroup(4)
    group.stop(4)
    group.wipe(3)
    if not lost:
        group.wipe(4)
    stuck = group.propose(1, b"id", CARTS, s=1.0)
    group.settle(2)
    assert [each.result for each in stuck] == [ProposalResult.UNAVAILABLE]
    outcomes = group.propose(2, b"recover", Recover(lost))
    group.settle()
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    later = group.propose(3, b"later", CARTS)
    group.settle()
    assert [each.result for each in later] == [ProposalResult.MADE]
    assert len(group.members[3].topology.members) == 4 - len(lost)


def test_recovery_works_while_a_wiped_members_readmission_is_undecided() -> None:
    """A second member is wiped after the first one's new store id is accepted but not learned."""
    group = PaxosGroup(4)
    group.wipe(3)
    group.settle(2, is_delivered=lambda ballot: ballot.kind is not BallotKind.ACCEPTED)
    group.in_flight.clear()
    group.wipe(2)
    stuck = group.propose(1, b"id", CARTS, s=1.0)
    group.settle(2)
    assert [each.result for each in stuck] == [ProposalResult.UNAVAILABLE]
    outcomes = group.propose(4, b"recover", Recover(()))
    group.settle()
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    later = group.propose(2, b"later", CARTS)
    group.settle()
    assert [each.result for each in later] == [ProposalResult.MADE]


def test_same_member_can_run_recovery_repeatedly() -> None:
    group = broken()
    first = group.propose(1, b"one", LOST)
    group.settle()
    group.wipe(2)
    second = group.propose(1, b"two", Recover(()))
    group.settle()
    assert [each.result for each in (*first, *second)] == [ProposalResult.MADE] * 2
    assert generation_of(group.members[2].topology) == 2
    outcomes = group.propose(1, b"two", Recover(()))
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
    group = broken(5) if len(lost) < 2 else broken()
    if not lost:
        group.start(5)
    proposer = group.members[1].proposer
    assert proposer is not None
    with pytest.raises(InvalidChange, match=words):
        proposer.check([Recover(lost)])
    outcomes = group.propose(1, b"recover", Recover(lost))
    group.settle()
    assert [each.result for each in outcomes] == [ProposalResult.IMPOSSIBLE]
    assert words in outcomes[0].why
