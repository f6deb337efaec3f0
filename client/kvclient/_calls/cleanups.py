"""Runs work that must finish although its caller was cancelled, such as freeing a lock.

A cancelled task cannot do such work itself: an anyio cancel scope cancels it again at every
`await`, and so does a second `Task.cancel()`. The work therefore gets a task of its own, which
the connection keeps and waits for when it closes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Cleanups:
    """The sync counterpart of `AsyncCleanups`, for code that is generated from the async API."""

    def run(self, work: Callable[[], None]) -> None:
        """Run the work in the calling thread, so that a second Ctrl-C can interrupt it."""
        work()


class AsyncCleanups:
    """The cleanup tasks of one connection in one event loop."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the work in a new task and wait for it. Cancelling the caller ends only the wait."""
        task = asyncio.create_task(work(), name="kvclient cleanup")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.shield(task)

    async def close(
        self, disconnect: Callable[[], Coroutine[Any, Any, None]], limit_s: float
    ) -> None:
        """Wait up to `limit_s` for the running cleanups, and then disconnect.

        Both steps happen even if the caller is cancelled. Disconnecting fails the requests of the
        remaining cleanups, which ends them.
        """
        running = list(self._tasks)

        async def wait_and_disconnect() -> None:
            try:
                await asyncio.wait(running, timeout=limit_s)
            finally:
                await disconnect()
            await asyncio.wait(running)

        await (self.run(wait_and_disconnect) if running else disconnect())
