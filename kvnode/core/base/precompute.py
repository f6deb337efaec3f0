"""Caches the results that reader threads have computed for large values, to relieve the node's
loop.

Hashing and copying a megabyte takes as long as a hundred small operations. These are pure
functions, so a reader thread can call them right after reading the record, and the loop finds the
result here. If another write has changed the arguments meanwhile, the loop calls the function
itself.

Each result is used at most once. The cache is bounded and forgets results after a few turns
(iterations of the loop), because every operation must search the cache while it is not empty.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar, TypeVarTuple

from kvnode.core.constants import AHEAD_MAX

A = TypeVar("A")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class _Done:
    """A precomputed call and its result."""

    __slots__ = ("about", "arguments", "function", "result", "turn")

    def __init__(
        self, function: Any, about: Any, arguments: tuple[Any, ...], result: Any, turn: int
    ) -> None:
        self.function = function
        self.about = about
        self.arguments = arguments
        self.result = result
        self.turn = turn


class Precomputed:
    """The cache of precomputed results.

    Any thread may add a result with `work`. Only the event loop may use `call`.
    """

    __slots__ = ("_turn", "done")

    def __init__(self) -> None:
        self.done: deque[_Done] = deque(maxlen=AHEAD_MAX)
        """The cached results. The cache is almost always empty, so hot paths test for emptiness
        before they use `call`, which saves half a microsecond each time.
        """
        self._turn = 0

    def begin_turn(self) -> None:
        """Count one iteration of the node's loop, and evict the results that have gone unused for
        several iterations.
        """
        self._turn += 1
        while self.done and self.done[0].turn < self._turn - AHEAD_MAX:
            self.done.popleft()

    def work(self, function: Callable[[A, *Ts], T], about: A, *arguments: *Ts) -> T:
        """Call a pure function and cache its result.

        `about` is the function's first argument: the key or request that the call concerns.
        """
        result = function(about, *arguments)
        self.done.append(_Done(function, about, arguments, result, self._turn))
        return result

    def call(self, function: Callable[[A, *Ts], T], about: A, *arguments: *Ts) -> T:
        """Return the cached result for these arguments, or call the function."""
        same = [each for each in [*self.done] if each.function is function and each.about == about]
        found = next((each for each in same if each.arguments == arguments), None)
        # Remove the matching result. If none matches, all results for this key are outdated, so
        # remove them all.
        for each in same if found is None else (found,):
            with suppress(ValueError):  # Another thread may have evicted the result.
                self.done.remove(each)
        if found is None:
            return function(about, *arguments)
        result: T = found.result
        return result
