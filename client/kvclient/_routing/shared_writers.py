"""Lets the clients of one process take turns with the writers of a counter.

A counter stores a total for each writer id, so a new writer for each short-lived client would make
every increment larger.

Invariant: at most one client uses a writer at a time.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable
from functools import lru_cache
from typing import Any

from kvproto.policy.counter_writers import CounterWriter


class SharedWriters:
    """Writers whose last write has succeeded, and that no client is using. It is thread-safe."""

    def __init__(self, most: int) -> None:
        self._most, self._lock = most, threading.Lock()
        self._idle: dict[Hashable, list[CounterWriter[Any]]] = {}

    def take(self, counter: Hashable) -> CounterWriter[Any]:
        """Remove and return a writer of a counter, or else return a new one."""
        with self._lock:
            writers = self._idle.get(counter)
            return writers.pop() if writers else CounterWriter()

    def give_back(self, counter: Hashable, writer: CounterWriter[Any]) -> None:
        """Add a writer. If there are too many counters, drop the least recently used one."""
        with self._lock:
            self._idle[counter] = [*self._idle.pop(counter, ()), writer]
            if len(self._idle) > self._most:
                del self._idle[next(iter(self._idle))]

    def clear(self) -> None:
        """Drop all writers."""
        with self._lock:
            self._idle.clear()


@lru_cache(maxsize=16)
def writers_of(_scope: Hashable, most: int) -> SharedWriters:
    """Return the same object for the same scope."""
    return SharedWriters(most)
