"""Defers a client's socket writes, so that operations which start together share a frame."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import TypeVar

T = TypeVar("T")


class DueWrites:
    """The streams that have something to send. Their writes must not raise."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._context = Context()
        self._due: dict[Callable[[], None], None] = {}
        self._will_run = False

    def add(self, write: Callable[[], None]) -> None:
        """Call `write` once, at the latest on the event loop's next pass."""
        self._due[write] = None
        if not self._will_run:
            self._will_run = True
            self._loop.call_soon(self._run, context=self._context)

    def run_after(self, start: Callable[[T], None], argument: T) -> None:
        """Call `start`, and then write at once. This saves a pass if nothing else will start."""
        self._will_run = True
        try:
            start(argument)
        finally:
            self._run()

    def _run(self) -> None:
        due, self._due, self._will_run = self._due, {}, False
        for write in due:
            write()
