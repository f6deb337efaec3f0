"""The last words to a connection that is not served, in a form that its client can show."""

from __future__ import annotations

import re
from typing import Final

_HTTP_REQUEST = re.compile(rb"[A-Z]+ \S+ HTTP/\d")


def http_error(web_port: int) -> bytes:
    """Return the response to an HTTP/1 request."""
    body = (
        b"This port serves gRPC and the Redis protocol. "
        b"The web UI, the metrics and the health checks are on port %d.\n" % web_port
    )
    return (
        b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    )


def plaintext_error(first: bytes, web_port: int) -> bytes:
    """Return the answer of a node that requires TLS to the first bytes of a plaintext client."""
    return http_error(web_port) if _HTTP_REQUEST.match(first) else _TLS_REQUIRED


TOO_MANY_CLIENTS: Final = b"-ERR max number of clients reached\r\n"
_TLS_REQUIRED: Final = (
    b"-ERR this node requires TLS: "
    b"use a rediss:// URL, or redis-cli --tls --cacert certs/ca.crt\r\n"
)
