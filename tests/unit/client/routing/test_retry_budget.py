"""Tests of the token bucket that limits retries."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient._routing.retry_budget import RetryBudget


@pytest.mark.slow
@given(st.integers(1, 20), st.floats(1, 50), st.lists(st.booleans(), max_size=400))
def test_spending_stays_within_the_share_plus_the_burst(
    part: int, most: float, spends: list[bool]
) -> None:
    budget = RetryBudget(1 / part, most)
    begun = spent = 0
    for is_spend in spends:
        if is_spend:
            spent += budget.spend()
        else:
            budget.earn()
            begun += 1
        assert spent <= most + begun / part + 1e-6


def test_empty_budget_refills_as_operations_start() -> None:
    budget = RetryBudget(0.25, 1.0)
    assert budget.spend()
    assert not budget.spend()
    for _ in range(4):
        budget.earn()
    assert budget.spend()
    assert not budget.spend()


def test_debt_is_repaid_before_the_budget_can_be_spent_again() -> None:
    budget = RetryBudget(0.5, 2.0)
    assert budget.spend()
    assert budget.spend()
    for _ in range(9):
        budget.owe()
    for _ in range(5):
        budget.earn()
        assert not budget.spend()
    budget.earn()
    assert budget.spend(), "the debt has a bound too"
