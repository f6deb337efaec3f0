"""The TLS wrapper: a real client and server in memory, with a hostile network between them.

Input: steps of three bytes (an action and its side, then two arguments), a separator, and bytes to
inject. The handshake is random, so a finding may need several attempts to repeat.
"""

from __future__ import annotations

import asyncio
import tempfile
from functools import cache
from pathlib import Path

from kvnode.runtime.access.certificates import Certificates
from kvproto.transport.tls import TLS
from kvproto.transport.tls_transport import TlsTransport
from tests.soak.fuzz.inputs import MemoryTransport, fields, joined, run_in_loop
from tests.support.certificates import Authority

DELIVER, WRITE, FLIP, INJECT, DROP, CLOSE = range(0, 12, 2)
"""Actions of the client. The same action of the server is one more."""
_STEPS_MAX = 64
_RECORD_BYTES_MAX = 5 + (1 << 14) + 2_048


@cache
def _contexts():
    with tempfile.TemporaryDirectory() as folder:
        authority = Authority(Path(folder))
        authority.node("n1", "127.0.0.1")
        client = TLS(authority.ca, *authority.user("ada")).context()
        return client, Certificates(Path(folder), "n1").for_streams()


class _Side(asyncio.Protocol):
    def __init__(self, context, host):
        self.sent, self.received = b"", b""
        self.wire = MemoryTransport()
        self.tls = TlsTransport(self, context, host=host)
        self.tls.connection_made(self.wire)

    def data_received(self, data):
        self.received += data

    def deliver(self, other, size):
        data = bytes(self.wire.written[:size])
        del self.wire.written[:size]
        if data and not other.wire.is_closing():
            other.tls.data_received(data)


def _steps(*actions):
    return b"".join(bytes((action, 0, 9)) for action in actions)


def seeds():
    handshake = _steps(DELIVER, DELIVER + 1, DELIVER)
    talk = _steps(WRITE, WRITE + 1, DELIVER, DELIVER + 1)
    record = b"\x17\x03\x03\x00\x20" + bytes(32)
    return [
        _steps(WRITE) + handshake + talk + _steps(CLOSE, DELIVER, DELIVER + 1),
        handshake + _steps(WRITE, FLIP, DELIVER, DELIVER + 1),
        joined(handshake + _steps(INJECT, DELIVER) + talk, record),
        joined(_steps(INJECT, DELIVER, DELIVER + 1), b"GET / HTTP/1.0\r\n\r\n"),
    ]


def check(data):
    run_in_loop(_converse(data))


async def _converse(data):
    script, injected = fields(data, 2)
    client_context, server_context = _contexts()
    sides = _Side(client_context, "127.0.0.1"), _Side(server_context, None)
    is_tampered = False
    for at in range(0, min(len(script) - 2, 3 * _STEPS_MAX), 3):
        code, first, second = script[at : at + 3]
        action, side, other = code % 12 & ~1, sides[code & 1], sides[~code & 1]
        wire = side.wire.written
        if action == DELIVER:
            side.deliver(other, first * second or len(wire))
        elif action == WRITE and not side.tls.is_closing():
            message = bytes((at,)) * (first << 8 | second)
            side.sent += message
            side.tls.write(message)
        elif action == FLIP and wire:
            wire[(first << 8 | second) % len(wire)] ^= 1 << code % 8
        elif action == INJECT:
            wire[first:first] = injected
        elif action == DROP:
            del wire[first : first + second]
        elif action == CLOSE:
            side.tls.close()
        is_tampered |= action not in (DELIVER, WRITE)
    for _ in range(3):
        for side, other in (sides, sides[::-1]):
            side.deliver(other, len(side.wire.written))
    for side, other in (sides, sides[::-1]):
        assert other.sent.startswith(side.received), "data arrived that was never sent"
        assert is_tampered or side.received == other.sent, "data was lost"
        if not side.wire.is_closing() and side.tls._why is None:
            assert side.tls._in.pending <= _RECORD_BYTES_MAX, "input piles up"
        elif not side.wire.is_closing():
            kept = side.tls._in.pending
            side.tls.data_received(b"more")
            assert side.tls._in.pending <= kept, "input is kept after a failure"
        side.tls.connection_lost(None)
