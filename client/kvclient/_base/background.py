"""Sleeping, callbacks and background work, which the sync and the async client cannot share.

Each name has a sync and an async version, so that code which is generated from the async API uses
the sync one.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeAlias, TypeVar

from kvclient._base.forks import forks_unsafely

T = TypeVar("T")

Compute: TypeAlias = Callable[[], T]
AsyncCompute: TypeAlias = Callable[[], Awaitable[T] | T]

is_background: ContextVar[bool] = ContextVar("is_background", default=False)
"""Whether this thread or task is a repeater, whose calls the application has not asked for."""


def result_of(compute: Compute[T]) -> T:
    """Call a function of the application."""
    return compute()


async def async_result_of(compute: AsyncCompute[T]) -> T:
    """Call a function of the application, and await its result if that is awaitable."""
    result = compute()
    return await result if isinstance(result, Awaitable) else result


def sleep(seconds: float) -> None:
    """Block the calling thread."""
    time.sleep(seconds)


async def async_sleep(seconds: float) -> None:
    """Suspend the calling task."""
    await asyncio.sleep(seconds)


class Signal:
    """An event that is set once, and for which one caller waits."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self.set = self._event.set

    def wait(self, seconds: float) -> bool:
        """Return whether the signal has been set within this time."""
        return self._event.wait(seconds)


class AsyncSignal:
    """The version of `Signal` for tasks, which may run in different event loops."""

    def __init__(self) -> None:
        self._event = asyncio.Event()
        self._is_set = False
        self._waiting_in: asyncio.AbstractEventLoop | None = None

    def set(self) -> None:
        """Wake the waiting task."""
        self._is_set = True
        if self._waiting_in is not None:
            with suppress(RuntimeError):  # The task has given up, and its loop has been closed.
                self._waiting_in.call_soon_threadsafe(self._event.set)

    async def wait(self, seconds: float) -> bool:
        """Return whether the signal has been set within this time."""
        self._waiting_in = asyncio.get_running_loop()
        if not self._is_set:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._event.wait()
        return self._is_set


def repeater_hangs_forks() -> bool:
    """Return whether a `Repeater` that outlives its call could hang this process's children."""
    return forks_unsafely()


def async_repeater_hangs_forks() -> bool:
    """Return False, because a task needs no thread."""
    return False


class Repeater:
    """Calls a function repeatedly in a daemon thread.

    Args:
        step: Returns the seconds until its next call, or None to end.
        first_s: The seconds until the first call.
        name: The thread's name.
    """

    def __init__(
        self, step: Callable[[], float | None], first_s: float, *, name: str = "kvclient lease"
    ) -> None:
        self._stopped = threading.Event()
        self._thread = threading.Thread(None, self._run, name, (step, first_s), daemon=True)
        self._thread.start()

    def _run(self, step: Callable[[], float | None], pause_s: float | None) -> None:
        is_background.set(True)
        while pause_s is not None and not self._stopped.wait(pause_s):
            pause_s = step()

    def stop(self) -> None:
        """Start no further call. A call that is running is awaited only in uWSGI's master."""
        self._stopped.set()
        if forks_unsafely() and self._thread is not threading.current_thread():
            self._thread.join()


class AsyncRepeater:
    """Calls a coroutine function repeatedly in a task. See `Repeater` for the arguments."""

    def __init__(
        self, step: Callable[[], Coroutine[Any, Any, float | None]], first_s: float
    ) -> None:
        self._task = asyncio.create_task(self._run(step, first_s), name="kvclient lease")

    async def _run(
        self, step: Callable[[], Coroutine[Any, Any, float | None]], pause_s: float | None
    ) -> None:
        is_background.set(True)
        while pause_s is not None:
            await asyncio.sleep(pause_s)
            pause_s = await step()

    async def stop(self) -> None:
        """Cancel the task, and wait until it has ended."""
        self._task.cancel()
        await asyncio.wait([self._task])
