"""Native threads, locks and system calls in a process that gevent may have patched.

gevent turns threads into greenlets. An event loop must not run in one: asyncio would report it as
running to all other greenlets, and it would live on in a forked child. A native daemon thread must
in turn not wait in gevent's hub, because the process can crash if it exits meanwhile.

Servers patch a worker after they have imported the application, so nothing is decided at import.
"""

from __future__ import annotations

import _thread
import select
import selectors
import sys
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any

MONKEY = "gevent.monkey"


def active_gevent() -> Any:
    """Return the gevent package if it has patched this process, or else None."""
    is_patched = getattr(sys.modules.get(MONKEY), "is_anything_patched", None)
    return sys.modules["gevent"] if is_patched and is_patched() else None


def unpatched(module: ModuleType, name: str) -> Any:
    """Return a function of the standard library as it was before gevent replaced it."""
    gevent = active_gevent()
    return gevent.monkey.get_original(module.__name__, name) if gevent else getattr(module, name)


def native_lock() -> threading.Lock:
    """Return a lock that blocks the whole thread, with all its greenlets."""
    lock: threading.Lock = unpatched(_thread, "allocate_lock")()
    return lock


def native_selector() -> selectors.BaseSelector:
    """Return a selector that blocks the whole thread."""
    if not active_gevent():
        return selectors.DefaultSelector()

    class NativeSelector(selectors.PollSelector):
        _selector_cls = unpatched(select, "poll")

    return NativeSelector()


def start_native_thread(run: Callable[[], None], name: str) -> Callable[[float], object]:
    """Start a daemon thread, and return a function that waits some seconds for its end."""
    if (gevent := active_gevent()) is None:
        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        return thread.join
    running = native_lock()
    running.acquire()

    def run_and_clean_up() -> None:
        try:
            run()
        finally:
            # Creating a socket gives the thread a hub, which holds file descriptors.
            if (hub := gevent.hub._get_hub()) is not None:  # noqa: SLF001
                hub.destroy(destroy_loop=True)
            running.release()

    unpatched(_thread, "start_new_thread")(run_and_clean_up, ())
    return lambda timeout_s: running.acquire(timeout=timeout_s)
