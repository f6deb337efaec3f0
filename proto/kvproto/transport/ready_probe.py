"""Reads a node's `/ready` route, for the programs that start nodes."""

from __future__ import annotations

from http.client import OK, HTTPConnection, HTTPException
from typing import NamedTuple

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
