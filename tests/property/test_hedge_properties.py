"""Properties of kvnode.core.requests.quorum.hedging: the budget holds for any order of reads and
hedges.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.requests.quorum.hedging import Hedging
from kvnode.core.settings import Limits

pytestmark = pytest.mark.slow

SHARES = st.sampled_from([0.0, 0.01, 0.05, 0.5, 1.0])


@given(SHARES, st.lists(st.integers(-20, 40), max_size=60))
def test_hedges_never_exceed_their_share_of_reads(share: float, steps: list[int]) -> None:
    hedging, reads, spent = Hedging(Limits(hedge_share=share)), 0, 0
    for step in steps:
        for _ in range(abs(step)):
            if step > 0:
                reads += 1
                hedging.earn()
            else:
                spent += hedging.spend()
        assert spent <= share * reads + 1 + 1e-9
        assert hedging.spent == spent


@given(
    st.lists(st.tuples(st.integers(1, 3), st.integers(0, 10_000_000)), max_size=200),
    st.lists(st.integers(1, 4), min_size=1, max_size=4, unique=True),
)
def test_hedge_delay_stays_within_its_bounds(
    answers: list[tuple[int, int]], owners: list[int]
) -> None:
    limits = Limits()
    hedging = Hedging(limits)
    for node, latency_us in answers:
        hedging.note(node, latency_us)
        usual = hedging.usual_us(node)
        assert usual is not None
        assert usual > 0 or latency_us == 0
    assert 5_000 <= hedging.hedge_delay_us(owners) <= 1_000 * limits.widen_after_ms
