"""Runs work that must finish although its caller was cancelled, such as freeing a lock.

A cancelled task cannot do such work itself: an anyio cancel scope cancels it again at every
`await`, and so does a second `Task.cancel()`. The work therefore gets a task of its own, which
the connection keeps and waits for when it closes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from kvclient._base.key_names import Name, describe
from kvclient._routing.operation import Operation
from kvclient.errors import KVError

T = TypeVar("T")

INTERRUPTIONS = asyncio.CancelledError, KeyboardInterrupt, SystemExit
"""The exceptions with which a caller leaves a call that has not ended."""
_CANCELLATION_PASSES = 4

log = logging.getLogger("kvclient")


@contextmanager
def giving_back(keyspace: str, key: Name) -> Iterator[None]:
    """Log a failure to give back what a cancelled call has removed, because no caller is left."""
    try:
        yield
    except (KVError, RuntimeError) as error:  # A closed client raises the latter.
        log.warning(
            "pop_not_undone: a cancelled call may have taken data from %s in keyspace %s: %s",
            describe(key),
            keyspace,
            error,
            extra={"keyspace": keyspace},
        )


async def has_begun(write: Operation, *_: object) -> bool:
    """Return whether a cancelled write may have been sent. Only the connection's loop can tell."""
    return bool(write.write_id)


class Cleanups:
    """The sync counterpart of `AsyncCleanups`, for code that is generated from the async API."""

    def run(self, work: Callable[[], None]) -> None:
        """Run the work in the calling thread, so that a second Ctrl-C can interrupt it."""
        work()

    def undoing(self, work: Callable[[], T], undo: Callable[[], None]) -> T:
        """Return the result of `work`, and run `undo` if the caller is interrupted."""
        try:
            return work()
        except INTERRUPTIONS:
            undo()
            raise


class AsyncCleanups:
    """The cleanup tasks of one connection in one event loop."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._closers: set[asyncio.Task[None]] = set()
        self._undoable = 0
        """The number of running calls that begin a cleanup if they are cancelled."""

    async def run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the work in a new task and wait for it. Cancelling the caller ends only the wait."""
        task = asyncio.create_task(work(), name="kvclient cleanup")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.shield(task)

    async def undoing(
        self, work: Callable[[], Awaitable[T]], undo: Callable[[], Coroutine[Any, Any, None]]
    ) -> T:
        """Return the result of `work`, and `run` the other function if the caller is cancelled."""
        self._undoable += 1
        try:
            return await work()
        except INTERRUPTIONS:
            await self.run(undo)
            raise
        finally:
            self._undoable -= 1

    async def close(
        self, disconnect: Callable[[], Coroutine[Any, Any, None]], limit_s: float
    ) -> None:
        """Wait up to `limit_s` for the running cleanups, and then disconnect.

        Both steps happen even if the caller is cancelled. Disconnecting fails the requests of the
        remaining cleanups, which ends them.
        """

        async def wait_and_disconnect() -> None:
            try:
                # A cancellation takes a pass of the loop for each task that passes it on.
                for _ in range(_CANCELLATION_PASSES):
                    await asyncio.sleep(0)
                if running := self._tasks.copy():
                    await asyncio.wait(running, timeout=limit_s)
            finally:
                await disconnect()
            if running:
                await asyncio.wait(running)

        if not (self._tasks or self._undoable):
            await disconnect()
            return
        self._closers.add(task := asyncio.create_task(wait_and_disconnect(), name="kvclient close"))
        task.add_done_callback(self._closers.discard)
        await asyncio.shield(task)
