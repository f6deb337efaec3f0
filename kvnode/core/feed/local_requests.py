"""Runs the feed's reads and scans on this node's coordinators, as the requests of a client."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvnode.core.messages import Outbox, SessionId
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.quorum.usage import OWN_SESSIONS
from kvnode.core.replica.replica import Replica
from kvnode.core.scan_messages import ClientLists

FEED_SESSION = SessionId(OWN_SESSIONS)
"""The pseudo client session of the feed. No real session gets so high a number."""


class LocalRequests:
    """The coordinators that serve the feed, and the requests that they have yet to answer."""

    __slots__ = ("_last_id", "coordinator", "pending", "replica", "start_scan")

    def __init__(
        self, replica: Replica, coordinator: Coordinator, start_scan: Callable[[ClientLists], None]
    ) -> None:
        self.replica, self.coordinator, self.start_scan = replica, coordinator, start_scan
        self.pending: dict[int, Callable[[Any], None]] = {}
        self._last_id = 0

    def expect(self, on_result: Callable[[Any], None]) -> int:
        """Return the id for a request in FEED_SESSION, whose result goes to `on_result`."""
        self._last_id += 1
        self.pending[self._last_id] = on_result
        return self._last_id

    def collect(self, out: Outbox) -> None:
        """Take the feed's results out of a turn's outbox, and pass them on."""
        self.coordinator.end()
        while results := out.clients.pop(FEED_SESSION, None):
            for result in results:
                self.pending.pop(result.id)(result)
            self.coordinator.end()
        if pages := [page for session, page in out.pages if session == FEED_SESSION]:
            out.pages = [each for each in out.pages if each[0] != FEED_SESSION]
            for page in pages:
                self.pending.pop(page.id)(page)
