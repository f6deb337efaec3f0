"""Group commit: one thread that syncs the engine for all waiting writes.

Requests that arrive during a flush are all served by the next one. Under load, the disk is
therefore never idle and never syncs the same bytes twice.

Invariants:
- `notify(p)` follows a flush that began after every write up to position p was applied.
- A request that arrives during a flush is served by a later flush.
- After a failure, `notify` is never called again.
- The engine's `tidy` is called periodically, even if nothing is written.

`notify` and `on_failure` run on the storage thread. How soon that thread regains the GIL after a
flush depends on `sys.setswitchinterval`, which this module leaves to the process.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Protocol

from kvnode.storage.port import Position

_START = Position(0)
_TIDY_S = 5.0
"""The interval in seconds between the engine's housekeeping calls (`tidy`) while it is idle."""
_TIDY_GAP_S = 0.01
"""The shortest interval in seconds between two housekeeping calls after flushes.

Housekeeping makes a system call, and then competes for the GIL while the node sends its responses.
"""
_POLL_S = 0.0005


class Flushes(Protocol):
    """The part of an engine that the committer uses."""

    def flush(self) -> Position:
        """Make all writes durable, and return the position reached."""

    def tidy(self) -> None:
        """Do housekeeping, after a flush has been reported or while idle. This never raises."""


class Committer:
    """Flushes one engine on a dedicated thread."""

    def __init__(
        self,
        engine: Flushes,
        notify: Callable[[Position], None],
        on_failure: Callable[[BaseException], None],
        *,
        periodic_s: float = 1.0,
    ) -> None:
        """Start the thread.

        Args:
            engine: The store to flush.
            notify: Called with each position that has become durable, in increasing order.
            on_failure: Called once, with the exception that ended the thread.
            periodic_s: The longest that `request_later` may wait, in seconds.
        """
        self._engine = engine
        self._notify = notify
        self._on_failure = on_failure
        self._periodic_s = periodic_s
        self._wanted = _START
        self._wanted_later = _START
        self._durable = _START
        self._later_due: float | None = None
        self._tidied_at = -math.inf
        self._is_idle = False
        self._is_closing = False
        # Wakes the thread. The items carry no information, and an extra wake-up is harmless.
        self._bell: SimpleQueue[None] = SimpleQueue()
        self._thread = Thread(target=self._run, name="storage", daemon=True)
        self._thread.start()

    def request(self, position: Position) -> None:
        """Request a flush up to `position` as soon as possible.

        This costs one comparison while a flush is pending, and otherwise about a microsecond.
        """
        if position > self._wanted:
            self._wanted = position
            if self._is_idle:
                self._is_idle = False  # so that a burst of requests wakes the thread only once
                self._bell.put(None)

    def request_later(self, position: Position) -> None:
        """Request a flush up to `position` within `periodic_s`."""
        if position > self._wanted_later:
            self._wanted_later = position
            # If a flush deadline is set, the storage thread wakes by itself. No request is missed:
            # `_is_idle` is read after the assignment above, and the thread checks for requests
            # again after it sets `_is_idle`.
            if self._is_idle and self._later_due is None:
                self._is_idle = False
                self._bell.put(None)

    def wait(self, position: Position, timeout_s: float) -> bool:
        """Request a flush up to `position`, and return whether it completed within the timeout.

        This polls, so that the flushes for which nobody waits cost nothing more.
        """
        self.request(position)
        deadline = time.monotonic() + timeout_s
        while self._durable < position and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        return self._durable >= position

    def close(self) -> None:
        """Flush all requested writes and stop the thread. Call this before closing the engine."""
        self._is_closing = True
        self._bell.put(None)
        self._thread.join()

    def _run(self) -> None:
        try:
            while self._wait_for_work():
                self._durable = self._engine.flush()
                # Reset the deadline, so that periodic requests made during the flush get a new one.
                self._later_due = None
                self._notify(self._durable)
                if (now := time.monotonic()) - self._tidied_at >= _TIDY_GAP_S:
                    self._tidied_at = now
                    self._engine.tidy()
        except BaseException as error:  # noqa: BLE001 - a dead storage thread must stop the node
            self._on_failure(error)

    def _wait_for_work(self) -> bool:
        """Return True as soon as a flush is due, False when closed with nothing left to flush."""
        while True:
            # Read this first, so that every request made before `close` is seen below.
            is_closing, wanted_later = self._is_closing, self._wanted_later
            if self._wanted > self._durable:
                return True
            timeout_s = _TIDY_S
            if wanted_later > self._durable:
                if self._later_due is None:
                    self._later_due = time.monotonic() + self._periodic_s
                timeout_s = self._later_due - time.monotonic()
                if is_closing or timeout_s <= 0:
                    return True
            elif is_closing:
                return False
            self._is_idle = True
            try:
                # Check again, because a request made before `_is_idle` was set sent no wake-up.
                if self._wanted <= self._durable and self._wanted_later == wanted_later:
                    self._bell.get(timeout=timeout_s)
            except Empty:
                if self._later_due is None:  # otherwise the periodic flush is due
                    self._engine.tidy()
            self._is_idle = False
