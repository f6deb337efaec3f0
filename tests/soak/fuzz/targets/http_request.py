"""The code around uvicorn on the HTTP port. No request may raise, be logged or stay accounted for.

Input: a byte for the size of the pieces, and the received bytes.
"""

from __future__ import annotations

import asyncio
import logging
from http import HTTPStatus
from logging.handlers import BufferingHandler

from kvnode.runtime.access.unauthenticated import Unauthenticated
from kvnode.runtime.admin import http
from kvnode.runtime.admin.http_port import Response, Site
from tests.soak.fuzz.inputs import MemoryTransport, pieces, run_in_loop


async def _handler(request):
    if request.method not in http._METHODS:
        return Response(HTTPStatus.METHOD_NOT_ALLOWED, [], b"no")
    http._is_dns_rebinding(request)
    return Response(HTTPStatus.OK, [], b"epoch %d" % http._known_epoch(request))


def seeds():
    chunked = b"Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n1\r\nx\r\n0\r\n\r\n"
    return [
        b"\0GET /?epoch=3 HTTP/1.1\r\nHost: [::1]:8001\r\nAccept: a\r\nAccept: b\r\n\r\n",
        b"\x09HEAD /%6cive HTTP/1.0\r\n\r\nGET / HTTP/1.0\r\n\r\n",
        b"\0POST / HTTP/1.1\r\nHost: localhost\r\n" + chunked,
        b"\x20CONNECT a:1 HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx",
        b"\0GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
    ]


def check(data):
    logger, logged = logging.getLogger("uvicorn.error"), BufferingHandler(100)
    logger.addHandler(logged)
    try:
        run_in_loop(_serve(pieces(data[1:], sum(data[:1]))))
    finally:
        logger.removeHandler(logged)
    assert not logged.buffer, logged.buffer[0].exc_info or logged.buffer[0].getMessage()


async def _serve(parts):
    site, transport = Site(_handler, None, Unauthenticated()), MemoryTransport()
    connection = site.connection("127.0.0.1")
    connection.connection_made(transport)
    for part in parts:
        if not transport.is_closing():
            connection.data_received(part)
            await asyncio.sleep(0)
    assert transport.written.count(b"HTTP/1.1 ") <= 1
    assert transport.is_closing() or not transport.written
    connection.connection_lost(None)
    await asyncio.sleep(0)
    assert (site.unauthenticated.connections, len(asyncio.all_tasks())) == (0, 1)
