"""Passes the results of the node's own requests to callbacks.

Scans, the change feed and eviction use the coordinators as a client does. They all do so in the
session `INTERNAL`, with an id from `InternalRequests.expect`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from kvnode.core.messages.events import ClientWrite, SessionId

INTERNAL = SessionId(0)
"""The session of the node itself. Clients have positive sessions, and peers negative origins."""


class InternalRequests:
    """The node's own requests that have yet to be answered."""

    __slots__ = ("_last_id", "callbacks", "results", "writes")

    def __init__(self) -> None:
        self._last_id = 0
        self.callbacks: dict[int, Callable[[Any], None]] = {}
        self.results: deque[Any] = deque()
        """They wait for `deliver`, so that no callback runs inside the code that answers."""
        self.writes: list[ClientWrite] = []
        """The writes that start together at the end of the turn, so that they share batches."""

    def expect(self, on_result: Callable[[Any], None]) -> int:
        """Return the id for a request whose result goes to `on_result`."""
        self._last_id += 1
        self.callbacks[self._last_id] = on_result
        return self._last_id

    def deliver(self) -> None:
        """Pass the results that have arrived to their callbacks."""
        while self.results:
            result = self.results.popleft()
            self.callbacks.pop(result.id)(result)
