"""Properties of kvnode.core.versions.dvvset, on states that replicas can reach.

The states come from histories instead of being generated directly. The properties hold only for
states that `put`, `accept` and `sync` can produce, in which each dot has one payload.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    Vote,
    check,
    clashes,
    covers,
    covers_all,
    find,
    is_same_state,
    join,
    with_vote,
    without_hidden,
)
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.merge import merge_hint, newest_rival, put, sync
from kvnode.core.versions.resolve import losers_to
from tests.sim.owners import Owners
from tests.support.core.version_histories import OWNERS, histories

pytestmark = pytest.mark.slow

contexts = st.builds(
    lambda entries, dots: join(Context(entries), Context({}, frozenset(dots))),
    st.dictionaries(st.integers(1, 4), st.integers(1, 5)),
    st.lists(st.builds(Dot, st.integers(1, 4), st.integers(1, 7))),
)


@given(histories)
def test_every_reachable_state_satisfies_the_invariants(owners: Owners) -> None:
    for record in (*owners.records, owners.joined(range(OWNERS))):
        check(record)


@given(histories)
def test_sync_is_commutative_associative_and_idempotent(owners: Owners) -> None:
    a, b, c = owners.records
    assert sync(a, b) == sync(b, a)
    assert sync(sync(a, b), c) == sync(a, sync(b, c))
    assert sync(a, a) == a
    assert sync(sync(a, b), b) == sync(a, b)
    assert sync(a, EMPTY) == a


@given(histories)
def test_merge_keeps_both_contexts_and_invents_no_versions_or_votes(owners: Owners) -> None:
    a, b, _ = owners.records
    merged = sync(a, b)
    assert covers_all(merged.context, a.context)
    assert covers_all(merged.context, b.context)
    assert join(a.context, b.context) == merged.context
    assert set(merged.versions) <= {*a.versions, *b.versions}
    assert set(merged.votes) <= {*a.votes, *b.votes}


@given(histories)
def test_sync_brings_back_nothing_that_either_side_has_superseded(owners: Owners) -> None:
    a, b, _ = owners.records
    merged = sync(a, b)
    for gone in (v for v in a.versions if find(merged, v.dot) is None):
        assert covers(b.context, gone.dot)
        assert find(b, gone.dot) is None
    for kept in merged.versions:
        assert find(a, kept.dot) or not covers(a.context, kept.dot)
        assert find(b, kept.dot) or not covers(b.context, kept.dot)


@given(histories)
def test_no_dot_names_two_payloads_in_any_history(owners: Owners) -> None:
    for left in owners.records:
        for right in owners.records:
            assert clashes(left, right) == ()


@given(histories, st.integers(0, OWNERS - 1), st.integers(0, 10), st.booleans())
def test_put_keeps_versions_that_are_neither_covered_nor_older(
    owners: Owners, at: int, timestamp: int, is_explicit: bool
) -> None:
    before = owners.records[at]
    seen = owners.records[(at + 1) % OWNERS].context
    sent = owners.write(
        at, value=b"new", stamp=timestamp, write_id=b"a" * 16, seen=seen, is_explicit=is_explicit
    )
    gone = {
        old.write_id
        for old in before.versions
        if covers(seen, old.dot) or (not is_explicit and old.timestamp < timestamp)
    }
    left = {old.dot for old in before.versions if old.write_id not in gone}
    assert {v.dot for v in owners.records[at].versions} == left | {sent.version.dot}
    assert covers_all(owners.records[at].context, join(before.context, seen))


@given(histories, st.data())
def test_put_replaces_the_siblings_that_its_writer_read_and_keeps_the_others(
    owners: Owners, data: st.DataObject
) -> None:
    state = owners.joined(range(OWNERS))
    alive = [version.dot for version in state.versions]
    hidden = data.draw(st.lists(st.sampled_from(alive), unique=True)) if alive else []
    shown = [dot for dot in alive if dot not in hidden]
    seen = without_hidden(state.context, hidden, shown=shown)
    assert covers_all(state.context, seen)
    assert all(covers(seen, dot) for dot in shown)
    for dot in hidden:
        assert not covers(seen, dot)
        older = range(1, min(each.counter for each in hidden if each.actor == dot.actor))
        assert all(covers(seen, Dot(dot.actor, counter)) for counter in older)
    # A duplicate of a returned version is the same write.
    names = {v.write_id for v in state.versions if v.dot in shown}
    left = {v.dot for v in state.versions if v.write_id not in names}
    for at in range(OWNERS):
        owners.merge(at, state)
    sent = owners.write(0, value=b"new", stamp=0, write_id=b"a" * 16, seen=seen, is_explicit=True)
    for at in range(1, OWNERS):
        owners.deliver(sent, at)
    for record in owners.records:
        assert {v.dot for v in record.versions} == {*left, sent.version.dot}


@given(histories, st.sampled_from([Resolve.MAJORITY, Resolve.NEWEST]), st.permutations(range(3)))
def test_read_modify_write_wins_the_next_read_over_hidden_siblings(
    owners: Owners, resolve: Resolve, order: list[int]
) -> None:
    """The write has the highest timestamp and is on w replicas, whatever the siblings' votes."""
    state = owners.joined(range(OWNERS))
    winner = owners.answer(tuple(range(OWNERS)), resolve).winner
    hidden = losers_to(winner, state, 0)
    shown = [version.dot for version in state.versions if version.dot not in hidden]
    seen = without_hidden(state.context, hidden, shown=shown)
    first, second, third = order
    owners.merge(first, state)  # read repair
    sent = owners.write(
        first, value=b"new", stamp=10, write_id=b"a" * 16, seen=seen, is_explicit=True
    )
    owners.deliver(sent, second)
    for _ in range(2):
        for at in range(OWNERS):
            answer = owners.answer(tuple(range(OWNERS)), resolve).winner
            assert answer is not None
            assert answer.value == b"new"
            owners.merge(at, owners.records[third])


@given(histories, st.integers(0, OWNERS - 1), st.integers(0, 10), st.booleans())
def test_accepting_a_plain_put_leaves_no_older_sibling(
    owners: Owners, at: int, timestamp: int, is_explicit: bool
) -> None:
    sent = owners.write(
        at, value=b"new", stamp=timestamp, write_id=b"a" * 16, is_explicit=is_explicit
    )
    to = (at + 1) % OWNERS
    merged = sync(owners.records[to], sent.record)
    held = owners.deliver(sent, to)
    assert held.context == merged.context
    kept = [v for v in merged.versions if is_explicit or v.timestamp >= timestamp]
    assert [v.dot for v in held.versions] == [v.dot for v in kept]
    assert newest_rival(held, sent.version) == max(
        (v.timestamp for v in kept if v.dot != sent.version.dot and v.timestamp >= timestamp),
        default=0,
    )


@given(histories, st.integers(0, OWNERS - 1))
def test_accepting_a_write_is_idempotent(owners: Owners, to: int) -> None:
    sent = owners.write(0, value=b"new", stamp=5, write_id=b"a" * 16)
    once = owners.deliver(sent, to)
    assert owners.deliver(sent, to) == once


@given(histories)
def test_superseding_one_attempt_of_a_write_supersedes_all_stored_attempts(owners: Owners) -> None:
    for record in owners.records:
        for version in record.versions:
            new = version._replace(
                dot=Dot(99, 1), write_id=b"a" * 16, timestamp=Timestamp(0), is_explicit=True
            )
            seen = Context({}, frozenset((version.dot,)))
            left = put(record, new, seen=seen)
            assert all(v.write_id != version.write_id for v in left.versions)


@given(histories, st.integers(0, OWNERS - 1))
def test_vote_is_recorded_once_and_only_for_a_surviving_version(owners: Owners, owner: int) -> None:
    record: Record = owners.records[owner]
    for version in record.versions:
        voted = with_vote(record, Vote(9, version.dot))
        check(voted)
        assert with_vote(voted, Vote(9, version.dot)) == voted
        assert is_same_state(voted, record)
    assert with_vote(record, Vote(9, Dot(77, 1))) == record


@given(contexts, contexts, contexts)
def test_join_is_the_least_context_that_covers_both(a: Context, b: Context, c: Context) -> None:
    joined = join(a, b)
    assert joined == join(b, a)
    assert covers_all(joined, a)
    assert covers_all(joined, b)
    assert join(joined, c) == join(a, join(b, c))
    for actor in range(1, 5):
        for counter in range(1, 8):
            dot = Dot(actor, counter)
            assert covers(joined, dot) == (covers(a, dot) or covers(b, dot))


@given(contexts, contexts)
def test_covers_all_means_that_every_dot_is_covered(a: Context, b: Context) -> None:
    dots = [Dot(actor, counter) for actor in range(1, 5) for counter in range(1, 8)]
    is_covered = all(covers(a, dot) for dot in dots if covers(b, dot))
    # Single dots that add up to a vector entry do not cover it: they are the weaker form.
    is_filled = any(covers(a, dot) and not covers(Context(a.vector), dot) for dot in dots)
    assert covers_all(a, b) == is_covered or (is_covered and is_filled)


# ---- hints --------------------------------------------------------------------------------------


@given(histories)
def test_hint_removes_only_versions_older_than_its_plain_puts(owners: Owners) -> None:
    mine, hint, _ = owners.records
    merged, taken = sync(mine, hint), merge_hint(mine, hint)
    check(taken)
    assert taken.context == merged.context
    plain = [v for v in merged.versions if find(hint, v.dot) and not v.is_explicit]
    for version in merged.versions:
        is_older = any(version.timestamp < other.timestamp for other in plain)
        assert (find(taken, version.dot) is None) == is_older


@given(histories)
def test_merging_a_hint_keeps_the_votes_of_survivors_and_adds_none(owners: Owners) -> None:
    mine, hint, _ = owners.records
    merged, taken = sync(mine, hint), merge_hint(mine, hint)
    assert taken.votes == tuple(v for v in merged.votes if find(taken, v.dot))
    for version in taken.versions:
        voted = with_vote(mine, Vote(9, version.dot))
        expected = with_vote(taken, Vote(9, version.dot)) if voted != mine else taken
        assert merge_hint(voted, hint) == expected


@given(histories)
def test_merging_a_hint_is_idempotent(owners: Owners) -> None:
    mine, hint, _ = owners.records
    once = merge_hint(mine, hint)
    assert merge_hint(once, hint) == once


stamps = st.lists(st.integers(1, 9), min_size=2, max_size=5, unique=True)


@given(stamps, st.data())
def test_whatever_the_order_of_hints_the_newest_plain_put_survives_and_all_are_covered(
    offsets: list[int], data: st.DataObject
) -> None:
    hints = [
        put(EMPTY, named(actor, timestamp), seen=NOTHING_SEEN)
        for actor, timestamp in enumerate(offsets, start=1)
    ]
    first, *others = data.draw(st.permutations(hints))
    held = first
    for hint in others:
        held = merge_hint(held, hint)
    assert max(v.timestamp for v in held.versions) == max(offsets)
    assert held.context == Context(dict.fromkeys(range(1, len(offsets) + 1), 1))
    # A put survives only if no newer put arrived after it.
    order = [hint.versions[0] for hint in (first, *others)]
    left = {
        v.dot for i, v in enumerate(order) if all(o.timestamp < v.timestamp for o in order[i + 1 :])
    }
    assert {v.dot for v in held.versions} == left


def named(actor: int, timestamp: int) -> Version:
    """Return a plain put with an arbitrary value."""
    return Version(
        Dot(actor, 1),
        Timestamp(timestamp),
        b"%016d" % actor,
        0,
        False,
        False,
        0,
        0,
        b"",
        actor,
        b"v",
    )
