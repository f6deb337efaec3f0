"""Properties of kvnode.core.versions.types.counter: states merge in any order without loss."""

from __future__ import annotations

from functools import reduce

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.types.counter import (
    COUNTER,
    CounterBase,
    CounterState,
    WriterTotal,
    WriterTotals,
    decode,
    encode,
    merge,
)
from tests.unit.core.builders import version

pytestmark = pytest.mark.slow

HORIZON = 2
WRITERS = st.integers(0, 4)
TOTALS = st.dictionaries(WRITERS, st.integers(1, 4), max_size=4)


def totals(numbers: dict[int, int], *, is_folded: bool = False) -> WriterTotals:
    """Return totals in which the n-th increment of each writer has added n."""
    of = {writer: WriterTotal(n, n * (n + 1) // 2) for writer, n in numbers.items()}
    if not is_folded:
        return WriterTotals(of)
    # Writers are folded only once their totals are final, so every node folds the same sum.
    final = {writer: WriterTotal(4, 10) for writer in range(HORIZON)}
    return WriterTotals(of | final).fold(HORIZON)


@st.composite
def counts(draw: st.DrawFn) -> CounterState:
    is_folded = draw(st.booleans())
    known = totals(draw(TOTALS), is_folded=is_folded)
    timestamp = draw(st.integers(0, 2))
    if not timestamp:
        return CounterState(None, known)
    cut = draw(st.none() | TOTALS.map(totals))
    is_sure = cut is not None and draw(st.booleans())
    base = CounterBase(
        timestamp, b"p%015d" % timestamp, b"%d" % timestamp, cut=cut, is_sure=is_sure
    )
    return CounterState(base, known)


@given(counts(), counts(), counts())
def test_states_merge_in_any_order(a: CounterState, b: CounterState, c: CounterState) -> None:
    assert merge(a, b) == merge(b, a)
    assert merge(merge(a, b), c) == merge(a, merge(b, c))
    assert merge(a, a) == a
    assert merge(a, merge(a, b)) == merge(a, b)


@given(counts(), counts())
def test_a_merge_has_the_newest_total_of_each_writer(a: CounterState, b: CounterState) -> None:
    both = merge(a, b).totals
    for known in (a.totals, b.totals):
        for writer, total in known.of.items():
            assert writer < both.horizon or both.of[writer] >= total


@given(st.lists(counts(), max_size=5))
def test_dropping_dominated_states_does_not_change_the_merge(states: list[CounterState]) -> None:
    versions = [
        version(f"a{at}", encode(state), type_tag=COUNTER.tag) for at, state in enumerate(states, 1)
    ]
    assert [decode(one.value) for one in versions] == states
    kept: dict[Dot, Version] = {}
    COUNTER.supersede(kept, versions)
    assert COUNTER.state_of(list(kept.values())) == reduce(merge, states, CounterState())
