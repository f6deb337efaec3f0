"""Tests for the Paxos acceptor: its promises, and when it may not vote."""

from __future__ import annotations

import dataclasses

from kvnode.core.base.batch import WriteBatch
from kvnode.core.membership.paxos.acceptor import BALLOT, VOTER, Acceptor
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from tests.support.core.proposals import initial_topology

TOPOLOGY = initial_topology(3)


def ask(voter: Acceptor, kind: BallotKind, number: int, topology: bytes = b"", epoch: int = 1):
    batch = WriteBatch()
    ballot = Ballot(kind, epoch, Round(number, 7), 0, topology=topology)
    return voter.on_ballot(ballot, TOPOLOGY, 2, batch), batch


def test_promise_includes_the_last_accepted_value() -> None:
    voter = Acceptor()
    answer, batch = ask(voter, BallotKind.PREPARE, 1)
    assert answer == Ballot(BallotKind.PROMISED, 1, Round(1, 7), 0)
    assert batch
    ask(voter, BallotKind.ACCEPT, 1, b"one")
    answer, _ = ask(voter, BallotKind.PREPARE, 5)
    assert answer is not None
    assert (answer.accepted, answer.topology) == (Round(1, 7), b"one")


def test_round_below_the_promise_is_declined_with_the_promised_round() -> None:
    voter = Acceptor()
    ask(voter, BallotKind.PREPARE, 5)
    for kind in (BallotKind.PREPARE, BallotKind.ACCEPT):
        answer, batch = ask(voter, kind, 4, b"late")
        assert answer == Ballot(BallotKind.DECLINED, 1, Round(5, 7), 0)
        assert not batch


def test_promise_survives_a_restart() -> None:
    before, after = Acceptor(), Acceptor()
    ask(before, BallotKind.PREPARE, 5)
    _, batch = ask(before, BallotKind.ACCEPT, 5, b"one")
    rows = {key: value for _, key, value in batch.changes}
    after.load(rows.get(VOTER), rows[BALLOT])
    answer, _ = ask(after, BallotKind.PREPARE, 4)
    assert answer is not None
    assert answer.kind is BallotKind.DECLINED


def test_each_epoch_is_a_separate_paxos_instance() -> None:
    voter = Acceptor()
    ask(voter, BallotKind.ACCEPT, 5, b"one")
    answer, batch = ask(voter, BallotKind.PREPARE, 9, epoch=2)
    assert answer is None
    assert not batch
    later = dataclasses.replace(TOPOLOGY, epoch=2)
    ballot = Ballot(BallotKind.PREPARE, 2, Round(1, 7), 0)
    assert voter.on_ballot(ballot, later, 2, batch) == ballot._replace(kind=BallotKind.PROMISED)


def test_acceptor_with_a_new_store_does_not_vote() -> None:
    voter, batch = Acceptor(), WriteBatch()
    voter.reset(77, batch)
    assert ask(voter, BallotKind.PREPARE, 1)[0] is None
    again = Acceptor()
    rows = {key: value for _, key, value in batch.changes}
    again.load(rows[VOTER], rows[BALLOT])
    assert again.store_id == 77


def test_rounds_are_ordered_by_number_with_no_round_first() -> None:
    assert Round(1, 0) > NO_ROUND
    assert Round(1, 9) < Round(2, 1)
