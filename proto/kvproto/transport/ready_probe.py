"""Polls the `/ready` route of starting nodes, for the command line and for the test kit."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterator
from http.client import OK, HTTPConnection, HTTPException, HTTPSConnection
from typing import NamedTuple, TypeVar

from kvproto.process.real_time import monotonic
from kvproto.transport.tls import TLS

Node = TypeVar("Node")

READY_TIMEOUT_S = 60.0
"""Seconds to wait for a node to serve. Replaying a large write-ahead log takes time."""
PROBE_TIMEOUT_S = 1.0
_POLL_S = 0.02
_POLLED_AT_ONCE = 3
"""How many starting nodes are probed in each `_POLL_S`."""

SERVING_HEADER = "Kvnode-Serving"
"""A header that marks the response of a node which accepts requests, even if it is not ready."""
PROGRESS_HEADER = "Kvnode-Progress"
"""A header with a number that grows while a starting node refills its data."""


class ReadyResponse(NamedTuple):
    """A node's response to `GET /ready`."""

    is_serving: bool
    why_not_ready: str
    """The node's reason, or "" if it is ready."""
    progress: int = 0


def http_connection(
    host: str, port: int, tls: TLS | None, timeout_s: float = PROBE_TIMEOUT_S
) -> HTTPConnection:
    """Return a connection to a node's HTTP port, which opens with its first request."""
    if tls is None:
        return HTTPConnection(host, port, timeout=timeout_s)
    return HTTPSConnection(host, port, timeout=timeout_s, context=tls.context())


def probe_ready(connection: HTTPConnection) -> ReadyResponse | None:
    """Send the request and close the connection. Return None if the node does not respond."""
    try:
        connection.request("GET", "/ready")
        response = connection.getresponse()
        if response.status == OK:
            return ReadyResponse(is_serving=True, why_not_ready="")
        why = response.read().decode(errors="replace").strip().removeprefix("no: ") or "no"
        progress = int(response.getheader(PROGRESS_HEADER, "0"))
        return ReadyResponse(SERVING_HEADER in response.headers, why, progress)
    except (OSError, HTTPException):
        return None
    finally:
        connection.close()


def poll_starting(
    waiting: Collection[Node], probe: Callable[[Node], ReadyResponse | None], timeout_s: float
) -> Iterator[dict[Node, ReadyResponse | None]]:
    """Probe starting nodes at least once, and yield the responses of each round.

    Args:
        waiting: The nodes. The caller removes those for which it no longer waits.
        probe: Returns a node's response, or None if it does not respond.
        timeout_s: The time after which polling ends. It begins again whenever a refill advances.
    """
    deadline, progress = monotonic() + timeout_s, dict.fromkeys(waiting, 0)
    while True:
        responses = {node: probe(node) for node in waiting}
        for node, response in responses.items():
            if response is not None and response.progress > progress[node]:
                progress[node], deadline = response.progress, monotonic() + timeout_s
        yield responses
        if not waiting or monotonic() >= deadline:
            return
        # Many nodes on one machine need the CPU time that these requests would take.
        time.sleep(_POLL_S * math.ceil(len(waiting) / _POLLED_AT_ONCE))
