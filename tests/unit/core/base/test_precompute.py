"""Tests that a precomputed result equals the turn's own result and is used only once."""

from __future__ import annotations

import pytest

from kvnode.core.base.precompute import Precomputed
from kvnode.core.constants import AHEAD_MAX


@pytest.fixture
def calls() -> list[tuple[str, int]]:
    return []


def test_precomputed_result_is_used_once_for_the_same_call(calls: list[tuple[str, int]]) -> None:
    def double(name: str, number: int) -> int:
        calls.append((name, number))
        return 2 * number

    ahead = Precomputed()
    ahead.work(double, "a", 1)
    ahead.work(double, "b", 2)
    assert len(calls) == 2
    assert (ahead.call(double, "b", 2), ahead.call(double, "a", 1)) == (4, 2)
    assert len(calls) == 2
    assert not ahead.done
    assert ahead.call(double, "a", 1) == 2
    assert len(calls) == 3


def test_precomputed_result_is_discarded_if_the_call_has_other_arguments(
    calls: list[tuple[str, int]],
) -> None:
    def double(name: str, number: int) -> int:
        calls.append((name, number))
        return 2 * number

    ahead = Precomputed()
    ahead.work(double, "a", 1)
    assert ahead.call(str, 7) == "7"
    assert ahead.call(double, "a", 3) == 6
    assert calls == [("a", 1), ("a", 3)]
    assert not ahead.done


def test_results_with_the_same_first_argument_are_distinguished() -> None:
    ahead = Precomputed()
    for number in (1, 2, 3):
        ahead.work(max, "a", str(number))
    assert [ahead.call(max, "a", "2"), len(ahead.done)] == ["a", 2]
    assert [ahead.call(max, "a", "7"), len(ahead.done)] == ["a", 0]


def test_oldest_unused_results_are_evicted() -> None:
    ahead = Precomputed()
    for number in range(AHEAD_MAX + 2):
        ahead.work(str, number)
    assert [each.result for each in ahead.done] == [str(n + 2) for n in range(AHEAD_MAX)]


def test_unused_result_expires_after_a_few_turns() -> None:
    ahead = Precomputed()
    ahead.work(str, 1)
    for _ in range(AHEAD_MAX):
        ahead.begin_turn()
    ahead.work(str, 2)
    assert len(ahead.done) == 2
    ahead.begin_turn()
    assert [each.result for each in ahead.done] == ["2"]


def test_failed_precomputation_stores_no_result() -> None:
    ahead = Precomputed()
    with pytest.raises(ValueError, match="invalid"):
        ahead.work(int, "x")
    assert not ahead.done
