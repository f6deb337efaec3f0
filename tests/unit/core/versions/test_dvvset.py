"""Tests for which versions survive a merge, a put and a replicated write.

These are example cases. The algebraic properties are in tests/property/test_version_properties.py.
"""

from __future__ import annotations

import pytest

from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.versions.dvvset import (
    EMPTY,
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Vote,
    check,
    clashes,
    covers,
    covers_all,
    find,
    find_write,
    is_same_state,
    join,
    trim_context,
    with_vote,
    without_hidden,
)
from kvnode.core.versions.merge import accept, merge_hint, newest_rival, prune, put, sync
from tests.unit.core.builders import (
    context,
    dot,
    dots,
    names,
    record,
    stamp,
    tombstone,
    version,
    write_id,
)

# ---- contexts -----------------------------------------------------------------------------------


def lives(first: int, count: int) -> Context:
    """Return the context of a key that each of `count` incarnations wrote once."""
    return Context(dict.fromkeys(range(first, first + count), 1))


def test_full_context_drops_the_oldest_actors_but_keeps_live_dots() -> None:
    seen = lives(1, CONTEXT_ENTRIES_MAX)
    assert trim_context(seen, ()) is seen
    more = join(seen, Context({1_000: 5}, frozenset((Dot(3, 7),))))
    kept = trim_context(more, (Dot(1, 1),))
    assert len(kept.vector) + len(kept.dots) == CONTEXT_ENTRIES_MAX
    assert not covers(kept, Dot(2, 1))
    assert all(covers(kept, each) for each in (Dot(1, 1), Dot(4, 1), Dot(1_000, 5)))


def test_all_replicas_drop_the_same_actors_from_a_full_context() -> None:
    one = record(version("a1", ms=2), seen=lives(1, CONTEXT_ENTRIES_MAX))
    other = record(version("a1", ms=2), seen=lives(200, CONTEXT_ENTRIES_MAX))
    both = sync(one, other)
    check(both)
    assert both == sync(other, one) == sync(both, one) == sync(both, other)


def test_an_entry_covers_all_counters_up_to_it_and_a_single_dot_only_itself() -> None:
    seen = context("a3", single=("b5",))
    assert [covers(seen, each) for each in dots("a1", "a3", "a4")] == [True, True, False]
    assert [covers(seen, each) for each in dots("b4", "b5", "b6")] == [False, True, False]
    assert not covers(seen, dot("c1"))


@pytest.mark.parametrize(
    ("left", "right", "is_covered"),
    [
        (context(), context(), True),
        (context("a3"), context("a2"), True),
        (context("a3"), context("a4"), False),
        (context("a3"), context("b1"), False),
        (context("a3"), context(single=("a2",)), True),
        (context("a3"), context(single=("a4",)), False),
        (context("a3", single=("a5",)), context(single=("a5",)), True),
        (context("a3", single=("a5",)), context("a5"), False),
        (context("a3", single=("a4", "a5")), context("a5"), False),
        (context(single=("a1",)), context("a1"), False),
    ],
)
def test_a_context_covers_another_when_it_has_seen_all_of_it(
    left: Context, right: Context, is_covered: bool
) -> None:
    assert covers_all(left, right) is is_covered


def test_a_join_takes_the_higher_entry_of_each_actor() -> None:
    assert join(context("a3", "b1"), context("a2", "b4", "c1")) == context("a3", "b4", "c1")


def test_join_drops_single_dots_that_an_entry_covers() -> None:
    joined = join(context("a3", single=("b2", "b9")), context("b4", single=("a2", "a7")))
    assert joined == context("a3", "b4", single=("a7", "b9"))


def test_a_join_keeps_an_entry_rather_than_the_dots_that_add_up_to_it() -> None:
    entry, single = context("a2"), context(single=("a1", "a2"))
    assert join(entry, single) == join(single, entry) == entry


def test_join_with_a_covered_context_returns_the_same_object() -> None:
    seen = context("a3")
    assert join(seen, context("a1")) is seen


def test_context_without_a_hidden_sibling_still_covers_its_actors_earlier_dots() -> None:
    seen = without_hidden(context("a7", "b4"), dots("b4"), shown=dots("a7"))
    assert seen == context("a7", "b3")


def test_hiding_an_actors_first_dot_removes_its_entry() -> None:
    assert without_hidden(context("a7", "b1"), dots("b1"), shown=dots("a7")) == context("a7")


def test_shown_versions_after_a_hidden_sibling_become_single_dots() -> None:
    seen = without_hidden(context("a9", "c2"), dots("a4", "a6"), shown=dots("a5", "a9", "c2"))
    assert seen == context("a3", "c2", single=("a5", "a9"))


def test_hiding_a_single_dot_keeps_the_other_single_dots() -> None:
    state = context("a3", single=("a5", "a8", "b2"))
    assert without_hidden(state, dots("a5"), shown=dots("a8")) == context("a3", single=("a8", "b2"))


# ---- sync ---------------------------------------------------------------------------------------


def test_concurrent_versions_survive_as_siblings_in_dot_order() -> None:
    assert names(sync(record(version("b1")), record(version("a1")))) == ["a1", "b1"]


def test_merge_drops_a_version_that_the_other_record_covers_but_does_not_store() -> None:
    stale = record(version("a1"))
    newer = record(version("b1"), seen=context("a1", "b1"))
    assert names(sync(stale, newer)) == names(sync(newer, stale)) == ["b1"]


def test_late_copy_of_a_superseded_version_does_not_bring_it_back() -> None:
    newer = record(version("b1"), seen=context("a4", "b1"))
    assert sync(newer, record(version("a2"))) == newer


def test_a_tombstone_that_covers_a_value_outlives_it() -> None:
    deleted = record(tombstone("b1"), seen=context("a1", "b1"))
    assert sync(record(version("a1")), deleted) == deleted


def test_merge_with_an_empty_record_changes_nothing() -> None:
    state = record(version("a1"), version("b1"), votes=((1, "a1"),))
    assert sync(EMPTY, state) == sync(state, EMPTY) == state


def test_merge_unites_votes_and_drops_those_for_superseded_versions() -> None:
    left = record(version("a1"), version("c1"), votes=((1, "a1"), (1, "c1")))
    right = record(version("b1"), seen=context("a1", "b1"), votes=((2, "b1"),))
    joined = sync(left, right)
    assert joined.votes == (Vote(1, dot("c1")), Vote(2, dot("b1")))
    check(joined)


def test_one_dot_with_two_payloads_joins_the_same_way_in_either_order() -> None:
    left, right = record(version("a1", b"x")), record(version("a1", b"y"))
    assert clashes(left, right) == (dot("a1"),)
    assert sync(left, right) == sync(right, left)
    assert len(sync(left, right).versions) == 1


def test_equal_payloads_do_not_clash_and_neither_do_different_dots() -> None:
    assert clashes(record(version("a1")), record(version("a1"), version("b1"))) == ()


def test_votes_make_no_difference_to_whether_states_need_repair() -> None:
    one, other = record(version("a1"), votes=((1, "a1"),)), record(version("a1"))
    assert is_same_state(one, other)
    assert not is_same_state(one, record(version("a1"), seen=context("a2")))
    assert not is_same_state(one, record(seen=context("a1")))


# ---- put ----------------------------------------------------------------------------------------


def test_put_to_an_empty_record_is_its_only_version() -> None:
    written = version("a1")
    assert put(EMPTY, written, seen=NOTHING_SEEN) == record(written)


def test_plain_put_supersedes_an_older_version_without_having_seen_it() -> None:
    state = put(record(version("b1", ms=1)), version("a1", ms=2), seen=NOTHING_SEEN)
    assert state == record(version("a1", ms=2), seen=context("a1", "b1"))


@pytest.mark.parametrize("ms", [2, 3])
def test_plain_put_keeps_a_version_with_an_equal_or_later_timestamp(ms: int) -> None:
    state = put(record(version("b1", ms=ms)), version("a1", ms=2), seen=NOTHING_SEEN)
    assert names(state) == ["a1", "b1"]


def test_a_plain_put_supersedes_what_its_session_has_seen_however_new() -> None:
    state = put(record(version("b1", ms=9)), version("a1", ms=2), seen=context("b1"))
    assert names(state) == ["a1"]


def test_an_explicit_put_supersedes_exactly_what_its_context_covers() -> None:
    here = record(version("b1", ms=1), version("c1", ms=1), version("c2", ms=1))
    written = version("a1", ms=9, is_explicit=True)
    state = put(here, written, seen=context(single=("c2",)))
    assert names(state) == ["a1", "b1", "c1"]
    check(state)


def test_version_covered_by_a_put_stays_superseded_when_it_arrives_later() -> None:
    state = put(EMPTY, version("a1"), seen=context("b7"))
    assert sync(state, record(version("b7"))) == state


def test_superseding_one_version_of_a_write_supersedes_its_duplicates() -> None:
    duplicates = [version(name, b"v", ms=5, write_id=write_id("w")) for name in ("b1", "c1")]
    state = put(record(*duplicates), version("a1", is_explicit=True), seen=context("b1"))
    assert names(state) == ["a1"]


def test_a_put_keeps_the_votes_for_what_survives_it() -> None:
    here = record(version("b1", ms=1), version("c1", ms=9), votes=((1, "b1"), (2, "c1")))
    assert put(here, version("a1", ms=5), seen=NOTHING_SEEN).votes == (Vote(2, dot("c1")),)


# ---- accept, votes ------------------------------------------------------------------------------


def test_accepting_a_plain_put_drops_older_versions_and_keeps_them_covered() -> None:
    mine, theirs = record(version("b1", ms=1)), record(version("a1", ms=2))
    state = accept(mine, theirs, dot("a1"))
    assert state == record(version("a1", ms=2), seen=context("a1", "b1"))


def test_accepting_an_older_put_keeps_the_newer_version() -> None:
    state = accept(record(version("b1", ms=3)), record(version("a1", ms=2)), dot("a1"))
    assert names(state) == ["a1", "b1"]


def test_accepting_an_explicit_put_drops_nothing_by_time() -> None:
    theirs = record(version("a1", ms=2, is_explicit=True))
    assert names(accept(record(version("b1", ms=1)), theirs, dot("a1"))) == ["a1", "b1"]


def test_only_the_written_version_supersedes_by_time_not_its_siblings() -> None:
    theirs = record(version("a1", ms=2), version("c1", ms=9))
    assert names(accept(record(version("b1", ms=5)), theirs, dot("a1"))) == ["a1", "b1", "c1"]


def test_accepting_a_locally_superseded_write_changes_nothing() -> None:
    mine = record(version("b1", ms=1), version("c1", ms=1), seen=context("a1", "b1", "c1"))
    assert accept(mine, record(version("a1", ms=2)), dot("a1")) == mine


def test_vote_is_cast_once_and_only_for_a_stored_version() -> None:
    state = record(version("a1"))
    voted = with_vote(state, Vote(2, dot("a1")))
    assert voted.votes == (Vote(2, dot("a1")),)
    assert with_vote(voted, Vote(2, dot("a1"))) is voted
    assert with_vote(state, Vote(2, dot("b1"))) is state


def test_votes_are_kept_in_order() -> None:
    state = record(version("a1"), version("b1"), votes=((3, "a1"),))
    assert [vote.owner for vote in with_vote(state, Vote(1, dot("b1"))).votes] == [1, 3]


# ---- look-ups -----------------------------------------------------------------------------------


def test_versions_are_found_by_dot_and_by_write() -> None:
    first, second = version("a1"), version("b1")
    state = record(first, second)
    assert find(state, dot("b1")) is second
    assert find(state, dot("b2")) is None
    assert find_write(state, write_id("a1")) is first
    assert find_write(state, write_id("x")) is None


def test_newest_rival_ignores_duplicates_and_older_writes() -> None:
    mine = version("a1", ms=5)
    duplicate = version("b1", ms=9, write_id=write_id("a1"))
    assert newest_rival(record(mine, duplicate, version("c1", ms=4)), mine) == 0
    assert newest_rival(record(mine, version("c1", ms=5)), mine) == stamp(5)
    assert newest_rival(record(mine, version("c1", ms=7), version("d1", ms=6)), mine) == stamp(7)


@pytest.mark.parametrize(
    ("written", "now_offset", "is_absence"),
    [
        (version("a1"), 0, False),
        (version("a1", b""), 0, False),
        (tombstone("a1"), 0, True),
        (version("a1", expires_ms=100), -1, False),
        (version("a1", expires_ms=100), 0, True),
    ],
    ids=["a value", "an empty value is a value", "deleted", "not yet expired", "expired"],
)
def test_deleted_or_expired_version_reads_as_absent(
    written: object, now_offset: int, is_absence: bool
) -> None:
    assert written.is_absence(100 + now_offset) is is_absence  # type: ignore[attr-defined]


# ---- merging hints -------------------------------------------------------------------------------


def test_hinted_plain_put_supersedes_older_versions_and_keeps_them_covered() -> None:
    mine = record(version("a1", ms=1), version("b1", ms=3))
    taken = merge_hint(mine, record(version("c1", ms=2)))
    assert names(taken) == ["b1", "c1"]
    assert taken.context == context("a1", "b1", "c1")


def test_hinted_explicit_put_supersedes_only_what_its_context_covers() -> None:
    hint = record(version("c1", ms=9, is_explicit=True), seen=context("b1", "c1"))
    taken = merge_hint(record(version("a1"), version("b1")), hint)
    assert names(taken) == ["a1", "c1"]


def test_newer_local_version_does_not_supersede_a_hinted_one() -> None:
    newer = record(version("a1", ms=9))
    assert names(merge_hint(newer, record(version("b1", ms=1)))) == ["a1", "b1"]


def test_hinted_version_with_an_equal_timestamp_becomes_a_sibling() -> None:
    assert names(merge_hint(record(version("a1")), record(version("b1")))) == ["a1", "b1"]


def test_locally_superseded_hint_changes_nothing() -> None:
    mine = record(version("b1", ms=1), seen=context("a1", "b1"))
    assert merge_hint(mine, record(version("a1", ms=9))) == mine


def test_merging_a_hint_keeps_only_the_votes_of_surviving_versions() -> None:
    mine = record(version("a1", ms=1), version("b1", ms=9), votes=((1, "a1"), (1, "b1")))
    taken = merge_hint(mine, record(version("c1", ms=5), votes=((3, "c1"),)))
    assert taken.votes == (Vote(1, dot("b1")), Vote(3, dot("c1")))


# ---- puts on a fallback --------------------------------------------------------------------------


def test_put_on_a_fallback_covers_only_its_own_dot() -> None:
    taken = put(EMPTY, version("a3"), seen=NOTHING_SEEN, holds_all=False)
    assert taken.context == context(single=("a3",))
    assert put(EMPTY, version("a3"), seen=NOTHING_SEEN).context == context("a3")


def test_put_on_a_fallback_does_not_supersede_an_already_delivered_hint() -> None:
    handed = record(version("a1", ms=9, is_explicit=True))
    later = put(EMPTY, version("a2", is_explicit=True), seen=NOTHING_SEEN, holds_all=False)
    assert names(sync(handed, later)) == ["a1", "a2"]


def test_put_on_a_fallback_supersedes_the_same_stored_versions_as_on_a_replica() -> None:
    held = record(version("a1", ms=1), version("b1", ms=2), version("c1", ms=9))
    written, seen = version("a2", ms=5), context("c1")
    narrow = put(held, written, seen=seen, holds_all=False)
    assert narrow.versions == put(held, written, seen=seen).versions == (written,)
    assert covers_all(narrow.context, held.context)


# ---- invariants ---------------------------------------------------------------------------------

A1, B1 = version("a1"), version("b1")


@pytest.mark.parametrize(
    "broken",
    [
        pytest.param(Record(context("a1", "b1"), (B1, A1), ()), id="versions out of order"),
        pytest.param(Record(context("a1"), (A1, A1), ()), id="a dot twice"),
        pytest.param(Record(context("a1"), (A1, B1), ()), id="held but not seen"),
        pytest.param(Record(Context({1: 0}), (), ()), id="an entry of nothing"),
        pytest.param(Record(context("a3", single=("a2",)), (), ()), id="a dot said twice"),
        pytest.param(
            Record(context("a1"), (A1,), (Vote(2, Dot(1, 1)), Vote(1, Dot(1, 1)))),
            id="votes out of order",
        ),
        pytest.param(Record(context("b1"), (), (Vote(1, dot("b1")),)), id="a vote for the dead"),
    ],
)
def test_check_detects_an_invalid_record(broken: Record) -> None:
    with pytest.raises(AssertionError):
        check(broken)


def test_valid_record_passes_the_invariant_check() -> None:
    check(EMPTY)
    check(record(A1, B1, seen=context("a1", single=("b1",)), votes=((1, "a1"), (1, "b1"))))


# ---- settling -----------------------------------------------------------------------------------


def test_pruned_version_stays_covered_and_loses_its_votes() -> None:
    state = record(A1, B1, votes=((1, "a1"), (2, "b1")))
    left = prune(state, (dot("a1"),))
    check(left)
    assert left == Record(state.context, (B1,), (Vote(2, dot("b1")),))


def test_pruned_version_does_not_return_by_merge_write_or_hint() -> None:
    state = record(A1, B1, votes=((1, "a1"), (2, "b1")))
    left = prune(state, (dot("a1"),))
    assert sync(left, state) == sync(state, left) == left
    assert accept(left, record(A1), dot("a1")) == left
    assert merge_hint(left, record(A1)) == left


def test_pruning_all_versions_fails_an_assertion() -> None:
    with pytest.raises(AssertionError):
        prune(record(A1, B1), dots("a1", "b1"))
