"""Connections that speak HTTP/2 frame by frame, and the ways in which they misbehave.

They are for nodes and listeners that the test itself has started on loopback. Every misbehaviour
sends a bounded number of bytes.
"""

from __future__ import annotations

import asyncio
import base64
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from struct import pack
from typing import NamedTuple

from kvproto.transport import frames
from kvproto.transport.frames import END_HEADERS, END_STREAM, Kind, frame
from kvproto.transport.tls_transport import TlsTransport

MIB = 1 << 20
PIECE = bytes(1 << 14)
PUT, PIPELINE = "/kvnode.v1.KV/Put", "/kvnode.v1.KV/Pipeline"
CHECK, WATCH = "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"
_STUCK_S = 1.0
"""A sender stops when the node has accepted no data for this long."""
_CONNECTED: ContextVar[list[RawCaller]] = ContextVar("connected")
"""The connections that were opened in the current `closing_all` block."""


def basic(name: str, password: str) -> str:
    """Return the value of an `authorization` header."""
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def request(stream: int, path: str, authorization: str = "") -> bytes:
    """Return the HEADERS frame of a gRPC call."""
    headers = {":method": "POST", ":scheme": "https", ":path": path, ":authority": "node"}
    headers |= {"te": "trailers", "content-type": "application/grpc"}
    if authorization:
        headers["authorization"] = authorization
    block = b"".join(
        bytes((0, len(name))) + name.encode() + bytes((len(value),)) + value.encode()
        for name, value in headers.items()
    )
    return frame(Kind.HEADERS, END_HEADERS, stream, block)


def message_head(stream: int, size: int, flags: int = 0) -> bytes:
    """Return a DATA frame that announces a message of `size` bytes."""
    return frame(Kind.DATA, flags, stream, pack(">BI", 0, size))


def empty_call(stream: int, path: str, authorization: str = "") -> bytes:
    """Return a whole unary call with an empty message."""
    return request(stream, path, authorization) + message_head(stream, 0, END_STREAM)


class Target(NamedTuple):
    """A node on loopback, and the TLS context with which it is called."""

    port: int
    context: ssl.SSLContext | None


class RawCaller(asyncio.Protocol):
    """One HTTP/2 connection. It acknowledges settings and records the node's frames."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self.socket: asyncio.Transport
        """The transport below TLS."""
        self.is_closed = self.is_met = self._is_full = self._speaks_http2 = False
        self.ignores_eof = False
        self.goaways: list[int] = []
        """The last stream id of each GOAWAY."""
        self.ended: set[int] = set()
        self._windows: Counter[int] = Counter()
        """For each stream, the window granted beyond the initial one, minus the bytes sent."""
        self._initial_window = 65_535
        self._input = b""
        self._changed = asyncio.Event()

    @classmethod
    async def connect(cls, target: Target) -> RawCaller:
        """Open a connection. This must be called in a `closing_all` block."""
        caller, connected = cls(), _CONNECTED.get()
        speaks = (
            TlsTransport(caller, target.context, host="127.0.0.1") if target.context else caller
        )
        loop = asyncio.get_running_loop()
        caller.socket, _ = await loop.create_connection(lambda: speaks, "127.0.0.1", target.port)
        connected.append(caller)
        return caller

    def abort(self) -> None:
        """Close the connection at once, unless it is closed already.

        asyncio's own `abort` raises AttributeError if the transport had unsent data when it began
        to close, and has closed since.
        """
        if not self.is_closed:
            self.socket.abort()

    async def greet(self, *, is_single: bool = False) -> None:
        """Begin HTTP/2, and wait for the node's settings."""
        self._speaks_http2 = True
        self.write(frames.PREFACE + frames.settings_frame({frames.SINGLE: 1} if is_single else {}))
        await self.wait(lambda: self.is_met, 30.0)

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    async def wait(self, condition: Callable[[], object], timeout_s: float = _STUCK_S) -> bool:
        """Return whether a condition came true before the connection closed or the time ran out."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition() and not self.is_closed:
                    self._changed.clear()
                    await self._changed.wait()
        return bool(condition())

    async def pour(self, piece: bytes, size: int) -> None:
        """Send `piece` repeatedly, until `size` bytes are sent or the node takes no more."""
        for _ in range(size // len(piece)):
            if not await self.wait(lambda: not self._is_full) or self.socket.is_closing():
                return
            self.write(piece)
            await asyncio.sleep(0)

    async def begin_messages(
        self, path: str, count: int, size: int, authorization: str = "", stuck_s: float = _STUCK_S
    ) -> None:
        """Open `count` calls, and send all but the last byte of a message on each."""
        streams = range(1, 2 * count, 2)
        for stream in streams:
            self.write(request(stream, path, authorization) + message_head(stream, size + 1))
            self._windows.subtract({0: 5, stream: 5})
        for stream in streams:
            for _ in range(size // len(PIECE)):
                if not await self.wait(lambda s=stream: self._can_send(s), stuck_s):
                    return
                if stream in self.ended:
                    break
                self._windows.subtract({0: len(PIECE), stream: len(PIECE)})
                self.write(frame(Kind.DATA, 0, stream, PIECE))

    def _can_send(self, stream: int) -> bool:
        window = min(self._windows[0] + 65_535, self._windows[stream] + self._initial_window)
        is_free = window >= len(PIECE) and not self._is_full and not self.socket.is_closing()
        return is_free or stream in self.ended

    def connection_made(self, transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self._input += data
        while self._speaks_http2 and len(self._input) >= frames.HEAD_BYTES:
            word, flags, stream = frames.HEAD.unpack_from(self._input)
            end = frames.HEAD_BYTES + (word >> 8)
            if len(self._input) < end:
                break
            payload, self._input = self._input[frames.HEAD_BYTES : end], self._input[end:]
            self._take(word & 0xFF, flags, stream, payload)
        self._changed.set()

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == Kind.SETTINGS and not flags & frames.ACK:
            self.is_met = True
            settings = frames.settings(payload)
            self._initial_window = settings.get(frames.INITIAL_WINDOW, self._initial_window)
            self.write(frame(Kind.SETTINGS, frames.ACK, 0))
        elif kind == Kind.WINDOW_UPDATE:
            self._windows[stream] += frames.number(payload)
        elif kind == Kind.GOAWAY:
            self.goaways.append(frames.number(payload[:4]))
        elif kind == Kind.RST_STREAM or (kind == Kind.HEADERS and flags & END_STREAM):
            self.ended.add(stream)

    def eof_received(self) -> bool:
        return self.ignores_eof

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        self._changed.set()


@asynccontextmanager
async def closing_all() -> AsyncIterator[None]:
    """Close every connection that is opened in the block, however the block ends.

    A socket that is left open causes a warning when it is garbage collected, which fails whichever
    test runs then.
    """
    connected: list[RawCaller] = []
    token = _CONNECTED.set(connected)
    try:
        yield
    finally:
        _CONNECTED.reset(token)
        for caller in connected:
            caller.abort()
        await asyncio.sleep(0)  # An aborted transport closes its socket in the loop's next pass.


Misbehaviour = Callable[[Target, int], Awaitable[RawCaller]]
"""Connects, tries to make the node buffer the given number of bytes, and returns the connection."""


async def stay_silent(target: Target, _: int) -> RawCaller:
    return await RawCaller.connect(target._replace(context=None))


async def leave_handshake_unfinished(target: Target, _: int) -> RawCaller:
    """Send most of the largest ClientHello that OpenSSL accepts."""
    caller = await stay_silent(target, 0)
    hello = b"\x01" + (131_000).to_bytes(3, "big") + b"\x03\x03" + bytes(130_000)
    for at in range(0, len(hello), len(PIECE)):
        part = hello[at : at + len(PIECE)]
        caller.write(b"\x16\x03\x01" + len(part).to_bytes(2, "big") + part)
    return caller


async def send_after_bad_record(target: Target, size: int) -> RawCaller:
    caller = await stay_silent(target, 0)
    caller.ignores_eof = True
    caller.write(b"\x16\x03\x01\x00\x04\xff\x00\x00\x00")
    await caller.pour(4 * PIECE, size)
    return caller


async def send_data_before_headers(target: Target, size: int) -> RawCaller:
    caller = await RawCaller.connect(target)
    await caller.greet(is_single=True)
    caller.write(message_head(1, 50 * MIB))
    await caller.pour(frame(Kind.DATA, 0, 1, PIECE), min(size, 49 * MIB))
    return caller


async def send_unfinished_requests(target: Target, size: int, path: str = PUT) -> RawCaller:
    caller = await RawCaller.connect(target)
    await caller.greet()
    await caller.begin_messages(path, max(1, size // MIB), MIB)
    return caller


async def send_unfinished_health_checks(target: Target, size: int) -> RawCaller:
    return await send_unfinished_requests(target, size, CHECK)


async def open_many_health_watches(target: Target, _: int) -> RawCaller:
    caller = await RawCaller.connect(target)
    await caller.greet()
    caller.write(b"".join(empty_call(stream, WATCH) for stream in range(1, 2_000, 2)))
    return caller


async def ping_without_reading(target: Target, size: int) -> RawCaller:
    caller = await RawCaller.connect(target)
    await caller.greet(is_single=True)
    if not caller.socket.is_closing():
        caller.socket.pause_reading()
    await caller.pour(frame(Kind.PING, 0, 0, bytes(8)) * 1_000, size)
    if not caller.socket.is_closing():
        caller.socket.resume_reading()
    return caller


async def guess_and_send(target: Target, size: int) -> RawCaller:
    """Send a large message while a wrong password is being checked."""
    caller = await RawCaller.connect(target)
    await caller.greet(is_single=True)
    guess = basic("guessed", str(caller.socket.get_extra_info("sockname")))
    await caller.begin_messages(PIPELINE, 1, min(size, 49 * MIB), guess)
    return caller


async def send_endless_http_headers(target: Target, size: int) -> RawCaller:
    caller = await RawCaller.connect(target)
    caller.write(b"GET /metrics HTTP/1.1\r\nX-Long: ")
    await caller.pour(b"x" * len(PIECE), min(size, MIB))
    return caller
