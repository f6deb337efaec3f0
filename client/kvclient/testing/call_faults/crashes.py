"""Ends a block as if its process had been killed.

Python cannot stop a thread without running its `finally` clauses, so the block's callers unwind as
usual, but each of their further calls raises `Crash` before it sends anything.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections import Counter
from types import FrameType
from typing import Any, NoReturn

from kvclient.testing.call_faults import stacks
from kvclient.testing.call_faults.activity import Activity, Runner
from kvclient.testing.call_faults.callers import Caller
from kvclient.testing.call_faults.calls import Site

_CAUGHT_MAX = 2
_UNWIND_S = 1.0
_SIGNAL = signal.SIGURG  # It is ignored by default, so a late one does no harm.


class Crash(BaseException):
    """Ends a caller whose process has crashed. `except Exception` does not catch it."""

    def __init__(self) -> None:
        super().__init__("the process has crashed (injected by each_fault)")

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # Unlike `except`, isinstance asks this. Without it, anyio would shut down the event loop
        # of FastAPI's test client, which the test still needs after the block.
        return Exception

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return Crash, ()


class Unwinding:
    """Makes sure that the callers of a crashed block do end, and drops the errors of its `with`."""

    def __init__(self, root: Runner, activity: Activity) -> None:
        self._root, self._activity = root, activity
        self._raised = Counter[tuple[Caller, Site]]()
        self._over = threading.Event()
        self._cancellations = 0
        self._is_main = root is threading.main_thread()
        self._handler: Any = None

    def __enter__(self) -> None:
        if self._is_main:
            self._handler = signal.signal(_SIGNAL, self._on_signal)

    def raise_in(self, caller: Caller, site: Site) -> NoReturn:
        """Raise `Crash`. If a bare `except` keeps retrying the call, raise it there again."""
        self._raised[caller, site] += 1
        if self._raised[caller, site] > _CAUGHT_MAX:
            for frame in filter(stacks.is_application, stacks.outer_frames()):
                frame.f_trace = _raise_again
            sys.settrace(lambda *_: None)  # Python removes it when `_raise_again` raises.
        raise Crash

    def begin(self) -> None:
        """Interrupt the block later, if it then waits for a caller that has crashed."""
        threading.Thread(None, self._watch, "kvclient crash", daemon=True).start()

    def _watch(self) -> None:
        while not self._over.wait(_UNWIND_S):
            if not self._activity.wait_for_rest(self._over.is_set, self._over.wait):
                return
            if isinstance(self._root, asyncio.Task):
                self._root.get_loop().call_soon_threadsafe(self._cancel, self._root)
            elif self._is_main and self._root.ident is not None:
                signal.pthread_kill(self._root.ident, _SIGNAL)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        if not self._over.is_set():
            self._cancellations += task.cancel()

    def _on_signal(self, *_: object) -> None:
        if self._raised and not self._over.is_set():
            raise Crash

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        self._over.set()
        if self._is_main:
            signal.signal(_SIGNAL, self._handler)
        if isinstance(self._root, asyncio.Task):
            for _ in range(self._cancellations):
                self._root.uncancel()
        if isinstance(error, asyncio.CancelledError):
            return self._cancellations > 0
        return bool(self._raised) and not isinstance(error, KeyboardInterrupt)


def _raise_again(frame: FrameType, event: str, _argument: object) -> Any:
    if event == "line":
        raise Crash
    return _raise_again if frame.f_back else None
