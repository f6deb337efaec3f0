"""Tests that repair does not change the winner of a conflict.

The rule is described in docs/decisions/0006-replicas-store-their-own-votes.md. The histories are
random writes of one key on three replicas by three clients, with lost and late frames, network
partitions and hints, followed by repair in a random order. A *change* is a read of all replicas
that differs from the previous one although only repair, handoff or late frames came between.

Conflicts are not settled here (see test_settling_properties.py). If a fallback coordinates a write,
the replicas may first learn of it by handoff. The result may then legitimately change.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import (
    Record,
    Vote,
    with_vote,
)
from kvnode.core.versions.merge import sync
from kvnode.core.versions.resolve import Confidence, Decision, decide
from tests.sim.owners import Owners
from tests.support.core.version_histories import OWNERS, LossyWrites, histories
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

HISTORIES = scaled(1_500, soak=100_000)
CLIENTS = 3
MISSING_REPLICA = 9


def winner_changes(rng: random.Random, fallback_share: float) -> bool:
    """Play one history, and return whether the winner changed without a new write."""
    history = LossyWrites(rng, clients=CLIENTS, reads=0.3, in_time=0.5, late=0.3)
    for _ in range(rng.randint(3, 6)):
        history.write(at_fallback=rng.random() < fallback_share)
        if rng.random() < 0.3:
            history.repair()
    winners = {history.winner()}
    while not history.has_converged:
        history.repair()
        winners.add(history.winner())
    return len(winners) > 1


def share_changed(rng: random.Random, *, fallback_share: float) -> float:
    """Return the fraction of histories in which the winner changed."""
    return sum(winner_changes(rng, fallback_share) for _ in range(HISTORIES)) / HISTORIES


def test_full_read_never_changes_without_a_new_write(rng: random.Random) -> None:
    assert share_changed(rng, fallback_share=0) == 0


def test_handoff_from_a_fallback_coordinator_rarely_changes_a_full_read(rng: random.Random) -> None:
    assert 0 < share_changed(rng, fallback_share=0.1) < 0.03


@given(histories, st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), max_size=12))
def test_no_order_of_repair_changes_survivors_votes_or_the_decision(
    owners: Owners, repairs: list[tuple[int, int]]
) -> None:
    before, decided = owners.joined(owners.numbers), owners.answer(owners.numbers)
    for at, source in repairs:
        owners.merge(at, owners.records[source])
        assert owners.joined(owners.numbers) == before
        assert owners.answer(owners.numbers) == decided


@given(histories)
def test_every_replica_picks_the_same_winner_after_repair(owners: Owners) -> None:
    merged = owners.joined(owners.numbers)
    for owner in owners.numbers:
        owners.merge(owner, merged)
    answers = {repr(owners.answer((owner,)).winner) for owner in owners.numbers}
    assert answers == {repr(_decided(merged).winner)}


@given(histories)
def test_winner_is_a_surviving_version_and_no_replica_counts_twice(owners: Owners) -> None:
    merged = owners.joined(owners.numbers)
    winner = _decided(merged).winner
    assert (winner is None) == (not merged.versions)
    assert winner is None or winner in merged.versions
    doubled = merged._replace(votes=tuple(sorted({*merged.votes, *merged.votes})))
    assert _decided(doubled) == _decided(merged)


@given(histories)
def test_missing_replica_cannot_overturn_a_result_that_is_not_provisional(owners: Owners) -> None:
    merged = owners.joined(owners.numbers)
    decision = _decided(merged, unanswered=1)
    if decision.confidence is not Confidence.PROVISIONAL:
        for version in merged.versions:
            complete = with_vote(merged, Vote(MISSING_REPLICA, version.dot))
            assert _decided(complete).winner == decision.winner


def _decided(record: Record, *, unanswered: int = 0) -> Decision:
    owners = (*range(OWNERS), MISSING_REPLICA)
    return decide(record, owners=owners, unanswered=unanswered, now_ms=0, resolve=Resolve.MAJORITY)


def test_joining_in_any_order_gives_the_same_votes(rng: random.Random) -> None:
    for _ in range(200):
        owners = Owners(OWNERS)
        for number in range(4):
            sent = owners.write(
                rng.randrange(OWNERS),
                value=b"%d" % number,
                stamp=number,
                write_id=b"%016d" % number,
            )
            owners.deliver(sent, rng.randrange(OWNERS))
        a, b, c = owners.records
        assert sync(sync(c, a), b) == sync(sync(a, b), c)
