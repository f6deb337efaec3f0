"""A fake of the pump, for testing the components that submit events to it."""

from __future__ import annotations

import asyncio
import functools
from typing import Any

from kvnode.core.membership.liveness.cluster_time import ClusterTime
from kvnode.core.messages.events import Event
from kvnode.runtime.clock import LoopClock
from kvnode.runtime.tracing import Tracing


class FakePump:
    """A fake pump that records the submitted events."""

    def __init__(self) -> None:
        self.failures: list[BaseException] = []
        self.fail = self.failures.append
        self.tracing = Tracing(lambda _: None)
        self.cluster_time = ClusterTime(60_000)
        self.is_busy = False
        self.all: list[Event] = []
        self._news: asyncio.Queue[Event] = asyncio.Queue()

    @functools.cached_property
    def clock(self) -> LoopClock:
        """Create the clock on first use, because it needs a running event loop."""
        return LoopClock()

    def submit(self, event: Event) -> None:
        self.all.append(event)
        self._news.put_nowait(event)

    def watch_disk(self, stall, now) -> None:
        """Do nothing, because this pump has no disk."""

    def correct_clock(self) -> None:
        """Do nothing, because the tests of this process share one clock."""

    async def next(self, kind: type) -> Any:
        """Return the next event of a kind."""
        while True:
            event = await self._news.get()
            if isinstance(event, kind):
                return event

    def of(self, kind: type) -> list[Any]:
        return [event for event in self.all if isinstance(event, kind)]
