"""Resolves host names for nodes, the CLI and clients, with a resolver that may be slow or down.

`getaddrinfo` blocks and cannot be cancelled. In an event loop's thread pool, a few hanging calls
would delay all other names, and the exit of the process. Each lookup therefore runs on a daemon
thread of its own, and all threads and event loops of the process share its result.

Invariants:
- A lookup outlives a caller that gives up, so a retry gets its answer, however slow it was.
- A name's last addresses are used while the resolver is slow or fails. They are dropped only when
  it returns others, because glibc also reports an outage as a name that does not exist.
- Waits count from the start of the lookup, so a hanging lookup does not delay each caller again.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from ipaddress import ip_address

from kvproto.process.native import native_lock, start_native_thread, unpatched
from kvproto.process.real_time import monotonic

LOOKUP_S = 12.0
"""The default timeout of a lookup. It allows for two lost queries, at the usual 5 s each."""
_REUSE_S = 0.5
"""A result is reused for this long, which keeps reconnection loops from flooding the resolver."""
_RECENT_S = 30.0
_RECENT_WAIT_S = 0.1
"""How long a lookup is awaited if the previous result is younger than `_RECENT_S`."""
_OLD_WAIT_S = 2.0
"""How long a lookup is awaited before older addresses are used."""
_REPEAT_S = 2.0
"""A hanging lookup is repeated after this long. The time doubles with each one that hangs."""
_THREADS_MAX = 8
"""The most lookups of one name that run at a time."""
_NAMES_MAX = 4_096


class Unresolved(OSError):
    """A host name could not be resolved to any address."""

    def __init__(self, host: str, reason: str) -> None:
        """Describe the failure in `strerror`, as the errors of sockets do."""
        super().__init__(message := f"cannot resolve {host}: {reason}")
        self.strerror = message


class LookupTimedOut(Unresolved):
    """The resolver has not answered yet."""


class _Name:
    """The running lookups of one host name, and the latest result."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._lock = native_lock()
        self._addresses: tuple[str, ...] = ()
        self._failure = ""
        self._finished_at = -math.inf
        self._pending: list[float] = []
        """The start times of the running lookups that are newer than the latest result."""
        self._threads = 0
        self._waiters: set[Callable[[], None]] = set()

    def result(self) -> tuple[str, ...]:
        """Return the latest addresses, or raise Unresolved."""
        with self._lock:
            if self._addresses:
                return self._addresses
            if self._failure:
                raise Unresolved(self._host, self._failure)
            raise LookupTimedOut(self._host, "the lookup timed out")

    @contextmanager
    def refresh(self, wake: Callable[[], None], timeout_s: float) -> Iterator[float]:
        """Start a lookup if one is due, and yield how many seconds to wait for a call of `wake`."""
        with self._lock:
            now = monotonic()
            if is_due := self._is_due(now):
                self._pending.append(now)
                self._threads += 1
            wait_s = self._wait_s(now, timeout_s)
            self._waiters.add(wake)
        try:
            if is_due:
                self._start(now)
            yield wait_s
        finally:
            with self._lock:
                self._waiters.discard(wake)

    def _is_due(self, now: float) -> bool:
        if not self._pending:
            return now - self._finished_at >= _REUSE_S
        pause_s = _REPEAT_S * (1 << len(self._pending) - 1)
        return self._threads < _THREADS_MAX and now - self._pending[-1] >= pause_s

    def _wait_s(self, now: float, timeout_s: float) -> float:
        if not self._pending:
            return 0.0
        if self._pending[0] - self._finished_at < _RECENT_S:
            limit_s = _RECENT_WAIT_S
        else:
            limit_s = _OLD_WAIT_S if self._addresses else LOOKUP_S
        # Known addresses are of use only if the caller has time left to connect to them.
        own_s = timeout_s / 2 if self._addresses else timeout_s
        return min(self._pending[0] + limit_s - now, own_s)

    def _start(self, began: float) -> None:
        name = f"resolve {self._host}"
        try:
            start_native_thread(partial(self._look_up, began), name)
        except RuntimeError:  # An exit handler cannot start a thread.
            if self._addresses:
                self._finish(began, self._addresses)
            else:
                self._look_up(began)

    def _look_up(self, began: float) -> None:
        try:
            self._finish(began, _system_addresses(self._host))
        except OSError as error:
            self._finish(began, (), error.strerror or str(error))
        except ValueError:
            self._finish(began, (), "it is not a valid host name")

    def _finish(self, began: float, addresses: tuple[str, ...], failure: str = "") -> None:
        """Record the result of a lookup. Without `addresses`, the previous ones stay."""
        with self._lock:
            self._threads -= 1
            if began not in self._pending:  # A newer lookup has overtaken this one.
                return
            self._pending = [other for other in self._pending if other > began]
            self._finished_at, self._failure = monotonic(), failure
            self._addresses = addresses or self._addresses
            waiters = list(self._waiters)
        for wake in waiters:
            wake()


_names: dict[str, _Name] = {}


def forget_all() -> None:
    """Drop all results and running lookups."""
    _names.clear()


os.register_at_fork(after_in_child=forget_all)  # A child does not inherit the threads.


def _name(host: str) -> _Name:
    if host not in _names and len(_names) >= _NAMES_MAX:
        forget_all()
    return _names.setdefault(host, _Name(host))


def _system_addresses(host: str) -> tuple[str, ...]:
    """Return a name's addresses, each only once, although a hosts file may repeat them."""
    look_up = unpatched(socket, "getaddrinfo")
    places = (each[-1] for each in look_up(host, None, type=socket.SOCK_STREAM))
    # A link-local IPv6 address needs its scope.
    found = (f"{x[0]}%{x[3]}" if len(x) == 4 and x[3] else str(x[0]) for x in places)
    return tuple(dict.fromkeys(found))


def is_ip_address(host: str) -> bool:
    """Return whether a host is an IP address, which needs no lookup."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


async def resolve(host: str, *, timeout_s: float = LOOKUP_S) -> tuple[str, ...]:
    """Return the IP addresses of a host name or IP address, in the resolver's order.

    Raises:
        Unresolved: The lookup failed or took more than `timeout_s`, and no addresses are known.
    """
    if is_ip_address(host):
        return (host,)
    name, loop, finished = _name(host), asyncio.get_running_loop(), asyncio.Event()

    def wake() -> None:
        with suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(finished.set)

    with name.refresh(wake, timeout_s) as wait_s, suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            await finished.wait()
    return name.result()


def resolve_blocking(host: str, *, timeout_s: float = LOOKUP_S) -> tuple[str, ...]:
    """Like `resolve`, for a caller that has no event loop."""
    if is_ip_address(host):
        return (host,)
    name, finished = _name(host), threading.Event()
    with name.refresh(finished.set, timeout_s) as wait_s:
        finished.wait(wait_s)
    return name.result()
