"""The TCP connections that carry the `Commands` streams of simulated clients.

Both ends run the real HTTP/2 stream, with its pings. This module replaces only the sockets, name
resolution and the listener.

Invariants:
- The bytes of one direction arrive in order, and a close arrives after them.
- A paused node reads its bytes when it resumes.
- A killed process resets its connections. After a power failure they stay silent until the node is
  back and the client sends something.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode.core.messages.events import NodeNumber
from kvnode.runtime.grpc_wire import QUIET_MS
from kvproto.transport.frames import PREFACE
from kvproto.transport.status import Code, Status, StreamEnded
from kvproto.transport.stream import ServerEnd

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

Way = tuple[NodeNumber, str]
"""A node, and either "requests" or "replies"."""
Soon = Callable[[Callable[[], None]], None]
"""Runs a callback in a process as soon as that process runs."""

_DELAY_US = (100, 1_000)


class Sockets:
    """All connections between clients and nodes."""

    def __init__(self, world: Cluster) -> None:
        self.world = world
        self.held: set[Way] = set()
        """The directions in which no bytes arrive at present."""
        self._ends: dict[_End, None] = {}

    def connect(self, node: NodeNumber, protocol: asyncio.Protocol, soon: Soon) -> None:
        """Connect a client's protocol to a node, or raise ConnectionRefusedError."""
        host = self.world.hosts[node]
        if (front := host.redis) is None:
            raise ConnectionRefusedError("connection refused")
        near, far = _End(self, (node, "replies"), soon), _End(self, (node, "requests"), host.soon)
        near.peer, far.peer, far.boot = far, near, host.boots
        self._ends |= {near: None, far: None}

        def accept() -> None:
            far.open(stream := ServerEnd(quiet_s=QUIET_MS / 1_000))
            task = front.loop.create_task(_serve(stream, front.service.grpc.serve))
            task.add_done_callback(asyncio.Task.result)

        host.soon(accept)
        soon(partial(near.open, protocol))

    def hold(self, ways: Iterable[Way]) -> None:
        """Hold the bytes in these directions, and deliver those of all others."""
        self.held = set(ways)
        for end in [*self._ends]:
            end.wake()

    def reset(self, node: NodeNumber) -> None:
        """Break the connections of a node, and lose the bytes that are on their way."""
        for end in [each for each in self._ends if each.way[0] == node]:
            end.reset()

    def on_ended(self, node: NodeNumber) -> None:
        """Close the sockets of a process that has ended."""
        for end in [each for each in self._ends if each.way == (node, "requests")]:
            end.is_dead = True
            self.forget(end)
            if end.boot == self.world.hosts[node].boots:
                end.peer.send(None)

    def forget(self, end: _End) -> None:
        """Drop an end that receives nothing any more."""
        self._ends.pop(end, None)


async def _serve(stream: ServerEnd, method: Callable[[ServerEnd], Any]) -> None:
    """Serve one stream, as kvnode.runtime.listener does."""
    try:
        await stream.path()
        await method(stream)
    except StreamEnded as ended:
        stream.end(ended.status)
    else:
        stream.end(Status(Code.OK, ""))


class _End:
    """One end of a connection, as an asyncio transport. It receives the bytes of `way`."""

    peer: _End

    def __init__(self, sockets: Sockets, way: Way, soon: Soon) -> None:
        self.way, self.boot, self.is_dead = way, 0, False
        self._sockets, self._world, self._soon = sockets, sockets.world, soon
        self._protocol: Any = None
        self._is_closed = False
        self._incoming: deque[tuple[int, bytes | None]] = deque()
        """The unread bytes with their times of arrival. None stands for the close."""

    def open(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)
        self.wake()

    def send(self, data: bytes | None) -> None:
        """Send bytes to this end."""
        if not self.is_dead:
            delay_us = self._world.chance(f"sockets {self.way}").randint(*_DELAY_US)
            self._incoming.append((self._world.now_us + delay_us, data))
            self._world.after(delay_us, self._soon, self._read)
        elif self._world.hosts[self.way[0]].redis is not None:
            self.peer.send(None)

    def wake(self) -> None:
        self._world.after(0, self._soon, self._read)

    def reset(self) -> None:
        self._incoming.clear()
        self.send(None)

    def _read(self) -> None:
        incoming, now_us = self._incoming, self._world.now_us
        if self._protocol is None or self.way in self._sockets.held:
            return
        while incoming and incoming[0][0] <= now_us and not self._is_closed:
            chunks = []
            while incoming and incoming[0][0] <= now_us and incoming[0][1] is not None:
                chunks.append(incoming.popleft()[1])
            if chunks:
                self._protocol.data_received(b"".join(chunks))
            else:
                self.abort()

    # ---- the transport -------------------------------------------------------------------------

    def get_extra_info(self, name: str) -> None:
        return None

    def is_closing(self) -> bool:
        return self._is_closed

    def write(self, data: bytes) -> None:
        if not self._is_closed:
            self.peer.send(bytes(data).removeprefix(PREFACE))  # The listener consumes that.

    def writelines(self, chunks: Iterable[bytes]) -> None:
        self.write(b"".join(chunks))

    def abort(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._sockets.forget(self)
            self.peer.send(None)
            self._world.after(0, self._soon, partial(self._protocol.connection_lost, None))
