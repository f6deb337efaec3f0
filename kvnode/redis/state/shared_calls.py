"""Lets commands that would make the same kind of call share one, as writes share a log sync.

Invariants:
- A call starts after all its parts were added, in a later pass of the event loop.
- A call waits for the previous one of its name only until that has run for `hold_s`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import Any, TypeVar

from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps

T = TypeVar("T")


class SharedCalls:
    """The calls that are collecting parts, and the running calls that they wait for, by name."""

    def __init__(self) -> None:
        self._open: dict[Hashable, list[Any]] = {}
        self._running: dict[Hashable, asyncio.Future[None]] = {}

    def add(
        self, name: Hashable, part: T, run: Callable[[list[T]], Steps[None]], hold_s: float = 0.0
    ) -> Steps[None] | None:
        """Add a part to a call. If the call is new, return its steps, which the caller must run."""
        if (parts := self._open.get(name)) and len(parts) < REQUESTS_PER_STEP:
            parts.append(part)
            return None
        parts = self._open[name] = [part]
        return self._call(name, parts, run, hold_s)

    def _call(
        self, name: Hashable, parts: list[T], run: Callable[[list[T]], Steps[None]], hold_s: float
    ) -> Steps[None]:
        loop = asyncio.get_running_loop()
        if (previous := self._running.get(name)) is None:
            previous = loop.create_future()
            previous.set_result(None)
        yield previous
        if self._open.get(name) is parts:
            del self._open[name]
        if not hold_s or name in self._running:
            yield from run(parts)
            return
        ended = self._running[name] = loop.create_future()
        timer = loop.call_later(hold_s, self._let_next_start, name)
        yield from run(parts)  # After an exception, the timer lets the next call start.
        if not ended.done():
            timer.cancel()
            self._let_next_start(name)

    def _let_next_start(self, name: Hashable) -> None:
        self._running.pop(name).set_result(None)
