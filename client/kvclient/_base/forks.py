"""Keeps clients usable across fork(): the child gets fresh state, and the parent is unaffected.

Threads do not survive a fork, a lock may be held by one of them, and two processes cannot share a
connection. Objects that own any of these are paused just before the fork and renewed in the child.
The child keeps the parent's objects alive and never closes them: a garbage-collected event loop
would unregister its sockets from the selector that the parent still uses.

A server that forks in C, such as uWSGI, may run no hooks. Every call therefore begins with
`notice_fork`, which renews the objects if the process id has changed.

Invariants:
- If the hooks run, a child never sees half-updated state.
- Nothing that the child does affects the parent.
"""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections.abc import Callable
from types import ModuleType


class ForkAware:
    """Base class for objects that stay usable in both processes after a fork."""

    def pause(self) -> None:
        """Called just before a fork. Must return quickly, and must keep the object's state
        unchanged until `resume` or `renew` is called.
        """

    def resume(self) -> None:
        """Called in the parent after a fork."""

    def renew(self) -> None:
        """Called in the child after a fork, before the object is used there."""


_survivors: set[weakref.ref[ForkAware]] = set()
_forking = threading.RLock()
"""Held for the duration of a fork, because several threads may fork concurrently."""
_paused: list[ForkAware] = []
_left: list[object] = []
_pid = os.getpid()
"""The process to which the state of the registered objects belongs."""
_renewing: dict[int, threading.RLock] = {}
"""A lock for each process id, because an inherited lock may be held forever."""
_HOOKS = "py-call-uwsgi-fork-hooks"
_UNHOOKED_FORKS = frozenset({"daemonize2", "mule", "mules", "spooler"})
"""uWSGI's options that cause a fork to which `_HOOKS` does not apply."""
_has_forked_workers = False
"""Whether this process is a worker of uWSGI that has no other workers left to fork."""


def notice_fork() -> None:
    """Renew the registered objects if this process was forked without Python's hooks."""
    if (pid := os.getpid()) != _pid:
        with _renewing.setdefault(pid, threading.RLock()):
            if pid != _pid:
                _in_child()


def forks_unsafely() -> bool:
    """Return whether this process must have no thread running when uWSGI starts a child or worker.

    By default, uWSGI forks its workers without taking the GIL. If another thread holds the GIL at
    that moment, the worker waits for it forever, before any Python code could intervene.
    """
    global _has_forked_workers  # noqa: PLW0603
    if _has_forked_workers or (uwsgi := _uwsgi()) is None:
        return False
    if uwsgi.mule_id() or getattr(uwsgi, "i_am_the_spooler", bool)():
        return False
    has_hooks = _is_on(uwsgi, _HOOKS)
    if not uwsgi.worker_id():
        if will_discard_threads() or not _UNHOOKED_FORKS.isdisjoint(uwsgi.opt):
            return True
        return not has_hooks and bool(uwsgi.masterpid() or uwsgi.numproc > 1)
    # Without a master, the process that has loaded the application becomes worker 1, and then forks
    # the other workers once.
    is_forking = not (has_hooks or uwsgi.masterpid()) and uwsgi.worker_id() == 1
    _has_forked_workers = not is_forking or all(each["pid"] for each in uwsgi.workers())
    return not _has_forked_workers


def will_discard_threads() -> bool:
    """Return whether uWSGI will treat this process as a forked child once it has loaded the app.

    `py-call-osafterfork` does that if there is no master. Python then frees the state of all other
    threads, and one that is still running can crash the process.
    """
    if (uwsgi := _uwsgi()) is None or uwsgi.worker_id() or uwsgi.masterpid():
        return False
    return _is_on(uwsgi, "py-call-osafterfork") and not _is_on(uwsgi, _HOOKS)


def _uwsgi() -> ModuleType | None:
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "worker_id") else None


def _is_on(uwsgi: ModuleType, option: str) -> bool:
    """Interpret a flag as uWSGI does. The last of several values counts."""
    value: bool | bytes | list[bool | bytes] = uwsgi.opt.get(option, False)
    last = value[-1] if isinstance(value, list) else value
    return last if isinstance(last, bool) else last.lower() not in (b"false", b"off", b"no", b"0")


def in_this_process(close: Callable[[], None]) -> Callable[[], None]:
    """Return a finalizer that calls `close`, but in a forked child only keeps its objects alive."""
    pid = os.getpid()
    return lambda: close() if os.getpid() == pid else leave(close)


def survive(each: ForkAware) -> None:
    """Register an object to be notified of forks. Only a weak reference is kept."""
    notice_fork()
    _survivors.add(weakref.ref(each, _survivors.discard))


def leave(*things: object) -> None:
    """In a forked child, keep the parent's objects alive so that they are never finalized."""
    _left.extend(things)


def living() -> list[ForkAware]:
    """Return the registered objects that still exist."""
    # Iterate over a copy, because other threads may add to the set.
    found = [reference() for reference in list(_survivors)]
    return [each for each in found if each is not None]


def _before() -> None:
    notice_fork()
    _forking.acquire()
    for each in living():
        each.pause()
        _paused.append(each)


def _in_parent() -> None:
    while _paused:
        _paused.pop().resume()
    _forking.release()


def _in_child() -> None:
    # Replace the lock: threads that exist only in the parent may be waiting on the old one.
    global _forking, _pid  # noqa: PLW0603
    _forking = threading.RLock()
    _paused.clear()
    for each in living():
        each.renew()
    _pid = os.getpid()


os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)
