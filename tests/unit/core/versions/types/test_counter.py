"""Tests for kvnode.core.versions.types.counter: a counter's state and its encoding."""

from __future__ import annotations

from fractions import Fraction

import pytest

from kvnode.core.constants import COUNTER_WRITERS_MAX
from kvnode.core.versions.types.counter import (
    COUNTER,
    CounterBase,
    CounterState,
    NotCountable,
    WriterTotal,
    WriterTotals,
    decode,
    encode,
    merge,
)
from tests.unit.core.builders import dot, version

NOW_MS = 1_000


def totals(**of: tuple[int, int]) -> WriterTotals:
    return WriterTotals({ord(name): WriterTotal(*total) for name, total in of.items()})


def base(
    stamp: int, value: bytes | None, cut: WriterTotals | None = None, **more: object
) -> CounterBase:
    return CounterBase(stamp, b"p%015d" % stamp, value, cut=cut, **more)  # type: ignore[arg-type]


def test_a_counter_shows_the_sum_of_its_writers() -> None:
    assert CounterState(None, totals(a=(1, 5), b=(7, -2))).value(NOW_MS) == b"3"


def test_counter_adds_to_a_put_only_the_increments_that_the_put_had_not_seen() -> None:
    count = CounterState(base(1, b"100", cut=totals(a=(1, 5))), totals(a=(2, 7), b=(1, 1)))
    assert count.value(NOW_MS) == b"103"


def test_deleted_counter_is_absent_until_the_next_increment() -> None:
    deleted = CounterState(None, totals(a=(1, 5))).put(base(1, None))
    assert deleted.value(NOW_MS) is None
    again = deleted.add(ord("a"), WriterTotal(2, 6)).add(ord("b"), WriterTotal(1, -1))
    assert again.value(NOW_MS) == b"0"


def test_counter_expires_with_its_base() -> None:
    count = CounterState(base(1, b"7", expires_ms=NOW_MS), totals(a=(1, 5)))
    assert count.value(NOW_MS - 1) == b"12"
    assert count.value(NOW_MS) is None


@pytest.mark.parametrize("value", [b"x", b"", b"1.5", b"1 ", b"-", b"1_0", "\u0663".encode()])
def test_non_integer_value_can_be_read_but_not_incremented(value: bytes) -> None:
    count = CounterState(base(1, value))
    assert count.value(NOW_MS) == value
    with pytest.raises(NotCountable, match="not an integer"):
        count.add(1, WriterTotal(1, 1))


def test_late_or_repeated_increment_changes_nothing() -> None:
    count = CounterState().add(1, WriterTotal(2, 20))
    assert count.add(1, WriterTotal(1, 10)) == count
    assert count.add(1, WriterTotal(2, 20)) == count


def test_new_writer_beyond_the_limit_is_refused_but_known_writers_continue() -> None:
    full = CounterState(
        None, WriterTotals({n: WriterTotal(1, 1) for n in range(COUNTER_WRITERS_MAX)})
    )
    with pytest.raises(NotCountable, match="32,768 recent writers"):
        full.add(COUNTER_WRITERS_MAX, WriterTotal(1, 1))
    assert full.add(0, WriterTotal(2, 2)).value(NOW_MS) == b"32769"


def test_old_writers_are_folded_into_one_sum_and_cannot_increment_again() -> None:
    whole = CounterState(base(1, b"0", cut=totals(a=(1, 5))), totals(a=(2, 7), c=(1, 1)))
    folded = whole.fold(ord("b"))
    assert [*folded.totals.of] == [ord("c")]
    assert folded.value(NOW_MS) == whole.value(NOW_MS) == b"3"
    assert merge(folded, whole) == merge(whole, folded) == folded
    with pytest.raises(NotCountable, match=r"writer id\) has expired"):
        folded.add(ord("a"), WriterTotal(3, 9))


def test_merge_prefers_the_earliest_quorum_informed_attempt_of_a_put() -> None:
    """An isolated fallback saw too few increments, and a late attempt may have seen later ones."""
    alone = CounterState(base(1, b"0", cut=totals()))
    sure = CounterState(base(1, b"0", cut=totals(a=(1, 5)), is_sure=True), totals(a=(1, 5)))
    late = CounterState(base(1, b"0", cut=totals(a=(2, 6)), is_sure=True), totals(a=(2, 6)))
    assert merge(alone, sure).value(NOW_MS) == b"0"
    assert merge(late, sure).value(NOW_MS) == b"1"


def test_dominated_states_and_all_but_one_of_equal_states_are_superseded() -> None:
    less, more = (
        CounterState(None, totals(a=(1, 5))),
        CounterState(None, totals(a=(2, 7), b=(1, 1))),
    )
    other = CounterState(None, totals(c=(1, 1)))
    states = {"a1": less, "a2": more, "a3": other, "a4": other}
    versions = [version(name, encode(one), type_tag=COUNTER.tag) for name, one in states.items()]
    kept = {one.dot: one for one in versions}
    COUNTER.supersede(kept, versions)
    assert list(kept) == [dot("a2"), dot("a4")]


def test_decoding_inverts_encoding() -> None:
    put = base(3, b"12", cut=totals(a=(1, -5)), expires_ms=9, is_sure=True)
    for count in (
        CounterState(),
        CounterState(put, totals(a=(1, -5), b=(2, 8))),
        CounterState(base(4, None), WriterTotals({}, horizon=9, folded=-(1 << 70))),
    ):
        assert decode(encode(count)) == count


def test_fractions_survive_encoding_and_folding() -> None:
    cut = totals(a=(1, Fraction("-0.25")))
    count = CounterState(base(3, b"10.5", cut), totals(a=(2, Fraction("-1e-17")), b=(1, 3)))
    for each in (count, count.fold(ord("b")), count.fold(ord("c"))):
        assert decode(encode(each)) == each
        assert each.value(NOW_MS) == b"13.74999999999999999"


def test_a_counter_without_fractions_has_the_format_of_earlier_releases() -> None:
    whole = CounterState(None, totals(a=(2, Fraction(3))))
    assert encode(whole) == encode(CounterState(None, totals(a=(2, 3))))
    assert encode(whole)[0] == 1
