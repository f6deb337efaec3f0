"""Sleeping, callbacks and background work, which the sync and the async client cannot share.

Each name has a sync and an async version, so that code which is generated from the async API uses
the sync one.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from inspect import iscoroutine, iscoroutinefunction
from typing import Any, TypeAlias, TypeVar

from kvclient._base.forks import forks_unsafely, will_discard_threads
from kvclient._base.native_forks import NativeForkHandlers
from kvproto.process.real_time import monotonic

T = TypeVar("T")

Compute: TypeAlias = Callable[[], T]
AsyncCompute: TypeAlias = Callable[[], Awaitable[T] | T]
Modifier: TypeAlias = Callable[[T | None], T | type[Any] | None]
"""The function of `modify`. The only class that it may return is `kvclient.DELETE`."""
AsyncModifier: TypeAlias = Callable[
    [T | None], Awaitable[T | type[Any] | None] | T | type[Any] | None
]

is_background: ContextVar[bool] = ContextVar("is_background", default=False)
"""Whether this thread or task is a repeater, whose calls the application has not asked for."""


_NEEDS_ASYNC_CLIENT = (
    "a blocking call cannot await an async function: pass a plain function, or use "
    "kvclient.AsyncClient"
)


def require_compute(compute: Compute[object]) -> None:
    """Raise TypeError for a function that is known to be async before it is called."""
    if iscoroutinefunction(compute):
        raise TypeError(_NEEDS_ASYNC_CLIENT)


def async_require_compute(compute: AsyncCompute[object]) -> None:
    """Do nothing, because a task can use both kinds of function."""


def unless_coroutine(result: T, message: str) -> T:
    """Return what a function of the application has returned, or raise TypeError for a coroutine.

    The coroutine is closed, so that Python does not also warn that it was never awaited.
    """
    if iscoroutine(result):
        result.close()
        raise TypeError(message)
    return result


def result_of(compute: Compute[T]) -> T:
    """Call a function of the application. Raise TypeError if its result would need an `await`."""
    result = unless_coroutine(compute(), _NEEDS_ASYNC_CLIENT)
    if asyncio.isfuture(result):
        raise TypeError(_NEEDS_ASYNC_CLIENT)
    return result


async def async_result_of(compute: AsyncCompute[T]) -> T:
    """Call a function of the application, and await its result if that is awaitable."""
    result = compute()
    value: T = await result if isinstance(result, Awaitable) else result
    return unless_coroutine(value, "the async function returned a coroutine: `await` it there")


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


class Repeater:
    """Calls a function repeatedly in a daemon thread.

    Args:
        step: Returns the seconds until its next call, or None to end.
        first_s: The seconds until the first call.
        name: The thread's name.
        outlives_call: Whether it may still run when the application has been loaded. If
            `will_discard_threads`, it then starts only after that has happened.
    """

    def __init__(
        self,
        step: Callable[[], float | None],
        first_s: float,
        *,
        name: str = "kvclient lease",
        outlives_call: bool = False,
    ) -> None:
        self._step, self._name, self._pid = step, name, os.getpid()
        self._due_at: float | None = monotonic() + first_s
        self._is_stopped = False
        self._interrupted = threading.Event()
        """Ends the thread, either permanently or for the duration of a fork."""
        self._thread: threading.Thread | None = None
        if outlives_call and will_discard_threads():
            os.register_at_fork(after_in_child=self.resume)
        else:
            self._start()

    def _start(self) -> None:
        thread = threading.Thread(None, self._run, self._name, daemon=True)
        thread.start()
        self._thread = thread
        _repeaters.add(weakref.ref(self, _repeaters.discard))

    def _run(self) -> None:
        is_background.set(True)
        while self._due_at is not None and not self._interrupted.wait(self._due_at - monotonic()):
            self._due_at = None  # A step that raises an error is not repeated.
            if (pause_s := self._step()) is not None:
                self._due_at = monotonic() + pause_s

    def stop(self) -> None:
        """Start no further call. A call that is running is awaited only in uWSGI's master."""
        self._is_stopped = True
        self._interrupted.set()
        if forks_unsafely():
            self.suspend()

    def suspend(self) -> None:
        """End the thread, and wait for a call that is running."""
        if self._pid != os.getpid():
            return
        self._interrupted.set()
        if (thread := self._thread) and thread is not threading.current_thread():
            thread.join()
            self._thread = None

    def resume(self) -> None:
        """Continue the calls after `suspend`, unless they have ended or belong to the parent."""
        if self._pid != os.getpid():
            return
        self._interrupted.clear()
        if self._is_stopped:
            self._interrupted.set()
        elif self._due_at is not None and self._thread is None:
            self._start()


_repeaters: set[weakref.ref[Repeater]] = set()
"""The repeaters that have been started."""
_suspended: list[Repeater] = []
_fork_handlers: list[NativeForkHandlers] = []
"""Empty until they are needed. If threads race to install them, a second pair does no harm."""


def _suspend_repeaters() -> None:
    if forks_unsafely():
        _suspended.extend(each for ref in list(_repeaters) if (each := ref()) is not None)
        for each in _suspended:
            each.suspend()


def _resume_repeaters() -> None:
    while _suspended:
        _suspended.pop().resume()


def guard_forks() -> None:
    """Keep a `Repeater` that outlives its call from hanging this process's children.

    Raises:
        RuntimeError: That is necessary, but this platform does not allow it.
    """
    if _fork_handlers or not forks_unsafely():
        return
    try:
        _fork_handlers.append(NativeForkHandlers(_suspend_repeaters, _resume_repeaters))
    except (ImportError, AttributeError) as error:
        raise RuntimeError(
            f"renewing a lock in uWSGI's master would hang its workers on this platform ({error}): "
            "use a `with` block or renew=False, or start uWSGI with --lazy-apps"
        ) from error


def async_guard_forks() -> None:
    """Do nothing, because a task needs no thread."""


class AsyncRepeater:
    """Calls a coroutine function repeatedly in a task. See `Repeater` for the arguments."""

    def __init__(
        self,
        step: Callable[[], Coroutine[Any, Any, float | None]],
        first_s: float,
        *,
        outlives_call: bool = False,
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
