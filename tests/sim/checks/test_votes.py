"""The checker detects Paxos acceptors that go back on a promise or an acceptance."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.membership.paxos.acceptor import Acceptor
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.membership import SetNode
from kvnode.core.ring.topology import OwnerTerm, Transfer, TransferStage
from tests.sim.checks.story import Broken
from tests.sim.checks.votes import Votes
from tests.sim.scenarios.clusters import cluster_of, is_still
from tests.support.core.topologies import born

pytestmark = pytest.mark.slow

S = 1_000_000
FIRST, SECOND = Round(1, 7), Round(2, 5)


def promised(number: Round, accepted: Round = NO_ROUND, voter: int = 0) -> Ballot:
    return Ballot(BallotKind.PROMISED, 1, number, voter, accepted)


def test_checker_detects_an_acceptor_that_votes_below_its_promised_round() -> None:
    votes = Votes(1)
    votes.on_ballot(3, promised(SECOND))
    votes.on_ballot(3, promised(SECOND))
    votes.on_ballot(3, promised(FIRST, voter=9))  # a new store, with a new voter id
    with pytest.raises(Broken, match="had promised"):
        votes.on_ballot(3, promised(FIRST))


def test_checker_detects_a_promise_that_omits_an_accepted_round() -> None:
    votes = Votes(1)
    votes.on_ballot(3, Ballot(BallotKind.ACCEPTED, 1, FIRST, 0))
    votes.on_ballot(3, promised(SECOND, FIRST))
    with pytest.raises(Broken, match="had accepted"):
        votes.on_ballot(3, promised(SECOND))


def test_votes_sent_in_one_turn_to_different_nodes_may_be_out_of_order(seed: int) -> None:
    """One turn handles two rounds of one proposer, and a round of another in between."""
    cluster = cluster_of(seed)
    for number, proposer in enumerate((1, 2, 1), start=1):
        query = Ballot(BallotKind.PREPARE, 1, Round(number, proposer), 0)
        cluster.inject(proposer, 3, query)
    cluster.run(S)
    with pytest.raises(Broken, match=r"had promised Round\(number=3, proposer=1\)"):
        cluster.votes.on_ballot(3, promised(FIRST))


def test_votes_sent_in_one_turn_are_checked_in_the_order_of_their_rounds() -> None:
    accepted = Ballot(BallotKind.ACCEPTED, 1, FIRST, 0)
    Votes(1).on_ballots(3, [[promised(SECOND, FIRST)], [accepted]])
    with pytest.raises(Broken, match="had accepted"):
        Votes(1).on_ballots(3, [[promised(SECOND)], [accepted]])
    with pytest.raises(Broken, match="had promised"):
        Votes(1).on_ballots(3, [[promised(SECOND), promised(FIRST)], []])


def test_checker_detects_a_wiped_acceptor_that_keeps_voting(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The acceptor loses its disk after promising a round that no other node knows of."""
    cluster = cluster_of(seed)
    cluster.change(1, b"zero", CreateKeyspace("first", {}))
    cluster.run(2 * S)
    monkeypatch.setattr(Acceptor, "reset", lambda self, incarnation, batch: None)
    for number in (3, 4, 5):
        cluster.hosts[number].kill()
    cluster.inject(1, 2, Ballot(BallotKind.PREPARE, cluster.topology.epoch, Round(1_000, 1), 0))
    cluster.run(3 * S)
    cluster.hosts[2].kill()
    cluster.hosts[2].wipe()
    cluster.hosts[1].kill()
    cluster.hosts[3].start()
    cluster.hosts[2].start()
    cluster.change(3, b"two", CreateKeyspace("visits", {}))
    with pytest.raises(Broken, match="had promised") as broken:
        cluster.run(10 * S)
    assert broken.value.invariant == "10-a-vote-is-remembered"


def test_pending_replica_may_propose_based_on_its_own_unreported_status(seed: int) -> None:
    """The node is the preferred proposer, and reports its status only after a slow sync."""
    cluster = cluster_of(seed)
    for weight in (0.0, 1.0):
        cluster.change(2, b"%f" % weight, SetNode("n1", weight=weight))
        cluster.run(2 * S)
        cluster.hosts[1].disk.sync_us = 2 * S
        assert cluster.run(100 * S, until=lambda: is_still(cluster.topology))
    assert cluster.topology.partitions_of(1)


@pytest.mark.parametrize("epoch", [8, 9], ids=["before its term", "in it"])
def test_pending_replica_may_serve_reads_only_after_reporting_proven_in_its_term(
    epoch: int,
) -> None:
    read, goal = (1, 2, 3), (1, 2, 4)
    before = replace(
        born(4, partitions=4),
        epoch=9,
        owner_numbers=(read,) * 4,
        transfers=(Transfer(0, goal, TransferStage.FILLING, 9),),
        terms=(OwnerTerm(0, 4, 9),),
    )
    handed = replace(
        before,
        epoch=10,
        owner_numbers=(goal, *before.owner_numbers[1:]),
        transfers=(Transfer(0, read, TransferStage.HANDING_OVER, 10),),
    )
    votes = Votes(1)
    votes.on_status(4, MemberStatus(epoch, frozenset({0})))
    if epoch == before.epoch:
        votes.on_topology(before, handed)
        return
    with pytest.raises(Broken, match="epoch 10 reads partition 0 at node 4"):
        votes.on_topology(before, handed)
