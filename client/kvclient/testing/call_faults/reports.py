"""Reports the rounds of `each_fault` that a test has passed, and the one in which it has failed.

An iterator never sees the error that ends its loop. Under pytest, the plugin adds the unfinished
round to that error. Elsewhere, the iterator prints the round when it is abandoned.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field


@dataclass
class Rounds:
    """The rounds of one test.

    Attributes:
        on_progress: Called with this object after each round that has passed.
        passed: The number of those rounds, by their kind.
        unfinished: The functions that describe the other rounds.
    """

    on_progress: Callable[[Rounds], None]
    passed: Counter[str] = field(default_factory=Counter)
    unfinished: list[Callable[[], str]] = field(default_factory=list)

    def __str__(self) -> str:
        kinds = ", ".join(f"{kind}: {count}" for kind, count in self.passed.items())
        return f"{self.passed.total()} rounds ({kinds})"


_running_tests: list[Rounds] = []


@contextmanager
def naming_the_fault(on_progress: Callable[[Rounds], None] = lambda _: None) -> Iterator[Rounds]:
    """Count a test's rounds, and add the one that it leaves unfinished to its error."""
    _running_tests.append(rounds := Rounds(on_progress))
    try:
        yield rounds
    except BaseException as error:
        for describe in rounds.unfinished[-1:]:
            error.add_note(describe())
        raise
    finally:
        _running_tests.pop()


def expect_rounds(*kinds: str) -> None:
    """Make the running test's count name these kinds of round, even if it has none of them."""
    for rounds in _running_tests[-1:]:
        rounds.passed.update(dict.fromkeys(kinds, 0))


@contextmanager
def running_round(describe: Callable[[], str], kind: str = "failed calls") -> Iterator[None]:
    """Count a round if the block ends normally, and report it otherwise."""
    is_in_test = bool(_running_tests)
    rounds = _running_tests[-1] if is_in_test else Rounds(lambda _: None)
    rounds.unfinished.append(describe)
    try:
        yield
    except GeneratorExit:
        if not is_in_test:
            sys.stderr.write(f"{describe()}\n")
        raise
    rounds.unfinished.remove(describe)
    rounds.passed[kind] += 1
    rounds.on_progress(rounds)
