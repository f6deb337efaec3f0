"""A TCP proxy for one client, which recognizes its requests to one node and holds traffic back.

A tap finds a request by a *needle*: bytes that the request contains, such as its key. It thereby
proves that the call has gone to that node, and lets a test act while the call is in flight.
"""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from enum import Flag, auto
from functools import partial

from kvproto.text.address import split_address
from kvproto.text.url import format_url

_SPACING_S = 0.3
"""Held chunks keep their distance from the first one, up to this. A node can then finish a late
request before it reads the cancellation, or the end of the stream, that followed it.
"""


class Held(Flag):
    """The traffic that a tap holds back once it has seen a needle."""

    NOTHING = 0
    REQUEST = auto()
    """The request with the needle, and all that follows it on its connection."""
    REPLY = auto()
    """All that the node sends on that connection."""
    RETRIES = auto()
    """All that could let the call finish otherwise: the requests to other nodes, and the node's
    responses on other connections.
    """


class Request:
    """A request that a tap looks for.

    Attributes:
        seen: Set once the client has sent the request to the target.
        delivered: Set once it has been passed on to the target, on a connection that is open.
    """

    def __init__(self) -> None:
        self.seen, self.delivered = threading.Event(), threading.Event()
        self.connection: _End | None = None

    @property
    def has_withheld_reply(self) -> bool:
        """Whether the target has sent anything on the request's connection that was held back."""
        return self.connection is not None and self.connection.peer.has_held


@contextmanager
def tapping(nodes: Mapping[str, str], target: str) -> Iterator[Callable[..., Tap]]:
    """Run an event loop for taps, and yield a function that opens one.

    Args:
        nodes: The address of each node, by its id.
        target: The id of the node whose requests the taps search.
    """
    taps: list[Tap] = []

    def open_tap(*, is_exclusive: bool = False) -> Tap:
        taps.append(Tap(loop, nodes, target, is_exclusive=is_exclusive))
        return taps[-1]

    async def close() -> None:
        for tap in taps:
            tap.close()
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)
            for tap in taps:
                tap.close()
        await asyncio.sleep(0)  # Transports close their sockets in the next pass.

    with closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, name="taps")
        thread.start()
        try:
            yield open_tap
        finally:
            asyncio.run_coroutine_threadsafe(close(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class Tap:
    """One client's path to all nodes. Its public methods, except `close`, are for other threads.

    Args:
        loop: The event loop that forwards the traffic.
        nodes: The address of each node, by its id.
        target: The id of the node whose requests are searched.
        is_exclusive: Whether the other nodes are unreachable until a needle has been seen. This
            steers a call that chooses its node at random.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        nodes: Mapping[str, str],
        target: str,
        *,
        is_exclusive: bool,
    ) -> None:
        self._loop, self._target, self._is_exclusive = loop, target, is_exclusive
        self._wanted: dict[bytes, Request] = {}
        self._to_hold = Held.NOTHING
        self._clients: dict[_End, str] = {}
        """The client's end of each connection, with the id of its node."""
        self._caught: set[_End] = set()
        """The connections that have carried a needle."""
        self._servers = asyncio.run_coroutine_threadsafe(self._listen(nodes), loop).result()
        ports = [server.sockets[0].getsockname()[1] for server in self._servers]
        addresses = [f"127.0.0.1:{port}" for port in ports]
        self.url = format_url(addresses, nodes=",".join(nodes))
        self.target_address = addresses[[*nodes].index(target)]

    def arm(self, needle: bytes, held: Held) -> Request:
        """Search the requests for `needle`, and hold traffic back from the first match on."""
        self._to_hold, self._wanted[needle] = held, (request := Request())
        return request

    def disarm(self, needle: bytes) -> None:
        """Stop searching for `needle`."""
        self._wanted.pop(needle, None)

    def release(self, held: Held) -> None:
        """Deliver some of the traffic that is held, and stop holding it."""
        self._loop.call_soon_threadsafe(self._release, held)

    def reset(self) -> None:
        """Break the connections that have carried a needle, and discard what they hold."""
        self._loop.call_soon_threadsafe(lambda: [each.abort() for each in self._caught])

    def close(self) -> None:
        """Close the ports and all connections."""
        for server in self._servers:
            server.close()
        for end in self._clients:
            end.abort()

    async def _listen(self, nodes: Mapping[str, str]) -> list[asyncio.Server]:
        return [
            await self._loop.create_server(partial(self._accept, *node), "127.0.0.1", 0)
            for node in nodes.items()
        ]

    def _accept(self, node: str, address: str) -> _End:
        client, server = _End(), _End()
        client.peer, server.peer = server, client
        if node == self._target:
            client.inspect = self._inspect
        self._clients[client] = node
        self._hold()
        is_refused = self._is_exclusive and node != self._target and not self._caught
        client.connecting = self._loop.create_task(_connect(server, address, is_refused))
        return client

    def _inspect(self, client: _End, recent: bytes) -> list[Request]:
        found = [self._wanted.pop(needle, None) for needle in [*self._wanted] if needle in recent]
        requests = [each for each in found if each is not None]
        if requests:
            self._caught.add(client)
            self._hold()
        for request in requests:
            request.connection = client
            request.seen.set()
        return requests

    def _ends(self) -> Iterator[tuple[_End, Held]]:
        """Yield each end whose data can be held, with the reasons for which it is."""
        for client, node in self._clients.items() if self._caught else ():
            if client in self._caught:
                yield from ((client, Held.REQUEST), (client.peer, Held.REPLY | Held.RETRIES))
            else:
                yield client.peer if node == self._target else client, Held.RETRIES

    def _hold(self) -> None:
        for end, reasons in self._ends():
            end.is_held |= bool(reasons & self._to_hold)

    def _release(self, held: Held) -> None:
        self._to_hold &= ~held
        for end, reasons in self._ends():
            if end.is_held and reasons & held and not reasons & self._to_hold:
                end.release(_SPACING_S if reasons is Held.REQUEST else 0)


async def _connect(server: _End, address: str, is_refused: bool) -> None:
    try:
        if is_refused:
            raise ConnectionRefusedError
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: server, *split_address(address), family=socket.AF_INET)
    except OSError:
        server.abort()


class _End(asyncio.Protocol):
    """One socket of a forwarded connection, with the data that its peer has yet to get."""

    peer: _End
    connecting: asyncio.Task[None]
    inspect: Callable[[_End, bytes], list[Request]] | None = None

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.is_held = self.has_held = self._is_aborted = False
        self._tail = b""
        self._queue: list[tuple[float, bytes, list[Request]]] = []
        """Each chunk with its time of arrival and its needles. An empty one ends the connection."""

    def connection_made(self, transport) -> None:
        self.transport = transport
        if self._is_aborted:
            transport.abort()
        self.peer.flush()

    def data_received(self, data: bytes) -> None:
        requests = self.inspect(self, self._tail + data) if self.inspect else []
        self._tail = data[-64:]
        self.has_held |= self.is_held
        self._queue.append((time.monotonic(), data, requests))
        self.flush()

    def connection_lost(self, _) -> None:
        self._queue.append((time.monotonic(), b"", []))
        self.flush()

    def release(self, spacing_s: float = 0.0) -> None:
        """Stop holding. Chunks that arrived much later than the first wait for `spacing_s`."""
        if not (spacing_s and self._queue):
            self.is_held = False
            self.flush()
            return
        began = self._queue[0][0]
        self._send(sum(at - began < spacing_s / 3 and bool(data) for at, data, _ in self._queue))
        asyncio.get_running_loop().call_later(spacing_s, self.release)

    def flush(self) -> None:
        """Send the queued chunks, unless they are held."""
        if not self.is_held:
            self._send(len(self._queue))

    def abort(self) -> None:
        """Close both sockets at once."""
        for end in (self, self.peer):
            end._is_aborted = True
            if end.transport is not None:
                end.transport.abort()

    def _send(self, count: int) -> None:
        if (sink := self.peer.transport) is None:
            return
        chunks, self._queue = self._queue[:count], self._queue[count:]
        for _, data, requests in chunks:
            if not data:
                sink.close()
            elif not sink.is_closing():
                sink.write(data)
                for request in requests:
                    request.delivered.set()
