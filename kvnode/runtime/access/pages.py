"""Authentication and permissions for a node's HTTP routes.

A route that kvnode.runtime.access.route_permissions does not list is denied to everyone. An
unauthenticated caller gets an HTTP Basic challenge, so that a browser prompts for a password.
"""

from __future__ import annotations

from http import HTTPStatus

from kvnode.runtime.access.gate import CallerConnection, Gate
from kvnode.runtime.access.principals import Principal
from kvnode.runtime.access.route_permissions import HTTP_ROUTES, Requirement
from kvproto.transport.status import Code

_STATUSES = {
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_FOUND,
}
_CHALLENGE = ("WWW-Authenticate", 'Basic realm="kvnode", charset="UTF-8"')


async def authorize(
    gate: Gate, connection: CallerConnection, path: str, authorization: str
) -> Principal:
    """Return the caller, if it may request an HTTP path. Health probes stay anonymous.

    Raises:
        StreamEnded: The request is denied. `refusal` converts the code to an HTTP status.
    """
    need = HTTP_ROUTES.get(path)
    if need is Requirement.ANYONE:
        return Principal("")
    caller = await gate.identify(connection, authorization)
    gate.require(caller, need, path)
    return caller


def refusal(code: Code) -> tuple[HTTPStatus, list[tuple[str, str]]]:
    """Return the HTTP status and the additional headers for a refused request."""
    status = _STATUSES.get(code, HTTPStatus.SERVICE_UNAVAILABLE)
    return status, [_CHALLENGE] if code is Code.UNAUTHENTICATED else []
