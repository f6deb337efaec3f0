"""Tests for choosing the winning sibling: by majority, by newest, or by the client.

tests/property/test_vote_rules.py shows that repair, in any order, does not change the winner.
"""

from __future__ import annotations

import itertools

import pytest

from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import EMPTY, Record, Vote
from kvnode.core.versions.resolve import (
    Confidence,
    Decision,
    SettlementDecision,
    counted_votes,
    decide,
    is_conflict,
    is_open,
    settle,
)
from kvproto.formats.timestamps import CONCURRENCY_WINDOW_MS
from tests.unit.core.builders import WALL_MS, dot, names, record, tombstone, version

OWNERS = (1, 2, 3)
Votes = tuple[tuple[int, str], ...]


def judge(state: Record, *, unanswered: int = 0, resolve: Resolve = Resolve.MAJORITY) -> Decision:
    return decide(state, owners=OWNERS, unanswered=unanswered, now_ms=WALL_MS, resolve=resolve)


def winner(state: Record, **how: object) -> str:
    decision = judge(state, **how)  # type: ignore[arg-type]
    assert decision.winner is not None
    return names(record(decision.winner))[0]


def rivals(*votes: tuple[int, str]) -> Record:
    """Return a record with the siblings a1 (older) and b1 (newer)."""
    return record(version("a1", ms=1), version("b1", ms=2), votes=votes)


# ---- no conflict --------------------------------------------------------------------------------


def test_empty_record_is_agreed_to_be_absent() -> None:
    assert judge(EMPTY, unanswered=2) == Decision(None, Confidence.AGREED, "no version is held")


def test_one_version_is_agreed_on_without_votes() -> None:
    assert judge(record(version("a1")), unanswered=1).confidence is Confidence.AGREED


def test_equal_values_are_not_a_conflict_and_the_newest_version_wins() -> None:
    state = record(version("a1", b"same", ms=2), version("b1", b"same", ms=1))
    assert not is_conflict(state, WALL_MS)
    assert judge(state).confidence is Confidence.AGREED
    assert winner(state) == "a1"


def test_tombstones_and_expired_versions_do_not_conflict() -> None:
    state = record(tombstone("a1"), version("b1", expires_ms=WALL_MS), tombstone("c1"))
    assert not is_conflict(state, WALL_MS)
    assert judge(state).confidence is Confidence.AGREED


def test_empty_value_conflicts_with_a_tombstone() -> None:
    assert is_conflict(record(tombstone("a1"), version("b1", b"")), WALL_MS)


def test_expiring_version_conflicts_with_a_tombstone_until_it_expires() -> None:
    state = record(tombstone("a1"), version("b1", expires_ms=WALL_MS + 1))
    assert is_conflict(state, WALL_MS)
    assert not is_conflict(state, WALL_MS + 1)


def test_equal_values_with_different_expiry_are_open_but_not_yet_a_conflict() -> None:
    state = record(version("a1", b"same"), version("b1", b"same", expires_ms=WALL_MS + 1))
    assert not is_conflict(state, WALL_MS)
    assert is_open(state)
    assert not is_open(record(version("a1", b"same"), version("b1", b"same")))
    assert not is_open(record(tombstone("a1"), tombstone("b1")))


# ---- majority -----------------------------------------------------------------------------------


def test_value_with_the_most_votes_wins_over_a_newer_one() -> None:
    decision = judge(rivals((1, "a1"), (2, "a1"), (3, "b1")))
    assert decision.winner == version("a1", ms=1)
    assert decision.confidence is Confidence.VOTED
    assert decision.rule == "most votes: 2 to 1"


def test_each_replica_counts_once_for_the_newest_version_it_voted_for() -> None:
    state = rivals((1, "a1"), (1, "b1"), (2, "a1"), (2, "b1"), (3, "a1"))
    assert counted_votes(state) == {1: dot("b1"), 2: dot("b1"), 3: dot("a1")}
    assert winner(state) == "b1"


def test_a_newer_vote_counts_in_whatever_order_votes_are_listed() -> None:
    state = record(
        version("a1", ms=2), version("b1", ms=1), votes=((1, "a1"), (1, "b1"), (2, "b1"))
    )
    assert counted_votes(state) == {1: dot("a1"), 2: dot("b1")}


def test_at_equal_times_the_greater_dot_is_the_newer() -> None:
    state = record(version("a1"), version("b1"), votes=((1, "a1"), (1, "b1")))
    assert counted_votes(state) == {1: dot("b1")}


def test_votes_decide_only_between_writes_that_are_close_in_time() -> None:
    for apart_ms, expected in ((CONCURRENCY_WINDOW_MS, "a1"), (CONCURRENCY_WINDOW_MS + 1, "b1")):
        votes = ((1, "a1"), (2, "a1"), (3, "b1"))
        assert winner(record(version("a1"), version("b1", ms=apart_ms), votes=votes)) == expected
        votes = ((1, "a1"), (2, "a1"))
        assert winner(record(version("a1"), version("b1", ms=apart_ms), votes=votes)) == expected


def test_votes_of_former_replicas_count() -> None:
    state = rivals((1, "b1"), (8, "a1"), (9, "a1"))
    assert counted_votes(state) == {1: dot("b1"), 8: dot("a1"), 9: dot("a1")}
    assert winner(state) == "a1"


def test_votes_for_equal_bytes_are_votes_for_one_value() -> None:
    state = record(
        version("a1", b"same", ms=1),
        version("b1", b"same", ms=2),
        version("c1", b"other", ms=3),
        votes=((1, "a1"), (2, "b1"), (3, "c1")),
    )
    assert winner(state) == "b1"


def test_votes_for_tombstones_and_expired_versions_are_votes_for_absence() -> None:
    state = record(
        tombstone("a1", ms=1),
        version("b1", ms=2, expires_ms=1),
        version("c1", ms=3),
        votes=((1, "a1"), (2, "b1"), (3, "c1")),
    )
    decision = judge(state)
    assert decision.winner is not None
    assert decision.winner.is_absence(WALL_MS)


def test_newest_version_of_the_winning_value_wins_even_without_a_vote() -> None:
    state = record(
        version("a1", b"same", ms=1),
        version("b1", b"other", ms=2),
        version("c1", b"same", ms=3),
        votes=((1, "a1"), (2, "a1"), (3, "b1")),
    )
    assert winner(state) == "c1"


def test_tie_goes_to_the_newest_version_with_a_vote() -> None:
    state = record(
        version("a1", ms=1), version("b1", ms=2), version("c1", ms=3), votes=((1, "a1"), (2, "b1"))
    )
    assert winner(state) == "b1"
    assert judge(state).rule == "a tie of 1 to 1 votes: the newest version with a vote"


def test_without_any_vote_the_newest_wins() -> None:
    decision = judge(rivals())
    assert decision.winner == version("b1", ms=2)
    assert (decision.confidence, decision.rule) == (
        Confidence.VOTED,
        "no votes: the newest by HLC",
    )


@pytest.mark.parametrize("votes", [(), ((1, "a1"),), ((1, "a1"), (2, "b1"), (3, "a1"))])
def test_the_order_in_which_votes_were_learnt_changes_nothing(votes: Votes) -> None:
    facts = tuple(Vote(owner, dot(name)) for owner, name in votes)
    outcomes = {
        judge(rivals()._replace(votes=order)).winner for order in itertools.permutations(facts)
    }
    assert len(outcomes) == 1


# ---- provisional --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("votes", "unanswered", "is_provisional"),
    [
        ((), 0, False),
        ((), 1, True),
        (((1, "a1"),), 1, True),
        (((1, "a1"), (2, "a1")), 1, False),
        (((1, "a1"), (2, "a1")), 2, True),
        (((1, "a1"), (2, "b1")), 0, False),
        (((1, "a1"), (2, "b1")), 1, True),
        (((1, "a1"), (2, "a1"), (3, "b1")), 1, True),
        (((1, "a1"), (2, "a1"), (3, "a1")), 2, False),
    ],
)
def test_result_is_provisional_if_the_missing_replicas_could_overturn_it(
    votes: Votes, unanswered: int, is_provisional: bool
) -> None:
    decision = judge(rivals(*votes), unanswered=unanswered)
    expected = Confidence.PROVISIONAL if is_provisional else Confidence.VOTED
    assert decision.confidence is expected
    assert (
        decision.rule.endswith(f"provisional: {unanswered} of 3 replicas did not respond")
        is is_provisional
    )


# ---- the other rules ----------------------------------------------------------------------------


def test_resolve_newest_ignores_votes() -> None:
    state = rivals((1, "a1"), (2, "a1"), (3, "a1"))
    decision = judge(state, resolve=Resolve.NEWEST, unanswered=1)
    assert decision.confidence is Confidence.NEWEST
    assert decision.winner == version("b1", ms=2)


def test_resolve_siblings_shows_the_newest_and_leaves_merging_to_the_client() -> None:
    decision = judge(rivals((1, "a1")), resolve=Resolve.SIBLINGS)
    assert decision.confidence is Confidence.SIBLINGS
    assert decision.winner == version("b1", ms=2)


def test_with_resolve_siblings_only_a_plain_delete_or_expiry_hides_an_older_value() -> None:
    value, newer = version("a1", ms=1), version("d1", ms=4)
    deleted, expired = tombstone("b1", ms=2), version("c1", ms=3, expires_ms=WALL_MS)
    unseen = [each._replace(is_explicit=True) for each in (deleted, expired)]
    for state, winner in (
        (record(value, *unseen), value),
        (record(value, deleted, unseen[1]), deleted),
        (record(value, unseen[0], expired), expired),
        (record(value, deleted, expired, newer), newer),
    ):
        decision = judge(state, resolve=Resolve.SIBLINGS)
        is_absent = winner in (deleted, expired)
        assert decision.confidence is (Confidence.NEWEST if is_absent else Confidence.SIBLINGS)
        assert decision.winner == winner
        verdict = settle(state, owners=(), now_ms=WALL_MS, resolve=Resolve.SIBLINGS)
        assert (verdict and verdict.losers) == ((value.dot,) if is_absent else None)


@pytest.mark.parametrize("resolve", list(Resolve))
def test_one_value_is_agreed_under_every_rule(resolve: Resolve) -> None:
    assert judge(record(version("a1")), resolve=resolve).confidence is Confidence.AGREED


# ---- settling -----------------------------------------------------------------------------------


def verdict(
    state: Record, ms: int = 0, resolve: Resolve = Resolve.MAJORITY
) -> SettlementDecision | None:
    return settle(state, owners=OWNERS, now_ms=WALL_MS + ms, resolve=resolve)


def losers(state: Record, ms: int = 0, resolve: Resolve = Resolve.MAJORITY) -> list[str]:
    found = verdict(state, ms, resolve)
    kept = [] if found is None else [v for v in state.versions if v.dot in found.losers]
    return names(record(*kept))


def test_losers_are_the_versions_whose_value_differs_from_the_winners() -> None:
    state = record(
        version("a1", b"x", ms=3),
        version("b1", b"y", ms=1),
        version("c1", b"y", ms=2),
        votes=((1, "a1"), (2, "b1"), (3, "c1")),
    )
    found = verdict(state)
    assert found is not None
    assert (found.winner, found.losers) == (judge(state).winner, (dot("a1"),))
    assert found.rule == judge(state).rule


def test_record_without_differing_values_has_no_losers() -> None:
    assert verdict(EMPTY) is None
    assert verdict(record(version("a1", b"x"), version("b1", b"x"))) is None
    assert verdict(record(tombstone("a1"), tombstone("b1"))) is None


def test_resolve_siblings_is_never_settled() -> None:
    assert verdict(rivals((1, "a1"), (2, "a1")), resolve=Resolve.SIBLINGS) is None


def test_resolve_newest_settles_by_timestamp_regardless_of_votes() -> None:
    assert losers(rivals((1, "a1"), (2, "a1")), resolve=Resolve.NEWEST) == ["a1"]


def test_expiring_versions_are_settled_if_expiry_would_not_change_the_losers() -> None:
    both = record(
        version("a1", ms=1, expires_ms=WALL_MS + 5), version("b1", expires_ms=WALL_MS + 9)
    )
    assert losers(both) == ["b1"]
    assert losers(both, ms=5) == ["b1"]
    assert verdict(both, ms=9) is None


def test_settling_waits_for_an_expiry_that_would_change_the_winner() -> None:
    # a1 leads now because it is the newest. Once b1 expires, absence has two votes.
    state = record(
        version("a1", ms=3),
        version("b1", ms=1, expires_ms=WALL_MS + 5),
        tombstone("c1", ms=2),
        votes=((1, "a1"), (2, "b1"), (3, "c1")),
    )
    assert winner(state) == "a1"
    assert verdict(state) is None
    assert losers(state, ms=5) == ["a1"]


@pytest.mark.slow
@pytest.mark.parametrize("resolve", [Resolve.MAJORITY, Resolve.NEWEST])
def test_losers_chosen_at_any_two_times_are_subsets_of_one_another(resolve: Resolve) -> None:
    instants = (0, 5, 9)
    values = (b"x", b"y")
    for expiry in itertools.product((0, WALL_MS + 5, WALL_MS + 9), repeat=3):
        for chosen in itertools.product(values, repeat=3):
            versions = [
                version(f"{name}1", chosen[at], ms=at, expires_ms=expiry[at])
                for at, name in enumerate("abc")
            ]
            for voted in itertools.product("abc", repeat=3):
                votes = tuple((owner, f"{name}1") for owner, name in enumerate(voted, start=1))
                state = record(*versions, tombstone("d1", ms=1), votes=votes)
                cuts = [set(losers(state, ms, resolve)) for ms in instants]
                assert all(a <= b or b <= a for a, b in itertools.combinations(cuts, 2)), state
