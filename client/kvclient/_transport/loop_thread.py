"""The background thread that runs the event loop for all synchronous Clients of a process.

It is a daemon thread and lives until the interpreter exits, so clients also work in `atexit`
handlers. A forked child starts a thread of its own. An AsyncClient does not use this thread.

A calling thread never runs the engine itself, although that would save two thread switches per
call. A signal handler can raise an exception between any two bytecodes of the main thread, and
would leave the engine's state, which other threads share, half updated.

Invariants:
- The thread runs while at least one client is open. In uWSGI's master it runs only during calls.
- Many submissions cost one wake-up, and no submission is lost, even on Ctrl-C.
- No call waits for a thread that has ended, whether the last client was closed or the interpreter
  is exiting.
- A call whose thread is blocked fails `GRACE_S` after its timeout.
- The thread never waits for itself.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Generic, TypeVar

from kvclient._base.forks import ForkAware, forks_unsafely, leave, notice_fork, survive
from kvclient._base.threads import Waiter
from kvclient.errors import KVError, Timeout, Uncertain
from kvproto.process.native import native_lock, native_selector, start_native_thread
from kvproto.process.real_time import monotonic

T = TypeVar("T")

CLOSED = "this client is closed"
ENDED = (
    "the client cannot be used while the interpreter is shutting down: make final calls in "
    "an atexit handler"
)
INSIDE = (
    "a blocking call cannot run in the client's background thread (in a callback or "
    "__del__): make the call from another thread"
)


STUCK = (
    "timed out because the client's background thread is not responding: a callback may be "
    "blocking it, or the server may not run Python threads (uWSGI needs --enable-threads)"
)

GRACE_S = 0.5
"""Seconds beyond a call's deadline in which the background thread must show that it is running. The
thread normally ends the call at its deadline, and knows best which error applies.
"""
CLOSE_S = 5.0
"""Seconds for which each step of closing a client waits for the background thread."""


def _stuck(*, may_write: bool) -> KVError:
    if not may_write:
        return Timeout(STUCK)
    error = Uncertain(f"{STUCK}; if the call writes, it may have been applied")
    error.retry_safe = False
    return error


class RealTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers fire even while a test has frozen time."""

    time = staticmethod(monotonic)


class _Call(Generic[T]):
    """A coroutine that runs in the loop, with the context variables of the waiting caller."""

    task: asyncio.Task[T]

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work, self._context, self.waiter = work, copy_context(), Waiter()

    def begin(self) -> None:
        self.task = asyncio.create_task(self._work, context=self._context)
        self.task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        if hasattr(self, "task"):
            self.task.cancel()
        else:  # The caller was interrupted before it could post `begin`.
            self._work.close()

    def _on_done(self, task: asyncio.Task[T]) -> None:
        # Retrieve the exception, so that asyncio does not log it if the caller has left.
        self.waiter.set_result(task.cancelled() or task.exception())


class _Process(ForkAware):
    """The process-wide loop thread and its lock."""

    def __init__(self) -> None:
        self.thread: LoopThread | None = None
        self.lock = threading.RLock()
        """The lock is reentrant, because a `__del__` that creates or closes a client can run while
        the same thread holds it.
        """

    def renew(self) -> None:
        """Reset the state in a forked child, where the thread does not exist and the lock may be
        held.
        """
        leave(self.thread)
        self.thread = None
        self.lock = threading.RLock()


_process = _Process()
survive(_process)


class LoopThread:
    """An event loop in a daemon thread."""

    def __init__(self) -> None:
        self.users = 0
        self._submitted: deque[Callable[[], object]] = deque()
        self._drained = 0
        """The number of times that the loop has started to run the queue of submitted actions."""
        self._due = 0
        """The value that `_drained` will have once the scheduled run of the queue starts. While
        `_drained` is lower, the loop need not be woken again.
        """
        self._has_ended = False
        self._is_parked = False
        """Whether the loop has stopped only until another thread runs it."""
        self._ident: int | None = None
        """The thread's identifier while it runs. A later thread may get the same one."""
        self._failure: Exception | None = None
        self._starting = native_lock()
        self._starting.acquire()
        self._join = start_native_thread(self._run, "kvclient")
        self._starting.acquire()
        if self._failure is not None:
            raise self._failure

    def _open(self) -> None:
        """Create the loop in its own thread, to which gevent ties its sockets."""
        self.loop: asyncio.AbstractEventLoop = RealTimeLoop(native_selector())
        # A socket pair of our own wakes the loop. `call_soon_threadsafe` would also allocate a
        # handle, copy the context and make one more system call for each wake-up.
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self.loop.add_reader(self._wake_reader, self._on_wake_up)

    def post(self, action: Callable[[], object]) -> None:
        """Schedule an action in the loop without blocking. Actions run in order.

        Raises:
            RuntimeError: The loop has ended, because its last client was closed.
        """
        self._submitted.append(action)
        drained = self._drained
        if self._due <= drained and not self._has_ended:
            try:
                self._wake_writer.send(b"\0")
            except OSError:
                # Unless the loop has ended, the socket is full, so the loop will wake anyway.
                self._refuse_if_left(action)
            # Set this last: if the caller is interrupted earlier, other threads must still wake the
            # loop.
            self._due = drained + 1
        if self._has_ended:
            self._refuse_if_left(action)

    @property
    def has_submissions(self) -> bool:
        """Whether posted actions are waiting to run."""
        return bool(self._submitted)

    def _refuse_if_left(self, action: Callable[[], object]) -> None:
        """Raise if the loop has ended without taking an action.

        If it has taken the action, a request may have been sent, whose caller needs the result.
        """
        if self._has_ended and action in self._submitted:
            raise RuntimeError(CLOSED)

    def run_and_wait(
        self,
        waiter: Waiter,
        timeout_s: float,
        *,
        begin: Callable[[], object],
        abandon: Callable[[], object],
        may_write: bool,
    ) -> None:
        """Start work in the loop and block until it finishes. Abandon it if the wait is
        interrupted.

        Args:
            waiter: Is woken when the work finishes.
            timeout_s: The time after which to check that the thread is still running.
            begin: Runs in the loop to start the work.
            abandon: Runs in the loop if the wait is interrupted.
            may_write: Whether the work may change data.

        Raises:
            KVError: The thread is stuck.
            RuntimeError: The loop has ended, or the caller is the loop's own thread.
        """
        self.require_other()
        try:
            self.post(begin)
            if not waiter.wait(timeout_s):
                self._wait_while_running(waiter, timeout_s, may_write=may_write)
        except BaseException:
            with suppress(RuntimeError):  # if the loop has ended, so has the work
                self.post(abandon)
            raise

    def _wait_while_running(self, waiter: Waiter, timeout_s: float, *, may_write: bool) -> None:
        """Wait for overdue work, such as a long batch, for as long as the thread responds."""
        while True:
            responses: list[bool] = []
            with suppress(RuntimeError):  # A loop that is ending may still finish the work.
                self.post(partial(responses.append, True))
            # Wait in slices, so that a pause of the whole process uses up only one of them.
            if any(waiter.wait(GRACE_S / 10) for _ in range(10)):
                return
            self._require_loop()
            if not responses:
                raise _stuck(may_write=may_write)
            if waiter.wait(timeout_s):
                return

    def call(self, work: Coroutine[Any, Any, T], timeout_s: float, *, may_write: bool = True) -> T:
        """Run a coroutine in the loop, and return its result. See `run_and_wait`.

        Raises:
            KVError: The thread is stuck.
            RuntimeError: The loop has ended, or the caller is the loop's own thread.
        """
        call = _Call(work)
        try:
            try:
                self.require_other()
                self.post(call.begin)
            except RuntimeError:
                work.close()  # otherwise Python warns that it was never awaited
                raise
            if not call.waiter.wait(timeout_s):
                self._wait_while_running(call.waiter, timeout_s, may_write=may_write)
        except BaseException:
            with suppress(RuntimeError):  # if the loop has ended, so has the work
                self.post(call.cancel)
            raise
        if call.task.cancelled():
            raise RuntimeError(CLOSED)
        return call.task.result()

    def finish(self, work: Coroutine[Any, Any, None], *, timeout_s: float) -> None:
        """Run a coroutine in the loop, and wait up to the timeout unless called from the loop's
        thread.
        """
        call = _Call(work)
        self.post(call.begin)
        if threading.get_ident() != self._ident and call.waiter.wait(timeout_s):
            call.task.result()

    def stop(self) -> None:
        """Stop the loop and the thread."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        if threading.get_ident() != self._ident:
            self._join(CLOSE_S)

    def require_other(self) -> None:
        """Raise RuntimeError if waiting for the loop thread would hang, because the caller is that
        thread or the interpreter is exiting.
        """
        if threading.get_ident() == self._ident:
            raise RuntimeError(INSIDE)
        if sys.is_finalizing():
            raise RuntimeError(ENDED)

    def _run(self) -> None:
        self._ident = threading.get_ident()
        try:
            self._open()
        except Exception as error:  # noqa: BLE001 (the constructor raises it)
            self._failure = error
            return
        finally:
            self._starting.release()
        self._serve()

    def _serve(self) -> None:
        self._ident = threading.get_ident()
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
        finally:
            if not self._is_parked:
                self._end()
            self._ident = None

    def _end(self) -> None:
        # Set the flag first, so that new submissions are refused while those already queued still
        # run.
        self._has_ended = True
        self.loop.call_soon(self._drain)
        self.loop.run_until_complete(self._end_tasks())
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()
        self._wake_writer.close()
        self._wake_reader.close()

    async def _end_tasks(self) -> None:
        """Cancel the remaining tasks, as asyncio.run does, because a caller may be waiting for
        one.
        """
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _require_loop(self) -> None:
        if self._has_ended:
            raise RuntimeError(CLOSED)

    def _on_wake_up(self) -> None:
        self._wake_reader.recv(256)
        self._drain()

    def _drain(self) -> None:
        # Increment the counter first, so that an action submitted from now on either runs below or
        # schedules another run of this method.
        self._drained += 1
        submitted = self._submitted
        left = len(submitted)
        try:
            while left:
                left -= 1
                submitted.popleft()()
        finally:
            # an action raised: the loop reports it, and the remaining actions must still run
            if left:
                self.loop.call_soon(self._drain)
                self._due = self._drained + 1


class _ParkingLoopThread(LoopThread):
    """A loop whose thread ends whenever no call is waiting, for as long as `forks_unsafely`.

    The connections stay open. To them, the time between two calls is a pause of the process.
    """

    def __init__(self) -> None:
        self._callers, self._callers_lock = 0, threading.RLock()
        super().__init__()

    def run_and_wait(self, *arguments: Any, **options: Any) -> None:
        with self._running():
            super().run_and_wait(*arguments, **options)

    def call(self, work: Coroutine[Any, Any, T], timeout_s: float, *, may_write: bool = True) -> T:
        with self._running():
            return super().call(work, timeout_s, may_write=may_write)

    def finish(self, work: Coroutine[Any, Any, None], *, timeout_s: float) -> None:
        with self._running():
            super().finish(work, timeout_s=timeout_s)

    def stop(self) -> None:
        with self._running():
            super().stop()

    @contextmanager
    def _running(self) -> Iterator[None]:
        if threading.get_ident() == self._ident or sys.is_finalizing():
            yield
            return
        try:
            with self._callers_lock:
                self._callers += 1
                if self._is_parked:
                    self._join(CLOSE_S)
                    self._is_parked = False
                    self._join = start_native_thread(self._serve, "kvclient")
            yield
        finally:
            with self._callers_lock:
                self._callers -= 1
                if not (self._callers or self._has_ended) and forks_unsafely():
                    self.post(self._park)
                    self._join(CLOSE_S)

    def _park(self) -> None:
        if not self._callers:
            self._is_parked = True
            self.loop.stop()


def acquire() -> LoopThread:
    """Return the process's loop thread, starting it for the first user."""
    notice_fork()
    with _process.lock:
        if _process.thread is None:
            _process.thread = _ParkingLoopThread() if forks_unsafely() else LoopThread()
        _process.thread.users += 1
        return _process.thread


def release(thread: LoopThread) -> None:
    """Release the loop thread. It stops when its last user releases it."""
    with _process.lock:
        thread.users -= 1
        is_last = thread.users == 0
        if is_last and _process.thread is thread:
            _process.thread = None
    if is_last:
        thread.stop()
