"""A circuit breaker that turns an outage of the cluster into fast cache misses.

After a call has failed, a background thread reads a sample of keys until most of them can be read.
No request of the application waits for these probes.

Invariants:
- Reads are skipped from the first failed read. A skipped write can leave a stale value behind, so
  writes are skipped only once a probe has confirmed the outage.
- Errors that waiting does not remove, such as a wrong password, are raised.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import TypeVar

from kvclient._api.cache_store import TRANSIENT, CacheStore
from kvclient._base.background import Repeater
from kvclient._base.forks import ForkAware, forks_unsafely, notice_fork, survive
from kvclient._base.threads import map_concurrently
from kvclient.errors import KVError

T = TypeVar("T")
log = logging.getLogger("kvclient")

_PROBE_KEYS = 9
_PROBE_PAUSE_S = 0.25


class CacheBreaker(ForkAware):
    """Runs calls on a store unless its cluster is down. Probes read keys that have `prefix`."""

    def __init__(self, store: CacheStore, prefix: bytes) -> None:
        self._store = store
        self._keys = [b"%sprobe:%d" % (prefix, number) for number in range(_PROBE_KEYS)]
        self.renew()
        survive(self)

    def renew(self) -> None:
        """Forget any outage. A forked child does not inherit the thread that would end it."""
        self._probing = threading.Lock()
        self._is_confirmed = self._has_read_failed = False

    def run(self, call: Callable[[CacheStore], T], fallback: T, *, is_read: bool) -> T:
        """Return the result of a call, or `fallback` if the cluster cannot serve it."""
        notice_fork()
        if self._is_confirmed or (is_read and self._has_read_failed and self._probing.locked()):
            return fallback
        try:
            return call(self._store)
        except TRANSIENT as error:
            self._has_read_failed |= is_read
            if self._probing.acquire(blocking=False):
                if not self._start_probing():
                    self._probing.release()
                log.warning("the cache %s ignores a failure: %s", self._store.keyspace, error)
            return fallback

    def _start_probing(self) -> bool:
        if forks_unsafely():
            return False
        try:
            Repeater(self._probe, 0, name="kvclient cache probe")
        except RuntimeError:  # No thread can start, as in some exit handlers.
            return False
        return True

    def _probe(self) -> float | None:
        is_down = False
        try:
            failures = map_concurrently(self._is_unreadable, self._keys, threads=_PROBE_KEYS)
            is_down = 2 * sum(failures) > _PROBE_KEYS
        finally:
            if self._is_confirmed and not is_down:
                log.warning("the cache %s is available again", self._store.keyspace)
            self._is_confirmed = is_down
            if not is_down:
                self._has_read_failed = False
                self._probing.release()
        return _PROBE_PAUSE_S if is_down else None

    def _is_unreadable(self, key: bytes) -> bool:
        try:
            self._store.get(key)
        except KVError as error:  # The application's next call raises any other error itself.
            return isinstance(error, TRANSIENT)
        return False
