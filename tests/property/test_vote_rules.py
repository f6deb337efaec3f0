"""Tests that repair does not change the winner of a conflict.

The rule is described in docs/decisions/0006-votes-are-kept-where-cast.md. The histories are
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
    NOTHING_SEEN,
    Context,
    Record,
    Vote,
    join,
    with_vote,
)
from kvnode.core.versions.merge import sync
from kvnode.core.versions.resolve import Confidence, Decision, decide
from tests.sim.owners import Owners, Sent
from tests.support.core.version_histories import OWNERS, histories
from tests.support.scale import scaled

HISTORIES = scaled(1_500, soak=100_000)
CLIENTS = 3
FALLBACK = OWNERS
MISSING_REPLICA = 9


class History:
    """One random history of writes and repairs."""

    def __init__(self, seed: int, *, fallback_share: float) -> None:
        self._rng = random.Random(seed)
        self._fallback_share = fallback_share
        self._owners = Owners(OWNERS, fallbacks=1)
        self._late: list[tuple[int, Sent]] = []
        self._seen = [NOTHING_SEEN] * CLIENTS
        self._writes = 0

    def play(self) -> bool:
        """Run the history, and return whether the winner changed without a new write."""
        for _ in range(self._rng.randint(3, 6)):
            self._write(self._rng.randrange(CLIENTS))
            if self._rng.random() < 0.3:
                self._repair_one_step()
        winners = {self._winner()}
        while self._late or not self._is_equal():
            self._repair_one_step()
            winners.add(self._winner())
        return len(winners) > 1

    def _write(self, client: int) -> None:
        """Optionally read one replica, then write through a replica or a fallback."""
        rng, owners = self._rng, self._owners
        if rng.random() < 0.3:
            read = owners.records[rng.randrange(OWNERS)].context
            self._seen[client] = join(self._seen[client], read)
        self._writes += 1
        sent = owners.write(
            FALLBACK if rng.random() < self._fallback_share else rng.randrange(OWNERS),
            value=b"v%d" % self._writes,
            stamp=100 + self._writes + rng.randint(-3, 3),
            write_id=b"%016d" % self._writes,
            seen=self._seen[client],
            is_explicit=True,
        )
        own = Context({}, frozenset((sent.version.dot,)))
        self._seen[client] = join(self._seen[client], own)
        for owner in range(OWNERS):
            if owner != sent.coordinator:
                self._send(sent, owner)

    def _send(self, sent: Sent, owner: int) -> None:
        """Deliver a write in time, or late or as a hint (which casts no vote), or never."""
        draw = self._rng.random()
        if draw < 0.5:
            self._owners.deliver(sent, owner)
        elif draw < 0.8 or sent.coordinator == FALLBACK:
            self._late.append((owner, sent))

    def _repair_one_step(self) -> None:
        rng = self._rng
        if self._late and rng.random() < 0.5:
            owner, sent = self._late.pop(rng.randrange(len(self._late)))
            self._owners.merge(owner, sent.record)
        else:
            a, b = rng.sample(range(OWNERS), 2)
            self._owners.merge(a, self._owners.records[b])

    def _is_equal(self) -> bool:
        first, *others = self._owners.records[:OWNERS]
        return all(record == first for record in others)

    def _winner(self) -> bytes | None:
        numbers = self._owners.numbers
        merged = self._owners.joined(numbers)
        decision = decide(merged, owners=numbers, unanswered=0, now_ms=0, resolve=Resolve.MAJORITY)
        return None if decision.winner is None else decision.winner.value


def share_changed(rng: random.Random, *, fallback_share: float) -> float:
    """Return the fraction of histories in which the winner changed."""
    seeds = (rng.getrandbits(64) for _ in range(HISTORIES))
    return sum(History(seed, fallback_share=fallback_share).play() for seed in seeds) / HISTORIES


@pytest.mark.slow
def test_full_read_never_changes_without_a_new_write(rng: random.Random) -> None:
    assert share_changed(rng, fallback_share=0) == 0


@pytest.mark.slow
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
