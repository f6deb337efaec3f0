"""Voters that take something back are found."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.paxos.acceptor import Acceptor
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.membership import SetNode
from kvnode.core.ring.topology import OwnerTerm, Transfer, TransferStage
from tests.sim.story import Broken
from tests.sim.test_cluster import cluster_of
from tests.sim.test_transfers import is_still
from tests.sim.votes import Votes
from tests.support.movers import born

S = 1_000_000
FIRST, SECOND = Round(1, 7), Round(2, 5)


def promised(number: Round, accepted: Round = NO_ROUND, voter: int = 0) -> Ballot:
    return Ballot(BallotKind.PROMISED, 1, number, voter, accepted)


def test_who_has_promised_takes_part_in_no_earlier_round() -> None:
    votes = Votes(1)
    votes.on_ballot(3, promised(SECOND))
    votes.on_ballot(3, promised(SECOND))
    votes.on_ballot(3, promised(FIRST, voter=9))  # a store that began anew
    with pytest.raises(Broken, match="had promised"):
        votes.on_ballot(3, promised(FIRST))


def test_who_has_accepted_tells_of_it() -> None:
    votes = Votes(1)
    votes.on_ballot(3, Ballot(BallotKind.ACCEPTED, 1, FIRST, 0))
    votes.on_ballot(3, promised(SECOND, FIRST))
    with pytest.raises(Broken, match="had accepted"):
        votes.on_ballot(3, promised(SECOND))


def test_votes_that_leave_at_once_may_overtake_each_other(seed: int) -> None:
    """One turn hears two rounds of one member, and in between one of another."""
    cluster = cluster_of(seed)
    for number, proposer in enumerate((1, 2, 1), start=1):
        ask = Ballot(BallotKind.PREPARE, 1, Round(number, proposer), 0)
        cluster.inject(proposer, 3, ask)
    cluster.run(S)
    with pytest.raises(Broken, match=r"had promised Round\(number=3, proposer=1\)"):
        cluster.votes.on_ballot(3, promised(FIRST))


def test_of_votes_that_leave_at_once_the_later_round_tells_of_the_earlier() -> None:
    accepted = Ballot(BallotKind.ACCEPTED, 1, FIRST, 0)
    Votes(1).on_ballots(3, [[promised(SECOND, FIRST)], [accepted]])
    with pytest.raises(Broken, match="had accepted"):
        Votes(1).on_ballots(3, [[promised(SECOND)], [accepted]])
    with pytest.raises(Broken, match="had promised"):
        Votes(1).on_ballots(3, [[promised(SECOND), promised(FIRST)], []])


def test_a_voter_that_lost_its_disk_is_found_if_it_votes_on(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that has promised a round which nobody else knows of loses its disk."""
    cluster = cluster_of(seed)
    cluster.change(1, b"zero", CreateKeyspace("first", {}))
    cluster.run(2 * S)
    monkeypatch.setattr(Acceptor, "begin_anew", lambda self, life, batch: None)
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


def test_a_newcomer_that_proposes_goes_by_what_it_has_not_told_yet(seed: int) -> None:
    """It is the first in line, and tells nothing before its disk has synced it."""
    cluster = cluster_of(seed)
    for weight in (0.0, 1.0):
        cluster.change(2, b"%f" % weight, SetNode("n1", weight=weight))
        cluster.run(2 * S)
        cluster.hosts[1].disk.sync_us = 2 * S
        assert cluster.run(100 * S, until=lambda: is_still(cluster.topology))
    assert cluster.topology.partitions_of(1)


@pytest.mark.parametrize("epoch", [8, 9], ids=["before its term", "in it"])
def test_a_newcomer_is_read_once_it_has_told_that_it_is_proven(epoch: int) -> None:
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
    votes.on_standing(4, MemberStatus(epoch, frozenset({0})))
    if epoch == before.epoch:
        votes.on_topology(before, handed)
        return
    with pytest.raises(Broken, match="epoch 10 reads partition 0 at node 4"):
        votes.on_topology(before, handed)
