"""Waiting for other threads, in ways that also work under gevent and in exit handlers."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from importlib import import_module
from typing import Any, TypeVar

from kvproto.process.native import MONKEY, active_gevent, native_lock

T = TypeVar("T")
R = TypeVar("R")


class _GreenletLock:
    """A held lock for which one greenlet waits, and which any thread can release."""

    def __init__(self, gevent: Any) -> None:
        self._loop, self._released = gevent.get_hub().loop, import_module("gevent.event").Event()

    def acquire(self, *, timeout: float) -> bool:
        return bool(self._released.wait(timeout))

    def release(self) -> None:
        self._loop.run_callback_threadsafe(self._released.set)


class Waiter:
    """Lets the thread or greenlet that creates it wait until another thread has a result."""

    __slots__ = ("_lock",)
    _lock: threading.Lock | _GreenletLock

    def __init__(self) -> None:
        gevent = MONKEY in sys.modules and active_gevent()
        # A finalizer can run in the hub, which cannot switch to another greenlet.
        if gevent and gevent.getcurrent() is not gevent.get_hub():
            self._lock = _GreenletLock(gevent)
        else:
            self._lock = native_lock() if gevent else threading.Lock()
            self._lock.acquire()

    def done(self) -> bool:
        """Return False: the caller never stops waiting early."""
        return False

    def set_result(self, result: Any, /) -> None:
        """Wake the caller."""
        self._lock.release()

    def wait(self, timeout_s: float) -> bool:
        """Block until woken or until the timeout. Return True if woken."""
        return self._lock.acquire(timeout=timeout_s)


def map_concurrently(call: Callable[[T], R], items: Sequence[T], *, threads: int) -> list[R]:
    """Return the result of `call` for each item, or raise the first error and start no more calls.

    Unlike a ThreadPoolExecutor, this works in an `atexit` handler.
    """
    waiting = iter(list(enumerate(items)))
    results: dict[int, R] = {}
    errors: list[BaseException] = []

    def work() -> None:
        try:
            for index, item in waiting:
                if errors:
                    return
                results[index] = call(item)
        except BaseException as error:  # noqa: BLE001 (the calling thread raises it)
            errors.append(error)

    started = []
    with suppress(RuntimeError):  # If no thread can start, the calling thread does all the work.
        for _ in range(min(threads, len(items)) - 1):
            thread = threading.Thread(None, copy_context().run, "kvclient worker", [work])
            thread.start()
            started.append(thread)
    work()
    for thread in started:
        thread.join()
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(items))]
