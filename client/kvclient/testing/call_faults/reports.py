"""Reports the round of `each_fault` in which a test has failed.

An iterator never sees the error that ends its loop. Under pytest, the plugin adds the unfinished
round to that error. Elsewhere, the iterator prints the round when it is abandoned.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_running_tests: list[list[Callable[[], str]]] = []
"""For each running test, the functions that describe its unfinished rounds."""


@contextmanager
def naming_the_fault() -> Iterator[None]:
    """Add the rounds that a test leaves unfinished to its error."""
    _running_tests.append([])
    try:
        yield
    except BaseException as error:
        for describe in _running_tests[-1][-1:]:
            error.add_note(describe())
        raise
    finally:
        _running_tests.pop()


@contextmanager
def running_round(describe: Callable[[], str]) -> Iterator[None]:
    """Report a round, unless the block ends normally."""
    is_in_test = bool(_running_tests)
    unfinished = _running_tests[-1] if is_in_test else []
    unfinished.append(describe)
    try:
        yield
    except GeneratorExit:
        if not is_in_test:
            sys.stderr.write(f"{describe()}\n")
        raise
    unfinished.remove(describe)
