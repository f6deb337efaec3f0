"""What other threads have worked out of large values, for the turn that asks for the same.

To hash and copy a megabyte takes a turn as long as a hundred small operations. But functions from
bytes to bytes give the same whenever they are called. So a thread calls them once it has read what
is held, and the turn finds the result. Where it asks for something else, since another write came
between, it calls the function itself.

Laws: what is given is what the function would return; it is given once; what is kept is bounded,
and gone after a few turns, since all others have to look whether something is there for them.
Tests: tests/unit/core/test_precompute.py. Left out: what is worked out
(kvnode.core.turns.precompute).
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
    """A call, and what it gave."""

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
    """Results that wait for their turn. `work` is for any thread, `call` for that of the turns."""

    __slots__ = ("_turn", "done")

    def __init__(self) -> None:
        self.done: deque[_Done] = deque(maxlen=AHEAD_MAX)
        """Nearly always empty: who is asked for each operation looks here before it calls, which
        spares it half a microsecond a time (measured)."""
        self._turn = 0

    def begin_turn(self) -> None:
        """Forget what the latest turns have not asked for."""
        self._turn += 1
        while self.done and self.done[0].turn < self._turn - AHEAD_MAX:
            self.done.popleft()

    def work(self, function: Callable[[A, *Ts], T], about: A, *arguments: *Ts) -> T:
        """Call a pure function, and keep what it returns. `about`: a key, or a request. Raises what
        the function does."""
        result = function(about, *arguments)
        self.done.append(_Done(function, about, arguments, result, self._turn))
        return result

    def call(self, function: Callable[[A, *Ts], T], about: A, *arguments: *Ts) -> T:
        """Return what the function gives for these arguments."""
        same = [each for each in [*self.done] if each.function is function and each.about == about]
        found = next((each for each in same if each.arguments == arguments), None)
        for each in same if found is None else (found,):  # else outdated, all of them
            with suppress(ValueError):  # it has made room for others
                self.done.remove(each)
        if found is None:
            return function(about, *arguments)
        result: T = found.result
        return result
