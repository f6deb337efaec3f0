"""Keeps the commands that wait for their latches.

Nearly every command waits for one round trip, and nearly none reaches its timeout. All of them
therefore share one timer, and none has a future.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Generic, TypeVar

from kvnode.redis.procedures.steps import LatchWait

T = TypeVar("T")

_CHECK_GAP_S = 0.01
"""The shortest pause after a search for timeouts, which visits every waiting command."""


class LatchWaits(Generic[T]):
    """The waiting commands of one driver.

    Args:
        on_ended: Gets each command once, when its hold is granted or its time is up.
    """

    def __init__(self, on_ended: Callable[[T], None]) -> None:
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._waits: dict[LatchWait, tuple[T, float]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf

    def add(self, wait: LatchWait, command: T) -> None:
        """Let a command wait for a hold that has not been granted."""
        ends_at = self._loop.time() + wait.timeout_ms / 1_000
        self._waits[wait] = command, ends_at
        wait.hold.on_granted = partial(self._end, wait)
        if ends_at < self._timer_at:
            self._set_timer(ends_at)

    def _end(self, wait: LatchWait) -> None:
        wait.hold.on_granted = None
        self._on_ended(self._waits.pop(wait)[0])

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(at - self._loop.time(), self._end_overdue)

    def _end_overdue(self) -> None:
        now = max(self._timer_at, self._loop.time())
        self._timer, self._timer_at = None, inf
        for wait in [wait for wait, (_, ends_at) in self._waits.items() if ends_at <= now]:
            self._end(wait)
        if self._waits:
            first = min(ends_at for _, ends_at in self._waits.values())
            self._set_timer(max(first, now + _CHECK_GAP_S))
