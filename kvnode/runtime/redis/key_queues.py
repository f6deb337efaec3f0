"""Lets the commands of one node take turns at rewriting a key.

Of any number of concurrent compare-and-set attempts only one succeeds. Without turns, n commands
would need about n * n / 2 attempts, and some would starve. With them, only nodes compete.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Hashable, Iterator
from contextlib import contextmanager


class KeyQueues:
    """A first-in, first-out queue for each key that is in use.

    A connection runs one such command at a time, so the number of connections limits the queues.
    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, deque[asyncio.Event]] = {}

    def __len__(self) -> int:
        return len(self._queues)

    @contextmanager
    def join(self, key: Hashable) -> Iterator[asyncio.Event]:
        """Stay in a key's queue during the block. The event is set once the caller is first."""
        queue, turn = self._queues.setdefault(key, deque()), asyncio.Event()
        queue.append(turn)
        queue[0].set()
        try:
            yield turn
        finally:
            queue.remove(turn)
            if queue:
                queue[0].set()
            else:
                del self._queues[key]
