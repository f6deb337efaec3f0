"""Tests for disaster recovery, in which a surviving minority unanimously forms a new quorum."""

from __future__ import annotations

import pytest

from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.membership.paxos.recovery import generation_of
from kvnode.core.ring.changes import CreateKeyspace, InvalidChange
from kvnode.core.ring.membership import Recover
from tests.support.core.cluster import Cluster
from tests.support.core.proposals import advance_undecided, propose, voting_cluster

CARTS = CreateKeyspace("carts", {})
LOST = Recover(("n3", "n4", "n5"))


def broken(*lost: int) -> Cluster:
    """Return five members, some of which are permanently lost."""
    cluster = voting_cluster(5)
    for number in lost or (3, 4, 5):
        cluster.stop(number)
    return cluster


def test_two_survivors_of_five_recover_and_agree_on_further_changes() -> None:
    cluster = broken()
    alone = propose(cluster, 1, b"id", CARTS, s=1.0)
    cluster.advance(2)
    assert [each.result for each in alone] == [ProposalResult.UNAVAILABLE]
    outcomes = propose(cluster, 1, b"recover", LOST)
    cluster.advance(5)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    topology = cluster[1].node.topology
    assert [member.id for member in topology.members] == ["n1", "n2"]
    assert generation_of(topology) == 1
    cluster.share_topology(1, 2)
    later = propose(cluster, 2, b"later", CARTS)
    cluster.advance(5)
    assert [each.result for each in later] == [ProposalResult.MADE]


def test_recovery_keeps_a_change_that_a_survivor_had_accepted() -> None:
    cluster = voting_cluster(5)
    propose(cluster, 1, b"id", CARTS)
    advance_undecided(cluster, 0.2)
    for number in (1, 3, 4):
        cluster.stop(number)
    propose(cluster, 2, b"recover", Recover(("n1", "n3", "n4")))
    cluster.advance(5)
    assert cluster[2].node.topology.keyspace("carts") is not None


def test_recovery_requires_every_survivor_to_respond() -> None:
    cluster = broken()
    cluster.stop(2)
    outcomes = propose(cluster, 1, b"recover", LOST)
    cluster.advance(6)
    assert [each.result for each in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.startswith("n2 did not respond")


def test_recovery_retried_with_the_same_id_is_applied_once() -> None:
    cluster = broken()
    first = propose(cluster, 1, b"recover", LOST, s=1.0)
    advance_undecided(cluster, 2)
    assert [each.result for each in first] == [ProposalResult.UNCERTAIN]
    again = propose(cluster, 2, b"recover", LOST)
    cluster.advance(5)
    assert [each.result for each in again] == [ProposalResult.MADE]
    assert len(cluster.decided) == 1


def test_recovery_that_another_displaces_after_it_was_proposed_is_uncertain() -> None:
    cluster = broken()
    first = propose(cluster, 1, b"first", LOST)
    advance_undecided(cluster, 2)
    propose(cluster, 1, b"second", LOST)
    cluster.advance(5)
    assert [made.id for made in cluster[1].node.topology.made] == [b"first"]
    assert [each.result for each in first] == [ProposalResult.UNCERTAIN]


@pytest.mark.parametrize("lost", [(), ("n4",)])
def test_members_that_lost_their_disks_vote_again(lost: tuple[str, ...]) -> None:
    cluster = voting_cluster(4)
    cluster.stop(4)
    cluster.restart(3, is_wiped=True)
    if not lost:
        cluster.restart(4, is_wiped=True)
    stuck = propose(cluster, 1, b"id", CARTS, s=1.0)
    cluster.advance(2)
    assert [each.result for each in stuck] == [ProposalResult.UNAVAILABLE]
    outcomes = propose(cluster, 2, b"recover", Recover(lost))
    cluster.advance(5)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    later = propose(cluster, 3, b"later", CARTS)
    cluster.advance(5)
    assert [each.result for each in later] == [ProposalResult.MADE]
    assert len(cluster[3].node.topology.members) == 4 - len(lost)


def test_recovery_works_while_a_wiped_members_readmission_is_undecided() -> None:
    """A second member is wiped after the first one's new store id is accepted but not learned."""
    cluster = voting_cluster(4)
    cluster.restart(3, is_wiped=True)
    advance_undecided(cluster, 2)
    cluster.restart(2, is_wiped=True)
    stuck = propose(cluster, 1, b"id", CARTS, s=1.0)
    cluster.advance(2)
    assert [each.result for each in stuck] == [ProposalResult.UNAVAILABLE]
    outcomes = propose(cluster, 4, b"recover", Recover(()))
    cluster.advance(5)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]
    later = propose(cluster, 2, b"later", CARTS)
    cluster.advance(5)
    assert [each.result for each in later] == [ProposalResult.MADE]


def test_same_member_can_run_recovery_repeatedly() -> None:
    cluster = broken()
    first = propose(cluster, 1, b"one", LOST)
    cluster.advance(5)
    cluster.restart(2, is_wiped=True)
    second = propose(cluster, 1, b"two", Recover(()))
    cluster.advance(5)
    assert [each.result for each in (*first, *second)] == [ProposalResult.MADE] * 2
    assert generation_of(cluster[2].node.topology) == 2
    outcomes = propose(cluster, 1, b"two", Recover(()))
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
    cluster = broken(5) if len(lost) < 2 else broken()
    if not lost:
        cluster.restart(5)
    proposer = cluster[1].node.proposer
    with pytest.raises(InvalidChange, match=words):
        proposer.check([Recover(lost)])
    outcomes = propose(cluster, 1, b"recover", Recover(lost))
    cluster.advance(5)
    assert [each.result for each in outcomes] == [ProposalResult.IMPOSSIBLE]
    assert words in outcomes[0].why
