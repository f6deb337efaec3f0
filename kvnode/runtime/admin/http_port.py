"""The connections of a node's HTTP port: uvicorn's HTTP/1.1, behind the node's own TLS.

    socket --> _Connection (limits) --> Secured (on a node with TLS) --> _Exchange --> uvicorn

The port has one thread with its own event loop, because probes must be answered before the node's
loop exists, while it is stalled and after it has ended. A connection carries one request, and a
request body is discarded. Until its caller is authenticated, a connection counts towards the
node's limits for unauthenticated callers. A malformed request or a disconnect is not logged.

uvicorn's own server is not used, because it does not pass the client's certificate to the
application, and cannot limit a connection during its handshake. Its protocol class is not a
documented interface, so pyproject.toml allows one minor release at a time. The routes are in
kvnode.runtime.admin.http.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from typing import Any, cast

import h11
import uvloop
from uvicorn import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from kvnode.runtime.access.gate import CallerConnection, Gate
from kvnode.runtime.access.unauthenticated import Ticket, Unauthenticated
from kvnode.runtime.sockets import listen
from kvproto.transport.tls_transport import HANDSHAKE, TlsTransport

_REQUEST_BYTES_MAX = 1 << 16
"""The most bytes that one connection may send, including the TLS handshake and a request body."""
_REQUEST_LINES_MAX = 128
"""The most lines in an HTTP request.

Lines are limited because even a short header takes a few hundred bytes once it is parsed.
"""
_COPIES = 4
"""Memory used per byte of a request, which is held in buffered, parsed and decoded form."""
_RESPONSE_S = 30.0
"""The seconds allowed from authentication until the client has read the response."""
_BACKLOG = 1_024
"""Connections that may wait to be accepted."""
_BAD_REQUEST = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n"


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request.

    Attributes:
        path: percent-decoded, with one leading slash and no trailing one.
        headers: by lower-case name; the values of a repeated header are joined by commas.
        local_host: the address at which the port listens.
        connection: the caller's certificate and address.
    """

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    local_host: str
    connection: CallerConnection
    version: str = "1.1"


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. The port adds Content-Length, and leaves out the body for HEAD."""

    status: HTTPStatus
    headers: Sequence[tuple[str, str]]
    body: bytes


Handler = Callable[[Request], Awaitable[Response]]


class HttpPort:
    """Listens at `host:port` and serves a site until it is closed.

    Raises:
        OSError: the address cannot be listened on.
    """

    def __init__(self, address: str, site: Site) -> None:
        self._site = site
        sockets = listen(address, backlog=_BACKLOG)
        self._loop = uvloop.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run, args=(sockets,), name="http", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close the port and all its connections, and wait for the thread to end."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()

    def _run(self, sockets: Sequence[socket.socket]) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve(sockets))

    async def _serve(self, sockets: Sequence[socket.socket]) -> None:
        servers = [await self._accept_on(each) for each in sockets]
        await self._closing.wait()
        for server in servers:
            server.close()
        while self._site.connections:
            for transport in list(self._site.connections):
                transport.abort()
            await asyncio.sleep(0)

    async def _accept_on(self, listening: socket.socket) -> asyncio.AbstractServer:
        local_host = listening.getsockname()[0]
        return await self._loop.create_server(
            lambda: self._site.connection(local_host), sock=listening, backlog=_BACKLOG
        )


class Site:
    """The state that the connections of one port share.

    Args:
        handler: runs in the port's thread and must not block. It is cancelled if the connection
            is lost.
        gate: makes the port require TLS; None serves plaintext.
        unauthenticated: the node's limits for callers that have not authenticated.
    """

    def __init__(
        self, handler: Handler, gate: Gate | None, unauthenticated: Unauthenticated
    ) -> None:
        self.handler = handler
        self.gate = gate
        self.unauthenticated = unauthenticated
        self.connections: set[asyncio.Transport] = set()
        self.config = Config(
            _application,
            interface="asgi3",
            http=H11Protocol,
            ws="none",
            lifespan="off",
            workers=1,  # Otherwise uvicorn parses WEB_CONCURRENCY, a setting of other programs
            proxy_headers=False,  # X-Forwarded-For would evade the limit on password guesses
            log_config=None,
            log_level="error",  # uvicorn logs a warning for every malformed request
            access_log=False,
            h11_max_incomplete_event_size=_REQUEST_BYTES_MAX,
        )
        self.config.load()

    def connection(self, local_host: str) -> asyncio.Protocol:
        """Return the protocol for a connection that was accepted at this listening address."""
        return _Connection(self, local_host)


class _Connection(asyncio.Protocol):
    """Handles the raw bytes of one HTTP connection: enforces the size limits and starts TLS."""

    def __init__(self, site: Site, local_host: str) -> None:
        self._site = site
        self._local_host = local_host
        self._above: asyncio.Protocol | None = None
        """The next protocol layer, TLS or HTTP. It is None until the first byte has arrived."""
        self._received = 0
        self._response_deadline: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport
        self._ticket: Ticket
        self._exchange: _Exchange

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._site.connections.add(self._transport)
        self._host = str((transport.get_extra_info("peername") or ("somewhere",))[0])
        self._ticket = self._site.unauthenticated.admit(self._evict)
        self._ticket.on_release = self._on_authenticated
        self._exchange = _Exchange(self._site, self._local_host, self._host, self._ticket)

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if self._received > _REQUEST_BYTES_MAX:
            self._evict(f"it sent more than {_REQUEST_BYTES_MAX:,} bytes")
        elif self._ticket.hold(_COPIES * self._received + self._transport.get_write_buffer_size()):
            if self._above is None:
                self._above = self._protocol_for(data[0])
                self._above.connection_made(self._transport)
            self._above.data_received(data)

    def eof_received(self) -> bool:
        """Stay open for a client that shuts down its sending side after the request."""
        return self._exchange.has_request

    def connection_lost(self, exc: Exception | None) -> None:
        self._ticket.on_release = None
        self._ticket.release()
        if self._response_deadline is not None:
            self._response_deadline.cancel()
        self._site.connections.discard(self._transport)
        if self._above is not None:
            self._above.connection_lost(exc)

    def _protocol_for(self, first_byte: int) -> asyncio.Protocol:
        gate = self._site.gate
        if gate is None:
            return self._exchange
        if first_byte == HANDSHAKE:
            return TlsTransport(self._exchange, gate.certificates.for_pages(), host=None)
        gate.refuse(self._host, "the client does not use TLS")
        self._transport.write(_BAD_REQUEST + b"this port speaks HTTPS\n")
        self._transport.close()
        return asyncio.Protocol()

    def _on_authenticated(self) -> None:
        loop = asyncio.get_running_loop()
        self._response_deadline = loop.call_later(_RESPONSE_S, self._transport.abort)

    def _evict(self, reason: str) -> None:
        if self._site.gate is not None:
            self._site.gate.refuse(self._host, reason)
        self._transport.abort()


class _Exchange(asyncio.Protocol):
    """Handles one connection's decrypted bytes: passes one request to uvicorn, and drops the
    rest.
    """

    def __init__(self, site: Site, local_host: str, host: str, ticket: Ticket) -> None:
        self._site = site
        self._local_host = local_host
        self._host = host
        self._ticket = ticket
        self.has_request = False
        self._bytes = self._lines = 0
        self._state = ServerState()
        """A separate uvicorn state per connection, so that its task set holds only this
        connection's.
        """
        self._http: H11Protocol
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._http = H11Protocol(self._site.config, self._state, {"exchange": self})
        self._http.connection_made(self._transport)

    def data_received(self, data: bytes) -> None:
        if self.has_request or self._transport.is_closing():
            return
        self._bytes += len(data)
        self._lines += data.count(b"\n")
        if self._lines > _REQUEST_LINES_MAX:
            self._transport.write(_BAD_REQUEST + b"the request has too many lines\n")
            self._transport.close()
            return
        try:
            self._http.data_received(data)
        # uvicorn's 400 response has a body, which h11 forbids for a HEAD request
        except h11.LocalProtocolError:
            self._transport.close()
        self.has_request = bool(self._state.tasks)
        if self._transport.is_closing():  # valid headers, then a malformed body
            self._cancel_handler()

    def connection_lost(self, exc: Exception | None) -> None:
        self._http.connection_lost(exc)
        self._cancel_handler()
        del self._http, self._transport  # both refer back to this object, and hold buffers
        if self._site.gate is not None and exc is not None and not self.has_request:
            self._site.gate.refuse(self._host, str(exc))

    async def respond(self, scope: Mapping[str, Any], send: Callable[[Any], Any]) -> None:
        """Run the handler for the request in an ASGI scope, and send its response."""
        response = await self._site.handler(self._request(scope))
        headers = [
            ("Date", formatdate(usegmt=True)),
            *response.headers,
            ("Content-Length", str(len(response.body))),
            ("Connection", "close"),
        ]
        encoded = [(name.encode(), value.encode()) for name, value in headers]
        await send({"type": "http.response.start", "status": response.status, "headers": encoded})
        await send({"type": "http.response.body", "body": response.body})
        self._ticket.hold(_COPIES * self._bytes + self._transport.get_write_buffer_size())

    def _request(self, scope: Mapping[str, Any]) -> Request:
        headers: dict[str, str] = {}
        for raw_name, raw_value in scope["headers"]:
            name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
            headers[name] = f"{headers[name]},{value}" if name in headers else value
        certificate = self._transport.get_extra_info("peercert")
        return Request(
            method=scope["method"],
            path="/" + scope["path"].strip("/"),
            query=scope["query_string"].decode("latin-1"),
            version=scope["http_version"],
            headers=headers,
            local_host=self._local_host,
            connection=CallerConnection(
                certificate, self._host, self._transport.close, self._ticket
            ),
        )

    def _cancel_handler(self) -> None:
        for task in self._state.tasks:
            task.cancel()


async def _application(scope: Any, _receive: Any, send: Any) -> None:
    """The ASGI application of every connection."""
    with suppress(asyncio.CancelledError):  # the client is gone; uvicorn would log it as a bug
        await scope["state"]["exchange"].respond(scope, send)
