"""What a node's process does when it gets a signal, from its first instruction on.

    SIGTERM, SIGINT   end: at once until the store is opened and while it is rebuilt, which a later
                      start goes on with; otherwise in order
    SIGHUP            open the log's file anew; where the terminal that the node was started on is
                      gone, end

A start may take minutes, and what a container's first process has no handler for never reaches it.
Laws: whoever is told to end does, with exit status 0; a signal that comes while this process is
replaced by the next start is that one's. Tests: tests/unit/runtime/lifecycle/test_signals.py,
tests/cluster/test_serve.py. Imports next to nothing: what is imported first comes after it.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_HEEDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_WAKE_S = 0.1


def end_now() -> None:
    """End the process: nothing is lost by it."""
    import logging  # noqa: PLC0415 (slow)

    logging.raiseExceptions = False  # a line may have been under way
    logging.getLogger(__name__).info("stopped while=starting")
    logging.shutdown()
    os._exit(0)


def end_later() -> None:
    """Leave it to whoever asks `is_told`."""


@contextmanager
def interruptible() -> Iterator[None]:
    """Make sure that signal handlers run even if the main thread blocks in a system call.

    Python only records a signal when it arrives, and runs the handler between two instructions. A
    signal that arrives after the last instruction but before a blocking call does not interrupt
    that call, so the handler waits until the call returns, which a read from a pipe may never do.
    Within this block a thread interrupts the main thread periodically with a signal that has no
    other effect. Python then runs the recorded handlers and resumes the call.
    """
    import threading  # noqa: PLC0415 (not before the handlers are installed)

    main, is_done = threading.get_ident(), threading.Event()

    def wake() -> None:
        while not is_done.wait(_WAKE_S):
            signal.pthread_kill(main, signal.SIGURG)

    before = signal.signal(signal.SIGURG, lambda *_: None)
    waker = threading.Thread(target=wake, name="signal-waker", daemon=True)
    waker.start()
    try:
        yield
    finally:
        is_done.set()
        waker.join()
        signal.signal(signal.SIGURG, before)


class Signals:
    """Those of this process."""

    def __init__(self) -> None:
        self.is_told = False
        """Whether the process was told to end."""
        self.end: Callable[[], object] = end_now
        """What is done when it is; called by the main thread, between any two instructions."""
        self.reopen: Callable[[], object] = lambda: None
        """Opens the log's file anew, once there is one."""
        self._terminals: list[int] = []

    def heed(self) -> None:
        """Handle signals from here on."""
        self._terminals = [number for number in range(3) if os.isatty(number)]
        for number in _HEEDED:
            signal.signal(number, lambda number, _: self._take(number))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _HEEDED)

    def leave_to_next(self) -> None:
        """Hold back what comes for the program that is about to replace this one."""
        signal.pthread_sigmask(signal.SIG_BLOCK, _HEEDED)

    @contextmanager
    def ending_at_once(self) -> Iterator[None]:
        """Do something long that may be broken off at any instruction."""
        before, self.end = self.end, end_now
        try:
            if self.is_told:
                self.end()
            yield
        finally:
            self.end = before

    def _take(self, number: int) -> None:
        if number == signal.SIGHUP and all(map(os.isatty, self._terminals)):
            self.reopen()
        else:
            self.is_told = True
            self.end()


SIGNALS = Signals()
