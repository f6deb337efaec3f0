"""The parts of its node that the change feed uses, as a client would, for reads and scans."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvnode.core.messages.scans import ClientLists
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator


class LocalRequests(NamedTuple):
    """The coordinators that serve the feed (kvnode.core.requests.quorum.internal_requests)."""

    replica: Replica
    coordinator: Coordinator
    start_scan: Callable[[ClientLists], None]
