"""Tests of shared memory budgets, in which a holder can use at most as much as it leaves free."""

from __future__ import annotations

import pytest

from kvnode.runtime.memory_budget import MemoryBudget, PartialMessages


def fill(budget: MemoryBudget) -> int:
    """Take as much as one holder is allowed, and return the amount."""
    held = 0
    while budget.has_room(1, held=held):
        budget.take(1)
        held += 1
    return held


def test_each_holder_can_take_half_of_the_remaining_budget() -> None:
    budget = MemoryBudget(1_200)
    assert [fill(budget) for _ in range(3)] == [600, 300, 150]


def test_returned_memory_is_free_again() -> None:
    budget = MemoryBudget(100)
    budget.take(130)  # a mandatory response can exceed the budget
    assert budget.free == -30
    budget.give_back(130)
    assert budget.free == 100


def test_returning_more_than_was_taken_is_an_assertion_error() -> None:
    with pytest.raises(AssertionError):
        MemoryBudget(100).give_back(1)


class Holder:
    is_evicted = False

    def evict(self) -> None:
        self.is_evicted = True


def test_above_the_limit_the_large_holder_with_the_oldest_message_is_evicted() -> None:
    messages = PartialMessages(100)
    holders = small, busy, stalled, new = [Holder() for _ in range(4)]
    for holder, size in ((small, 1), (busy, 40), (stalled, 40)):
        messages.update(holder, size)
    messages.update(busy, 40, is_new=True)
    messages.update(new, 19)
    assert not messages.evictions
    messages.update(new, 40)
    assert [holder.is_evicted for holder in holders] == [False, False, True, False]
    for holder in holders:
        messages.update(holder, 0)
    assert (messages.buffered_bytes, messages.evictions) == (0, 1)
