"""Runs the real Redis front end of a simulated node, and carries connections to it.

Everything from the bytes of a command to the bytes of its reply is product code: the connection,
the dispatcher, the commands, the driver, the executor and the sweeper. This module replaces only
the listener and the sockets. It must be used inside tests.sim.world.event_loop.virtual_system.

Bytes travel without delay and are never lost, but a paused node reads them only when it resumes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import hiredis

from kvnode.redis.cluster.keyspaces import KeyspaceChanges
from kvnode.redis.cluster.neighbours import LinkedNeighbours
from kvnode.redis.server.service import RedisService
from kvnode.redis.state.terms import NO_TERMS, Terms
from kvnode.runtime.clients.requests import Request, Response
from tests.sim.world.event_loop import VirtualLoop

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.host import Host


class ConnectionLost(Exception):
    """The reply of a command whose connection has ended before the node answered it."""


_POLL_S = 0.25


class RedisFront:
    """The Redis front end of one incarnation of a node."""

    def __init__(self, host: Host, world: Cluster) -> None:
        self.host, self.world = host, world
        self.loop = VirtualLoop(host, world)
        self.loop.enter()
        self.connections: dict[Connection, None] = {}
        clients, local = world.front(host.number).service, host.local
        self.service = RedisService(
            host.incarnation,
            clients.executor,
            world.limits,
            why_closed=lambda: clients.why_closed,
            gate=None,
            feeds=clients.feeds,
            keyspaces=KeyspaceChanges(
                host.incarnation,
                why_isolated=lambda: local.installer.why_isolated,
                request_topology=host.links.beat,
                wake=host.pump.wake,
            ),
            publication_queues=host.links.publication_queues,
            neighbours=LinkedNeighbours(host.links.calls_to),
            on_alarm=lambda _: None,
            fail=host.pump.fail,
        )
        self.service.host.random = self.loop.random
        self.service.host.commit_numbers = count(1 + world.chance("commits").getrandbits(62))
        self.service._on_bug = self.service.host.on_bug = _raise_bug
        self.loop.create_task(self._poll()).add_done_callback(asyncio.Task.result)
        self.on_response: Callable[[Request, Response], None] = lambda *_: None
        """Gets each request of a command with its response, before the command does."""
        driver = self.service._driver
        driver._on_response = partial(self._observe, driver._on_response)

    def _observe(
        self, deliver: Any, batch: Any, start: int, position: int, response: Response
    ) -> None:
        self.on_response(batch.requests[start + position], response)
        deliver(batch, start, position, response)

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            self.service.poll()

    def end(self) -> None:
        """Close the connections, because the process has ended."""
        for connection in [*self.connections]:
            connection.lose()


def _raise_bug(name: str, bug: Exception) -> None:
    """End the simulation, where a real node would log an alarm and fail only the command."""
    raise bug


class Connection:
    """A client's connection to one node. It is also the node's asyncio transport for it.

    Its commands run with `terms`, as those of a gRPC request do.
    """

    def __init__(self, front: RedisFront, terms: Terms = NO_TERMS) -> None:
        self._front, self._terms = front, terms
        self._reader = hiredis.Reader()
        self._waiting: list[Callable[[Any], None]] = []
        self._protocol: Any = None
        self._is_closed = False
        front.connections[self] = None
        ticket = SimpleNamespace(is_released=True, release=lambda: None)
        front.host.soon(lambda: front.service.accept(self, b"", ticket, lambda: None))

    def send(self, commands: Sequence[tuple[Sequence[str], Callable[[Any], None]]]) -> None:
        """Send commands as one pipeline. Each callback gets a reply, which may be an exception."""
        self._waiting += [then for _, then in commands]
        data = b"".join(hiredis.pack_command(tuple(words)) for words, _ in commands)
        if self._is_closed:
            self.lose()
        else:
            self._front.host.soon(lambda: self._is_closed or self._protocol.data_received(data))

    def hang_up(self) -> None:
        """Close the connection from the client's side."""
        if not self._is_closed:
            self._front.host.soon(self.close)

    def lose(self) -> None:
        """Fail the commands that have not been answered."""
        self._is_closed = True
        self._front.connections.pop(self, None)
        while self._waiting:
            self._answer(ConnectionLost())

    def _answer(self, reply: Any) -> None:
        self._front.world.after(0, self._waiting.pop(0), reply)

    # ---- the transport -------------------------------------------------------------------------

    def set_protocol(self, protocol: Any) -> None:
        self._protocol, protocol.session.terms = protocol, self._terms

    def get_extra_info(self, name: str) -> None:
        return None

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int) -> None:
        """Do nothing, because no output is buffered."""

    def is_closing(self) -> bool:
        return self._is_closed

    def write(self, data: bytes) -> None:
        self._reader.feed(data)
        while self._waiting and (reply := self._reader.gets()) is not False:
            self._answer(reply)

    def close(self) -> None:
        if not self._is_closed:
            self.lose()
            self._front.loop.call_soon(partial(self._protocol.connection_lost, None))

    abort = write_eof = close
