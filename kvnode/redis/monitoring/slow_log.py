"""Keeps a node's latest slow Redis commands for SLOWLOG.

Invariant: an entry has a command's name and its first key, and never a value or a password.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import count

from kvnode.runtime.clock import wall_ms

SLOW_US = 10_000
"""A command is logged if it takes at least this long, apart from the time for which it blocks."""
ENTRIES_MAX = 128
_KEY_BYTES = 128


class SlowLog:
    """The latest entries. They are formatted late, because under load every command is slow."""

    def __init__(self) -> None:
        self.entries: deque[tuple[int, int, int, str, bytes | None, int, tuple[str, str]]]
        self.entries = deque(maxlen=ENTRIES_MAX)
        self._ids = count()

    def add(
        self, name: str, keys: Sequence[bytes], length: int, took_us: int, client: tuple[str, str]
    ) -> None:
        """Log a command of `length` words. `client` is its connection's address and name."""
        key = keys[0][:_KEY_BYTES] if keys else None
        self.entries.appendleft((next(self._ids), wall_ms(), took_us, name, key, length, client))

    def replies(self) -> Iterator[list[object]]:
        """Yield the entries in the form of SLOWLOG GET, newest first."""
        for number, at_ms, took_us, name, key, length, client in self.entries:
            words = name.encode().split() + ([] if key is None else [key])
            if length > len(words):
                words.append(b"... (%d more arguments)" % (length - len(words)))
            yield [number, at_ms // 1_000, took_us, words, *client]
