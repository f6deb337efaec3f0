"""Tests of folding and closing a counter, and of writes that are concurrent with either."""

from __future__ import annotations

from itertools import permutations

import pytest

from kvnode.core.constants import COUNTER_WRITERS_KEPT, EXPIRES_MS_MAX
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.merge import sync
from kvnode.core.versions.types.counter import (
    COUNTER,
    CounterBase,
    CounterState,
    WriterTotal,
    encode,
    merge,
)
from kvnode.core.versions.types.counter_cleanup import cleaned, cleanup_due
from kvnode.core.versions.types.table import type_of, without_replaced_tombstones
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.increments import ALONE, CounterReplica, increment, read
from tests.unit.core.builders import WALL_MS, context, record, version

END = WALL_MS - 10_000
"""When the first writer of each counter ends."""
LIVE = first_writer_id(WALL_MS + 60_000)


def counted(*totals: int, state: CounterState | None = None) -> CounterState:
    """Return a counter whose writers have these totals, and end one millisecond apart."""
    state = state or CounterState()
    for at, total in enumerate(totals):
        state = state.add(first_writer_id(END + at), WriterTotal(1, total))
    return state


def base(at_ms: int, value: bytes | None = None, expires_ms: int = 0) -> CounterBase:
    return CounterBase(timestamp(at_ms), bytes(15) + b"p", value, expires_ms, is_sure=True)


def cleanup(state: CounterState) -> CounterState:
    after = cleaned(state, WALL_MS)
    assert after is not None
    assert COUNTER.dominates(after, state)
    return after


def values(*states: CounterState, now_ms: int = WALL_MS) -> set[bytes | None]:
    """Return the values that the states have when they are merged in every order."""
    return {
        COUNTER.state_of([stored("a1", one) for one in order]).value(now_ms)
        for order in permutations(states)
    }


def stored(name: str, state: CounterState):
    plain = version(name, encode(state), type_tag=COUNTER.tag)
    return plain._replace(is_tombstone=COUNTER.is_tombstone(state))


DELETED = counted(5, 7).put(base(END - 1_000))
EXPIRED = counted(5, 7).touch(timestamp(END - 2_000), END + 500)
GONE = pytest.mark.parametrize(
    "gone", [DELETED, EXPIRED, DELETED.fold(first_writer_id(END + 1))], ids=["del", "ttl", "folded"]
)


def test_a_live_counter_is_due_only_once_enough_writers_have_ended() -> None:
    assert cleanup_due(counted(*[1] * (COUNTER_WRITERS_KEPT - 1))) is None
    assert cleanup_due(counted(*[1] * 20)) == END + COUNTER_WRITERS_KEPT - 1
    assert cleanup_due(counted(1).touch(1, EXPIRES_MS_MAX)) is None


def test_a_gone_counter_is_due_after_its_last_writer_and_its_expiry() -> None:
    assert cleanup_due(DELETED) == END + 1
    assert cleanup_due(EXPIRED) == END + 500
    assert not COUNTER.is_tombstone(cleaned(DELETED, END))
    assert not COUNTER.is_tombstone(cleaned(EXPIRED, END + 499))


def test_a_fold_keeps_the_value_and_the_live_writers() -> None:
    state = counted(1, 2).put(base(END - 1, b"100"))
    state = counted(0, 0, 4, state=state).add(LIVE, WriterTotal(1, 8))
    folded = cleanup(state)
    assert (folded.value(WALL_MS), [*folded.totals.of]) == (b"112", [LIVE])
    assert values(folded, state.add(LIVE, WriterTotal(2, 9))) == {b"113"}


def test_increments_that_add_up_to_zero_do_not_look_deleted_after_a_fold() -> None:
    state = counted(1, -1, *[0] * 10, state=CounterState(base(END - 1)))
    folded = cleanup(state)
    assert (folded.value(WALL_MS), len(folded.totals.of)) == (b"0", 1)
    assert cleanup_due(folded) is None


def test_writers_from_before_a_delete_are_folded_although_an_earlier_id_has_counted_since() -> None:
    state = counted(*[1] * 12).put(base(END - 1)).add(first_writer_id(END), WriterTotal(2, 4))
    assert cleanup_due(state) is not None
    assert (cleanup(state).value(WALL_MS), cleanup(state).totals.of) == (b"3", {})


@GONE
def test_a_gone_counter_becomes_a_tombstone(gone: CounterState) -> None:
    assert not COUNTER.is_tombstone(gone)
    assert COUNTER.is_tombstone(cleanup(gone))
    assert values(cleanup(gone), gone) == {None}


def test_an_increment_during_the_cleanup_counts_from_zero() -> None:
    assert values(cleanup(DELETED), DELETED.add(LIVE, WriterTotal(1, 3))) == {b"3"}


@GONE
def test_a_put_during_the_cleanup_keeps_its_value(gone: CounterState) -> None:
    assert values(cleanup(gone), gone.put(base(WALL_MS, b"40"))) == {b"40"}


@GONE
@pytest.mark.parametrize("knows_tombstone", [False, True])
def test_a_window_that_starts_during_or_after_the_cleanup_keeps_its_count_and_expiry(
    gone: CounterState, knows_tombstone: bool
) -> None:
    tombstone = cleanup(gone)
    known = read(tombstone if knows_tombstone else gone)
    written = CounterReplica().take(increment(1, 3, LIVE, expires_ms=WALL_MS + 50, remote=known))
    window = COUNTER.state_of(written.versions)
    assert values(tombstone, window, gone) == {b"3"}
    assert values(tombstone, window, gone, now_ms=WALL_MS + 50) == {None}


@GONE
def test_a_leftover_tombstone_changes_no_counter_that_began_after_the_purge(gone) -> None:
    touched = CounterState().add(LIVE, WriterTotal(1, 3)).touch(timestamp(WALL_MS), WALL_MS + 50)
    written = CounterReplica().take(increment(1, 3, LIVE, expires_ms=WALL_MS + 50, remote=ALONE))
    for fresh in (touched, COUNTER.state_of(written.versions)):
        assert values(cleanup(gone), fresh) == {b"3"}
        assert values(cleanup(gone), fresh, now_ms=WALL_MS + 50) == {None}


def test_a_leftover_tombstone_does_not_reset_a_later_folded_sum() -> None:
    later = CounterState().add(LIVE, WriterTotal(1, 3)).fold(LIVE + 1)
    assert values(cleanup(DELETED), later) == {b"3"}


def test_a_counter_can_be_closed_a_second_time() -> None:
    again = cleanup(DELETED).add(first_writer_id(END + 50), WriterTotal(1, 3))
    again = again.touch(timestamp(END + 60), END + 70)
    assert merge(cleanup(DELETED), again) == again
    assert COUNTER.is_tombstone(cleanup(again))


def test_only_a_replica_without_versions_supersedes_a_counter_by_its_context() -> None:
    counter = record(stored("a1", DELETED))
    assert sync(counter, Record(context("a1"), (), ())).versions == ()
    overwritten = Record(context("a1", "b1"), (version("b1"),), ())
    assert len(sync(counter, overwritten).versions) == 2


def test_an_ordinary_write_supersedes_the_tombstone_of_a_counter() -> None:
    tombstone, value = stored("a1", cleanup(DELETED)), version("b1")
    assert sync(record(tombstone), Record(context("a1", "b1"), (value,), ())).versions == (value,)
    assert without_replaced_tombstones(record(tombstone, value), WALL_MS).versions == (value,)
    assert type_of(without_replaced_tombstones(record(tombstone), WALL_MS)) is COUNTER
