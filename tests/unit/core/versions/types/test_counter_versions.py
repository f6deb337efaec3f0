"""Tests that a counter version is superseded only by a version whose state includes it."""

from __future__ import annotations

from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import Context, Version
from kvnode.core.versions.merge import accept, merge_hint, prune, put, sync
from kvnode.core.versions.resolve import decide, is_conflict, is_open, settle
from kvnode.core.versions.types.counter import COUNTER, CounterState, WriterTotal, encode
from kvnode.core.versions.types.table import type_of, visible
from tests.unit.core.builders import WALL_MS, dot, names, record, tombstone, version


def counted(name: str, ms: int = 0, **of: int) -> Version:
    """Return a counter version in which each writer has added 1 the given number of times."""
    count = CounterState()
    for writer, total in of.items():
        count = count.add(ord(writer), WriterTotal(total, total))
    return version(name, encode(count), ms, type_tag=COUNTER.tag, is_explicit=True)


def test_concurrent_counter_versions_are_summed_and_are_not_a_conflict() -> None:
    both = record(counted("a1", a=5), counted("b1", b=2))
    decision = decide(
        both, owners=(1, 2, 3), unanswered=2, now_ms=WALL_MS, resolve=Resolve.MAJORITY
    )
    assert decision.winner is not None
    assert decision.winner.value == b"7"
    assert not is_conflict(both, WALL_MS)
    assert not is_open(both)
    assert settle(both, owners=(1, 2, 3), now_ms=WALL_MS, resolve=Resolve.MAJORITY) is None


def test_a_context_that_covers_an_increment_without_holding_it_does_not_supersede_it() -> None:
    mine, theirs = record(counted("a2", a=5)), record(version("b1"), seen=Context({1: 9, 2: 1}))
    assert names(sync(mine, theirs)) == names(sync(theirs, mine)) == ["a2", "b1"]


def test_counter_version_included_in_another_is_dropped_regardless_of_context() -> None:
    less, more = record(counted("a1", a=5)), record(counted("b1", a=5, b=1))
    assert names(sync(less, more)) == names(sync(more, less)) == ["b1"]


def test_timestamps_pruning_and_write_ids_never_remove_an_increment() -> None:
    old, put_later = record(counted("a1", a=5)), record(version("b1", ms=9))
    assert names(accept(old, put_later, dot("b1"))) == ["a1", "b1"]
    assert names(merge_hint(old, put_later)) == ["a1", "b1"]
    both = record(counted("a1", a=5), counted("b1", b=2))
    assert names(prune(both, [dot("a1")])) == ["a1", "b1"]
    assert names(drop_duplicates(both, both, record(version("c1", write_id=b"a1")))) == ["a1", "b1"]
    assert names(put(both, version("c1", ms=9), seen=both.context)) == ["a1", "b1", "c1"]


def test_put_concurrent_with_a_counter_is_added_to_it() -> None:
    beside = record(counted("a1", a=5), version("b1", b"100", ms=9))
    assert type_of(beside) is COUNTER
    assert visible(beside, WALL_MS)[0].value == b"105"


def test_ordinary_key_read_as_a_counter_shows_its_value() -> None:
    assert COUNTER.state_of(record(version("a1", b"7")).versions).value(WALL_MS) == b"7"
    assert COUNTER.state_of(record(tombstone("a1")).versions).value(WALL_MS) is None


def test_read_returns_the_counters_expiry() -> None:
    lasting = record(version("a1", b"7", expires_ms=WALL_MS + 5), counted("b1", b=2))
    now, later = visible(lasting, WALL_MS)[0], visible(lasting, WALL_MS + 5)[0]
    assert (now.value, now.expires_ms) == (b"9", WALL_MS + 5)
    assert later.is_absence(WALL_MS + 5)
