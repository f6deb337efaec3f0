"""Lets the procedures at a key's home take turns.

Pops from one list share a latch, and so can arrive together. So can any commands if latches are off
or lost. The home then decides their order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Hashable, Iterator
from contextlib import contextmanager

from kvnode.redis.procedures.steps import Steps, wait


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


def await_turn(turn: asyncio.Event) -> Steps[None]:
    """Wait for a turn. The commands ahead wait only for requests, which have timeouts."""
    if not turn.is_set():
        yield from wait(turn.wait())
