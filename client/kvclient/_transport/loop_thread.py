"""The one background thread in which all plain Clients of a process have their event loop.

Decides when that thread runs and how calls get into it. Laws: it runs while at least one client is
open; many submissions cost one wake-up, and none is lost, whatever interrupts it (Ctrl-C); nothing
waits for a thread that is not there, be it that the last client was closed or that the program has
ended; and that thread never waits for itself.

It is a daemon, and is there until the interpreter goes: also for what a program saves at its very
end (`atexit`). A forked child has another one.
Tests: tests/unit/client/test_thread.py.
Source: docs/client.md.
Left out: AsyncClient, which lives in its caller's loop.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from typing import Any, TypeVar

from kvclient._base.forks import ForkAware, leave, survive

T = TypeVar("T")

CLOSED = "this client is closed"
ENDED = (
    "the program has ended, and its clients with it: save what is to be saved in an atexit handler"
)
INSIDE = (
    "a client cannot wait in its own background thread, where callbacks run, and a __del__ may:"
    " have another thread make this call"
)


GRACE_S = 10.0
"""The thread finishes each call by its deadline; how much longer a call waits to complain."""


class Waiter:
    """Lets one thread wait for the loop's thread."""

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def done(self) -> bool:
        """The caller is always waiting."""
        return False

    def set_result(self, result: Any, /) -> None:
        """Wake the caller."""
        self._lock.release()

    def wait(self, timeout_s: float) -> bool:
        """Return once woken, or after the time-out; says whether it was woken."""
        return self._lock.acquire(timeout=timeout_s)


class _Process(ForkAware):
    """What this process has one of."""

    def __init__(self) -> None:
        self.thread: LoopThread | None = None
        self.lock = threading.RLock()
        """Whoever holds it may be interrupted by a __del__ that makes or closes a client."""

    def renew(self) -> None:
        """In a forked child: the thread stayed behind, and the lock may be held for ever."""
        leave(self.thread)
        self.thread = None
        self.lock = threading.RLock()


_process = _Process()
survive(_process)


class LoopThread:
    """An event loop in a daemon thread."""

    def __init__(self) -> None:
        self.users = 0
        self.loop = asyncio.new_event_loop()
        self._submitted: deque[Callable[[], object]] = deque()
        self._drained = 0
        """How often the loop has begun to do what was submitted."""
        self._due = 0
        """It is certain to do so until it has begun so often."""
        self._has_ended = False
        self._thread = threading.Thread(target=self._run, name="kvclient", daemon=True)
        self._thread.start()

    def post(self, action: Callable[[], object]) -> None:
        """Have an action done in the loop, soon and in order. Never waits.

        Raises: RuntimeError if the loop has ended, as it does with its last client.
        """
        self._submitted.append(action)
        drained = self._drained
        if self._due <= drained and not self._has_ended:
            self.loop.call_soon_threadsafe(self._drain)
            # Only now: whoever is interrupted before has promised nothing to others.
            self._due = drained + 1
        self._require_loop()

    def carry_out(
        self,
        waiter: Waiter,
        timeout_s: float | None,
        *,
        begin: Callable[[], object],
        abandon: Callable[[], object],
    ) -> None:
        """Have something begun in the loop and wait for its end; abandon it if interrupted.

        Args:
            waiter: will be woken.
            timeout_s: in which it certainly ends; None: nobody can say.
            begin: done in the loop.
            abandon: likewise, if the wait is interrupted.

        Raises: RuntimeError if the loop has ended, or is the caller's own.
        """
        self.require_other()
        try:
            self.post(begin)
            while not waiter.wait(GRACE_S + (timeout_s or 0.0)):
                self._require_loop()
                if timeout_s is not None:
                    raise RuntimeError("the client's thread does not answer")
        except BaseException:
            with suppress(RuntimeError):  # with the loop all has ended
                self.post(abandon)
            raise

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the loop and wait for it.

        Raises: RuntimeError if the loop ends, or is the caller's own.
        """
        try:
            self.require_other()
        except RuntimeError:
            work.close()  # or Python warns that nobody awaited it
            raise
        future: Future[T] = asyncio.run_coroutine_threadsafe(work, self.loop)
        try:
            self._require_loop()
            return future.result()
        except CancelledError:
            raise RuntimeError(CLOSED) from None
        except BaseException:
            future.cancel()
            raise

    def finish(self, work: Coroutine[Any, Any, None], *, timeout_s: float) -> None:
        """Run a coroutine in the loop; wait for it, but not for ever, and not from within."""
        future = asyncio.run_coroutine_threadsafe(work, self.loop)
        if not self._is_current():
            with suppress(TimeoutError):
                future.result(timeout_s)

    def stop(self) -> None:
        """End the loop and the thread."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        if not self._is_current():
            self._thread.join()

    def require_other(self) -> None:
        """Raises: RuntimeError if the thread can do nothing while the caller waits."""
        if self._is_current():
            raise RuntimeError(INSIDE)
        if sys.is_finalizing():
            raise RuntimeError(ENDED)

    def _is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
        finally:
            self._has_ended = True  # first: what comes later is refused, what came before is done
            self.loop.call_soon(self._drain)
            self.loop.run_until_complete(self._end_tasks())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            self.loop.close()

    async def _end_tasks(self) -> None:
        """Cancel what is under way, as asyncio.run does: somebody may be waiting for it."""
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _require_loop(self) -> None:
        if self._has_ended:
            raise RuntimeError(CLOSED)

    def _drain(self) -> None:
        # The count first: what is appended from here on either is seen below or wakes again.
        self._drained += 1
        submitted = self._submitted
        left = len(submitted)
        try:
            while left:
                left -= 1
                submitted.popleft()()
        finally:
            if left:  # one failed: the loop tells of it, and what came after must not wait for it
                self.loop.call_soon(self._drain)
                self._due = self._drained + 1


def acquire() -> LoopThread:
    """Return the process's thread, starting it for its first user."""
    with _process.lock:
        if _process.thread is None:
            _process.thread = LoopThread()
        _process.thread.users += 1
        return _process.thread


def release(thread: LoopThread) -> None:
    """Give the thread back; with its last user it ends."""
    with _process.lock:
        thread.users -= 1
        is_last = thread.users == 0
        if is_last and _process.thread is thread:
            _process.thread = None
    if is_last:
        thread.stop()
