"""Counts the rounds of `each_fault` that a test has passed, for pytest's progress and summary."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_running_tests: list[tuple[Counter[str], Callable[[], None]]] = []


@contextmanager
def counting(rounds: Counter[str], on_change: Callable[[], None]) -> Iterator[None]:
    """Add the running test's rounds to a counter, by their kind."""
    _running_tests.append((rounds, on_change))
    try:
        yield
    finally:
        _running_tests.pop()


def add(kind: str, number: int) -> None:
    """Count rounds. A number of 0 makes the description name a kind of which there may be none."""
    for rounds, on_change in _running_tests[-1:]:
        rounds[kind] += number
        if number:
            on_change()


def describe(rounds: Counter[str]) -> str:
    """Return the total, and the number of each kind."""
    kinds = ", ".join(f"{kind}: {number}" for kind, number in rounds.items())
    return f"{rounds.total()} rounds ({kinds})"
