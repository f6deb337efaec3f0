"""One end of one gRPC stream, on a connection of its own, in an asyncio event loop.

Moves what `kvproto.http2` decides. Laws: what was sent before a stream ended is read before its
end; a reader that is slow holds its sender up, and is not taken for silent; who falls silent is
asked, and then given up; what is kept for either side is bounded by a message and a little.
Tests: tests/unit/test_stream.py.
Left out: dialling again, which is its owner's; several readers or writers at a time.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from fcntl import ioctl
from ipaddress import ip_address
from termios import TIOCOUTQ
from typing import cast

from kvproto import frames
from kvproto.http2 import Connection
from kvproto.messages import MESSAGE_BYTES_MAX
from kvproto.status import Code, Status, StreamEnded, Unanswered
from kvproto.tls import TLS
from kvproto.tls_transport import TlsTransport

_UNREAD_BYTES_MAX = 1 << 20
"""Of messages that wait to be read; then nothing more is taken from the socket."""
_MESSAGE_BYTES = 64
"""What keeping one costs beside its own bytes."""
_UNSENT_BYTES_MAX = 2 * MESSAGE_BYTES_MAX
"""More waits to be sent only to a side that asks and asks, and does not read what is answered."""
_NEXT_S = 0.25
"""So long an address of a name has to itself before the next is tried beside it."""


class Stream(asyncio.Protocol):
    """Reads and writes messages."""

    def __init__(self, *, quiet_s: float, is_single: bool = True) -> None:
        """Begin either end.

        Args:
            quiet_s: after so long without a byte the other side is asked whether it is there, and
                given up after half as long again, in which the largest message must have passed.
                Also how long a server that has ended the stream waits for its client to hang up.
            is_single: whether to announce that the connection carries one stream.
        """
        self._connection = Connection(is_single=is_single)
        self._loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._transport: asyncio.Transport
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._is_held_up = False
        self._is_full = False
        self._status: Status | None = None
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._quiet_s = quiet_s
        self._heard_at = self._asked_at = 0.0
        self._watch: asyncio.TimerHandle | None = None
        self.on_partial: Callable[[int, bool], None] | None = None
        """Receives the size of the incomplete message when it changes, and whether it is new."""
        self._partial_bytes = 0

    async def read(self) -> bytes | None:
        """Return the next message; None if the other side has said all. Raises: StreamEnded."""
        while not self._unread:
            if self._status is not None and self._status.code != Code.OK:
                raise StreamEnded(*self._status)
            if self._status is not None or self._connection.is_heard_out:
                return None
            await self._change()
        message = self._unread.popleft()
        self._unread_bytes -= len(message) + _MESSAGE_BYTES
        if self._is_held_up and self._unread_bytes < _UNREAD_BYTES_MAX // 2:
            self._read_on()
        return message

    async def write(self, message: bytes) -> None:
        """Send a message; waits while the other side reads too slowly. Raises: StreamEnded.

        If it is cancelled, the message may have been sent; it is never sent in part.
        """
        if not self.is_free:
            await self._room()  # after a write that was cancelled
        self.say(message)
        if self._is_full or self._connection.unsent:
            await self._room()

    @property
    def is_free(self) -> bool:
        """Whether a message would be sent at once, with nothing in its way."""
        return not (self._is_full or self._connection.unsent or self._status is not None)

    def say(self, message: bytes) -> None:
        """Send a message without waiting for anything, where the stream `is_free`."""
        self._connection.send(message)
        self._flush()

    async def ping(self) -> None:
        """Return once the other side has said that it is there. Raises: StreamEnded."""
        number = self._connection.ping()
        if self._status is None:
            self._flush()
        while self._connection.pong < number:
            await self._news()

    def nudge(self) -> None:
        """Have the other side say that it is there, and do not wait for it: `heard_at` tells."""
        if self._status is None:
            self._connection.ping()
            self._flush()

    @property
    def heard_at(self) -> float:
        """When something last came, by the loop's clock, be it a part of a message."""
        return self._heard_at

    def untaken(self) -> int:
        """Return how many of the bytes written the other side's machine has not taken yet."""
        if self._status is not None:
            return 0
        kept = sum(map(len, self._connection.unsent)) + self._transport.get_write_buffer_size()
        return kept + _untaken(self._transport.get_extra_info("socket"))

    def cancel(self) -> None:
        """End the stream at once, whatever is under way on it."""
        self._lose(Status(Code.CANCELLED, "given up on this side"))

    # ---- asyncio's side ------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to speak."""
        self._transport = cast("asyncio.Transport", transport)
        self._heard_at = self._loop.time()
        self._watch = self._loop.call_later(self._quiet_s, self._look)

    def data_received(self, data: bytes) -> None:
        """Take what came."""
        self._heard_at = self._loop.time()
        if self._status is not None:
            return
        connection = self._connection
        try:
            messages = connection.receive(data)
        except frames.ProtocolError as error:
            self._lose(Status(Code.INTERNAL, str(error)))
            return
        if messages:
            self._unread.extend(messages)
            self._unread_bytes += sum(map(len, messages)) + _MESSAGE_BYTES * len(messages)
            if self._unread_bytes > _UNREAD_BYTES_MAX and not self._is_held_up:
                self._is_held_up = True
                self._transport.pause_reading()
        if connection.status is not None:
            self._lose(connection.status)
            return
        if connection.out:
            self._flush()
            if self._is_full and self._transport.get_write_buffer_size() > _UNSENT_BYTES_MAX:
                self._lose(Status(Code.INTERNAL, "the other side does not read its answers"))
        if connection.partial_bytes != self._partial_bytes:
            self._report_partial(is_new=bool(messages))
        self._tell()

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection is gone."""
        self._watch_no_more()
        why = f": {exc}" if exc else ""
        lost = Status(Code.UNAVAILABLE, f"the connection was lost{why}")
        self._end(exc.status if isinstance(exc, StreamEnded) else lost)

    def pause_writing(self) -> None:
        """Too much is unsent."""
        self._is_full = True

    def resume_writing(self) -> None:
        """There is room again."""
        self._is_full = False
        self._tell()

    # ---- inside --------------------------------------------------------------------------

    def _flush(self) -> None:
        out = self._connection.out
        if out:
            if len(out) == 1:
                self._transport.write(out[0])
            else:
                self._transport.writelines(out)
            out.clear()

    async def _room(self) -> None:
        """Return once more may be sent. Raises: StreamEnded."""
        while self._status is None and (self._is_full or self._connection.unsent):
            await self._change()
        if self._status is not None:
            raise StreamEnded(*self._status)

    async def _news(self) -> None:
        """Wait until something has happened. Raises: StreamEnded, if nothing will."""
        if self._status is not None:
            raise StreamEnded(*self._status)
        await self._change()

    async def _change(self) -> None:
        """Wait until something has happened."""
        waiter = self._loop.create_future()
        self._waiters[waiter] = None
        try:
            await waiter
        finally:
            del self._waiters[waiter]

    def _tell(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _read_on(self) -> None:
        """Take from the socket again."""
        self._is_held_up = False
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _end(self, status: Status) -> None:
        if self._status is None:
            self._status = status
            self._watch_no_more()
            self._connection.discard_input()
            self._report_partial(is_new=False)
            self._tell()

    def _report_partial(self, *, is_new: bool) -> None:
        self._partial_bytes = self._connection.partial_bytes
        if self.on_partial is not None:
            self.on_partial(self._partial_bytes, is_new)

    def _watch_no_more(self) -> None:
        if self._watch is not None:
            self._watch.cancel()

    def _lose(self, status: Status) -> None:
        self._end(status)
        # A forked child may let go of its copy; the connection is its parent's.
        if os.getpid() == self._process and not self._transport.is_closing():
            _shut(self._transport.get_extra_info("socket"))
            self._transport.abort()

    def _look(self) -> None:
        """Ask a side that is silent; give up one that has been asked."""
        now = self._loop.time()
        wait_s = self._heard_at + self._quiet_s - now
        if wait_s <= 0:
            if self._asked_at > self._heard_at and not self._is_held_up:
                self._lose(Status(Code.UNAVAILABLE, "the other side does not answer"))
                return
            # While held up we hear no answer, but the other side hears that we are there.
            self._asked_at = now
            self._connection.ping()
            self._flush()
            wait_s = self._quiet_s / 2
        self._watch = self._loop.call_later(wait_s, self._look)


class ClientEnd(Stream):
    """A client's end."""

    def __init__(
        self,
        path: str,
        authority: str,
        *,
        quiet_s: float,
        is_single: bool,
        within_ms: int = 0,
        tls: TLS | None = None,
        cluster_id: bytes = b"",
    ) -> None:
        """Begin a call; `dial` does the rest."""
        super().__init__(quiet_s=quiet_s, is_single=is_single)
        self._path, self._authority, self._within_ms = path, authority, within_ms
        self._tls, self._cluster_id = tls, cluster_id

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Ask for the stream."""
        super().connection_made(transport)
        self._connection.ask(
            self._path,
            self._authority,
            within_ms=self._within_ms,
            is_secured=self._tls is not None,
            authorization="" if self._tls is None else self._tls.authorization,
            cluster_id=self._cluster_id,
        )
        self._flush()

    async def met(self) -> None:
        """Return once the other side has spoken HTTP/2. Raises: StreamEnded."""
        while not self._connection.is_met:
            await self._news()

    @property
    def is_told(self) -> bool:
        """Whether the other side has said how the stream ends."""
        return self._connection.status is not None

    def finish(self) -> None:
        """Say that no more messages will come."""
        if self._status is None:
            self._connection.finish()
            self._flush()


class ServerEnd(Stream):
    """A server's end."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Greet."""
        super().connection_made(transport)
        self._connection.greet()
        self._flush()

    async def path(self) -> str:
        """Return what the client asked for. Raises: StreamEnded."""
        while self._connection.headers is None:
            await self._news()
        return self._connection.headers.get(":path", "")

    @property
    def authorization(self) -> str:
        """What the client has said of who it is, once its path is known; empty: nothing."""
        return (self._connection.headers or {}).get("authorization", "")

    @property
    def has_request(self) -> bool:
        """Whether the headers of the request have arrived."""
        return self._connection.headers is not None

    def go_away(self) -> None:
        """Announce that the server is shutting down."""
        if not self._transport.is_closing():
            self._connection.go_away()
            self._flush()

    def end(self, status: Status) -> None:
        """End the stream, and say how; the client hangs up."""
        if self._status is None:
            self._connection.end(status)
            self._flush()
            self._end(status)
            # Closing at once, with something unread, would take the status from the client.
            if self._is_held_up:
                self._read_on()
            self._watch = self._loop.call_later(self._quiet_s, self._transport.abort)


def _shut(own: socket.socket) -> None:
    """End a connection for whoever else holds it, too: children that were forked meanwhile."""
    # By a copy: the sockets that event loops hand out need not know how.
    with suppress(OSError), socket.fromfd(own.fileno(), own.family, own.type) as same:
        same.shutdown(socket.SHUT_RDWR)


def _untaken(own: socket.socket) -> int:
    """Return how much this machine still keeps to send it, or to send it again."""
    with suppress(OSError):  # not every system tells
        return int.from_bytes(ioctl(own.fileno(), TIOCOUTQ, bytes(4)), sys.byteorder)
    return 0


async def dial(
    address: str,
    path: str,
    *,
    timeout_s: float,
    quiet_s: float,
    is_single: bool = True,
    within_ms: int = 0,
    tls: TLS | None = None,
    cluster_id: bytes = b"",
) -> ClientEnd:
    """Return a stream to a method at `host:port`.

    Args:
        address: `host:port`.
        path: the method's.
        timeout_s: for connecting.
        quiet_s: as `Stream` has it.
        is_single: likewise.
        within_ms: what the server has to say all; 0: it lasts as long as both sides want.
        tls: what is shown there, and who is believed; None: all is said in clear.
        cluster_id: the cluster that a unary call is meant for; empty: any.

    Raises: StreamEnded if nobody there speaks HTTP/2 within `timeout_s`, or proves to be meant.
    """
    name, _, port = address.rpartition(":")
    name = name.strip("[]")

    async def reach(host: str) -> ClientEnd:
        stream = ClientEnd(
            path,
            address,
            quiet_s=quiet_s,
            is_single=is_single,
            within_ms=within_ms,
            tls=tls,
            cluster_id=cluster_id,
        )
        speaks: asyncio.Protocol = stream
        if tls is not None:
            speaks = TlsTransport(stream, tls.context(), host=tls.host or name)
        try:
            await asyncio.get_running_loop().create_connection(lambda: speaks, host, int(port))
        except BaseException:
            # Given up just as it is made, uvloop closes a connection and tells nobody.
            stream.connection_lost(None)
            raise
        try:
            await stream.met()
        except BaseException:
            stream.cancel()
            raise
        return stream

    try:
        async with asyncio.timeout(timeout_s):
            return await _first(await _hosts(name), reach)
    except (OSError, ValueError, TimeoutError) as error:  # ValueError: no name is spelled so
        raise StreamEnded(*_unreached(error)) from error


async def _hosts(name: str) -> list[str]:
    """Return the addresses of a name, or the one that it is. Raises: OSError, UnicodeError."""
    with suppress(ValueError):
        ip_address(name)
        return [name]
    loop = asyncio.get_running_loop()
    try:
        found = await loop.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except RuntimeError:  # the program is ending, and no other thread begins anything any more
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(place[0]) for *_, place in found))


async def _first(hosts: list[str], reach: Callable[[str], Awaitable[ClientEnd]]) -> ClientEnd:
    """Return the stream to the first host that answers; raise what the last one met."""
    if len(hosts) == 1:
        return await reach(hosts[0])
    left, tried = deque(hosts), list[asyncio.Future[ClientEnd]]()
    found = None
    try:
        while found is None:
            if left:
                tried.append(asyncio.ensure_future(reach(left.popleft())))
            under_way = [task for task in tried if not task.done()]
            if not under_way:
                return tried[-1].result()
            done, _ = await asyncio.wait(
                under_way, timeout=_NEXT_S if left else None, return_when=asyncio.FIRST_COMPLETED
            )
            found = next((task.result() for task in done if task.exception() is None), None)
        return found
    finally:
        for task in tried:
            task.cancel()
        for stream in await asyncio.gather(*tried, return_exceptions=True):
            if isinstance(stream, ClientEnd) and stream is not found:
                stream.cancel()


def _unreached(error: Exception) -> Status:
    if isinstance(error, TimeoutError):
        return Status(Code.DEADLINE_EXCEEDED, "cannot connect: no answer in time")
    return Status(Code.UNAVAILABLE, f"cannot connect: {error}")


async def ask(
    address: str,
    path: str,
    request: bytes,
    *,
    timeout_s: float,
    tls: TLS | None = None,
    cluster_id: bytes = b"",
) -> bytes:
    """Return the answer of a method that takes one message and gives one.

    Raises: StreamEnded, also if there is none within `timeout_s`; Unanswered where the other side
    may have heard the question, and has not said how it ended.
    """
    stream = None
    try:
        async with asyncio.timeout(timeout_s):
            # Not announced as single: such methods are served by gRPC's own implementation.
            stream = await dial(
                address,
                path,
                timeout_s=timeout_s,
                quiet_s=timeout_s,
                is_single=False,
                within_ms=max(1, int(1000 * timeout_s)),
                tls=tls,
                cluster_id=cluster_id,
            )
            try:
                await stream.write(request)
                stream.finish()
                answer = await stream.read()
            finally:
                stream.cancel()
    except TimeoutError as error:
        kind = StreamEnded if stream is None else Unanswered
        raise kind(Code.DEADLINE_EXCEEDED, "no answer in time") from error
    except StreamEnded as ended:
        if stream is None or stream.is_told:
            raise
        raise Unanswered(*ended.status) from ended
    if answer is None:
        raise Unanswered(Code.INTERNAL, "ended without an answer")
    return answer
