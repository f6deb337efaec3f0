"""Compares how stable three conflict rules are.

The comparison is described in docs/decisions/0006-votes-are-kept-where-cast.md. The histories are
random writes of one key on three replicas by three clients, with lost and late frames, network
partitions and hints, followed by repair in a random order. A *change* is a read of all replicas
that differs from the previous one although only repair, handoff or late frames came between. The
rules are:

- copies: the value that most replicas have as their newest wins.
- newest: each replica votes for the newest write that it was ever sent, including hints and late
  frames.
- facts: kvnode's rule. Each replica counts for the newest surviving version that it voted for.

Conflicts are not settled here (see test_settling_properties.py). If a fallback coordinates a write,
the replicas may first learn of it by handoff. The result may then legitimately change under every
rule.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    Vote,
    find,
    join,
    with_vote,
)
from kvnode.core.versions.merge import sync
from kvnode.core.versions.resolve import Confidence, Decision, decide
from tests.property.test_version_properties import OWNERS, histories
from tests.sim.owners import Owners, Sent
from tests.support.scale import scaled

HISTORIES = scaled(1_500, soak=100_000)
CLIENTS = 3
FALLBACK = OWNERS
MISSING_REPLICA = 9
Rule = Callable[[Owners, Record], bytes | None]
"""Chooses the winning value, given the replicas and their merged record."""


def by_copies(owners: Owners, merged: Record) -> bytes | None:
    held = [max(r.versions, key=_age) for r in owners.records[:OWNERS] if r.versions]
    return _most([v for v in held if find(merged, v.dot)], merged)


def by_newest(owners: Owners, merged: Record) -> bytes | None:
    voted = [v for owner, v in owners.newest_accepted.items() if owner < OWNERS]
    return _most([v for v in voted if find(merged, v.dot)], merged)


def by_facts(owners: Owners, merged: Record) -> bytes | None:
    complete = decide(
        merged, owners=owners.numbers, unanswered=0, now_ms=0, resolve=Resolve.MAJORITY
    )
    return None if complete.winner is None else complete.winner.value


RULES: dict[str, Rule] = {"copies": by_copies, "newest": by_newest, "facts": by_facts}


class History:
    """One random history, which tracks the rules whose result changes without a new write."""

    def __init__(self, seed: int, *, fallback_share: float) -> None:
        self._rng = random.Random(seed)
        self._fallback_share = fallback_share
        self._owners = Owners(OWNERS, fallbacks=1)
        self._late: list[tuple[int, Sent]] = []
        self._seen = [NOTHING_SEEN] * CLIENTS
        self._writes = 0

    def play(self) -> set[str]:
        """Run the history, and return the rules whose result changed."""
        for _ in range(self._rng.randint(3, 6)):
            self._write(self._rng.randrange(CLIENTS))
            if self._rng.random() < 0.3:
                self._repair_one_step()
        results, known = [self._answers()], self._known()
        while self._late or not self._is_equal():
            self._repair_one_step()
            if known != (known := self._known()):
                results.append(self._answers())
        return {rule for rule in RULES if len({answers[rule] for answers in results}) > 1}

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
            self._owners.note(owner, sent.version)
        else:
            a, b = rng.sample(range(OWNERS), 2)
            self._owners.merge(a, self._owners.records[b])

    def _is_equal(self) -> bool:
        first, *others = self._owners.records[:OWNERS]
        return all(record == first for record in others)

    def _known(self) -> tuple[list[Record], dict[int, Version]]:
        """Return all the state that the results depend on."""
        return self._owners.records[:], self._owners.newest_accepted.copy()

    def _answers(self) -> dict[str, bytes | None]:
        merged = self._owners.joined(self._owners.numbers)
        return {name: rule(self._owners, merged) for name, rule in RULES.items()}


def shares(rng: random.Random, *, fallback_share: float) -> dict[str, float]:
    """Print and return the fraction of histories in which each rule's result changed."""
    changed = Counter(
        rule
        for _ in range(HISTORIES)
        for rule in History(rng.getrandbits(64), fallback_share=fallback_share).play()
    )
    share = {rule: changed[rule] / HISTORIES for rule in RULES}
    print({rule: f"{100 * part:.2f} %" for rule, part in share.items()})
    return share


@pytest.mark.slow
def test_only_kvnodes_rule_never_changes_a_full_read_without_a_new_write(
    rng: random.Random,
) -> None:
    share = shares(rng, fallback_share=0)
    assert share["facts"] == 0, share
    assert share["copies"] > 0.03, share
    assert share["newest"] > 0.02, share


@pytest.mark.slow
def test_with_fallback_coordinators_kvnodes_rule_changes_results_least_often(
    rng: random.Random,
) -> None:
    share = shares(rng, fallback_share=0.1)
    assert share["facts"] < 0.03, share
    assert share["copies"] > 2 * share["facts"], share
    assert share["newest"] > 2 * share["facts"], share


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


def _most(votes: list[Version], merged: Record) -> bytes | None:
    if not merged.versions:
        return None
    if not votes:
        return max(merged.versions, key=_age).value
    tally = Counter(version.dot for version in votes)
    return max(votes, key=lambda version: (tally[version.dot], _age(version))).value


def _age(version: Version) -> tuple[int, Dot]:
    return version.timestamp, version.dot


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
