"""Limits how many tasks do something at the same time."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from kvnode.core.tasks.steps import Steps, Wait

_Result = TypeVar("_Result")


class Window:
    """A semaphore for tasks, which admits them in the order of their arrival."""

    __slots__ = ("_admitted", "_size", "_waiting")

    def __init__(self, size: Callable[[], int]) -> None:
        """`size` returns the current limit, which is at least 1."""
        self._size = size
        self._admitted: set[object] = set()
        self._waiting: OrderedDict[object, Callable[[None], None]] = OrderedDict()

    @property
    def admitted(self) -> int:
        """The number of tasks that are inside the window."""
        return len(self._admitted)

    @property
    def waiting(self) -> int:
        """The number of tasks that wait to be admitted."""
        return len(self._waiting)

    def run(self, steps: Steps[_Result]) -> Steps[_Result]:
        """Run a generator once the window has a free place."""
        try:
            if self._waiting or len(self._admitted) >= self._size():
                yield Wait(partial(self._waiting.__setitem__, steps))
            else:
                self._admitted.add(steps)
            return (yield from steps)
        finally:
            self._waiting.pop(steps, None)
            self._admitted.discard(steps)
            while self._waiting and len(self._admitted) < self._size():
                admitted, resume = self._waiting.popitem(last=False)
                self._admitted.add(admitted)
                resume(None)
