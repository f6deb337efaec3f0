"""Protects short steps of the command line and of the test kit from interrupts."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def deferred() -> Iterator[None]:
    """Delay an interrupt until the end of a short block that must not be left half done."""
    arrived: list[int] = []
    if not is_main_thread() or not callable(before := signal.getsignal(signal.SIGINT)):
        yield
        return
    signal.signal(signal.SIGINT, lambda number, _: arrived.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
        if arrived:
            before(signal.SIGINT, None)


def is_main_thread() -> bool:
    """Return whether this thread handles signals, without importing `threading`."""
    threading = sys.modules.get("threading")
    return threading is None or threading.current_thread() is threading.main_thread()
