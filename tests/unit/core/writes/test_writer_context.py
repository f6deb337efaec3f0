"""Tests for the causal context that a successful write returns."""

from __future__ import annotations

from kvnode.core.constants import CONTEXT_ENTRIES_MAX, WRITER_DOTS_MAX
from kvnode.core.messages.events import WriteKind
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Record, covers
from kvnode.core.writes.operation import Change
from kvnode.core.writes.writer_context import with_latest_dots, writer_context
from tests.unit.core.builders import context, dot, record, version

MINE = version("a1", ms=5)
SIBLING = version("b4", ms=9)


def returned(local: Record, *others: Record, seen: Context = NOTHING_SEEN) -> Context:
    return writer_context(seen, Change(local, MINE), (local, *others))


def test_context_covers_the_versions_superseded_on_the_coordinator() -> None:
    assert returned(record(MINE, seen=context("a1", "b4"))) == context("a1", "b4")


def test_context_covers_the_versions_superseded_on_other_replicas() -> None:
    local = record(MINE, seen=context("a1", "b4"))
    other = record(MINE, seen=context("a1", "b2", "c7"))
    assert returned(local, other) == context("a1", "b4", "c7")


def test_context_covers_what_the_client_has_seen_and_the_replicas_have_not() -> None:
    assert returned(record(MINE), seen=context("c2")) == context("a1", "c2")


def test_context_excludes_a_surviving_sibling() -> None:
    assert returned(record(MINE, SIBLING), seen=context("c2")) == context("c2", single=("a1",))


def test_context_covers_every_stored_attempt_of_the_write() -> None:
    earlier = version("b4", ms=5, write_id=MINE.write_id)
    assert returned(record(MINE), record(MINE, earlier)) == context(single=("a1", "b4"))


def test_context_excludes_a_sibling_on_another_replica() -> None:
    assert returned(record(MINE), record(MINE, SIBLING)) == context(single=("a1",))


def test_context_excludes_the_version_that_superseded_the_write() -> None:
    newer = record(SIBLING, seen=context("a1", "b4"))
    assert returned(record(MINE), newer) == context(single=("a1",))


def test_context_keeps_only_the_latest_dots_while_a_sibling_stays_unseen() -> None:
    seen = context()
    for number in range(1, 2 * CONTEXT_ENTRIES_MAX):
        mine = version(f"a{number}")
        state = record(mine, SIBLING)
        seen = writer_context(seen, Change(state, mine), (state,))
        assert covers(seen, mine.dot)
        assert len(seen.dots) <= WRITER_DOTS_MAX + 1
    assert not covers(seen, dot("b4"))


def test_merged_context_stays_within_the_size_limit() -> None:
    mine = record(MINE, seen=Context(dict.fromkeys(range(1, CONTEXT_ENTRIES_MAX), 1)))
    theirs = record(MINE, seen=Context(dict.fromkeys(range(200, 700), 1)))
    merged = returned(mine, theirs)
    assert len(merged.vector) == CONTEXT_ENTRIES_MAX
    assert covers(merged, MINE.dot)


def test_retry_of_a_superseded_write_returns_only_its_original_context() -> None:
    newer = record(SIBLING, seen=context("a1", "b4"))
    change = Change(newer, SIBLING, WriteKind.REPAIR, is_superseded=True)
    assert writer_context(context("c2"), change, (newer,)) == context("c2")


def test_trimmed_context_keeps_the_latest_single_dots_of_each_actor() -> None:
    seen = context("c9", single=("a1", "a2", "a3", "b1"))
    assert with_latest_dots(seen, 4) is seen
    assert with_latest_dots(seen, 2) == context("c9", single=("a2", "a3", "b1"))
