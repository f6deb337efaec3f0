"""Keeps a Redis client waiting while its command is slow.

Redis answers large commands much sooner than a replicated store can. A library that receives
nothing for a few seconds connects again and repeats the command, which then runs twice. Its timeout
applies to each read or to each reply, so the node sends something harmless every second:

| what | to whom |
|---|---|
| One of a transaction's `QUEUED` replies, which were held back | Every client |
| A push | The libraries that are known to ignore it |

Other libraries, such as Jedis and Ruby's redis-client, would take a push for the command's reply.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Final

from kvnode.redis.state.session import Session

INTERVAL_S = 1.0
PUSH: Final = b">1\r\n$7\r\nrunning\r\n"
_QUEUED: Final = b"+QUEUED\r\n"
_IGNORES_PUSHES: Final = {"redis-py": 7, "node-redis": 5, "ioredis": 6}
"""By the name that a library reports, its first major version that ignores an unknown push."""
_LIBRARY: Final = re.compile(r"([\w-]+)\S* (\d{1,9})")
"""Matches a name and a version. A framework can append its own name, as in `redis-py(django)`."""


class KeepAlive:
    """The timer and the held replies of one connection.

    Args:
        on_tick: Called every `INTERVAL_S` between `start` and `stop`.
    """

    def __init__(self, on_tick: Callable[[], None]) -> None:
        self._on_tick = on_tick
        self._timer: asyncio.TimerHandle | None = None
        self.held = 0
        """The number of `QUEUED` replies that are held back. They precede every later reply."""
        self.has_ticked = False
        """Whether the connection has had work for `INTERVAL_S` without a break."""

    def start(self) -> None:
        """Note that the connection has work, which may take long."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._tick)

    def stop(self) -> None:
        """Note that the connection has no work left."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self.has_ticked = None, False

    def release(self) -> bytes:
        """Return all held replies."""
        count, self.held = self.held, 0
        return _QUEUED * count

    def sign_of_life(self, session: Session) -> bytes:
        """Return the bytes that restart a client's timeout, if there are any."""
        if self.held:
            self.held -= 1
            return _QUEUED
        return PUSH if _ignores_pushes(session) else b""

    def _tick(self) -> None:
        self._timer, self.has_ticked = None, True
        self.start()
        self._on_tick()


def _ignores_pushes(session: Session) -> bool:
    """Return whether a client would skip a push. A subscriber would take it for a message."""
    if session.protocol != 3 or session.is_subscribed:
        return False
    found = _LIBRARY.match(f"{session.library} {session.library_version}")
    if found is None or found[1] not in _IGNORES_PUSHES:
        return False
    return int(found[2]) >= _IGNORES_PUSHES[found[1]]
