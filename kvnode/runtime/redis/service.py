"""The Redis front end of a node. It owns the connections that the listener hands over."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from itertools import count

import kvnode.runtime.redis.commands.catalog  # noqa: F401 (fills the command table)
from kvnode.core.node import Node
from kvnode.core.settings import Limits
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.principals import ANYBODY, Principal
from kvnode.runtime.access.unauthenticated import Ticket
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.redis.connection import RedisConnection
from kvnode.runtime.redis.discovery import Discovery
from kvnode.runtime.redis.driver import Driver
from kvnode.runtime.redis.keyspaces import KeyspaceChanges
from kvnode.runtime.redis.session import Host, Session

log = logging.getLogger(__name__)

_ANYBODY = Caller(ANYBODY, share="redis")
_UNKNOWN = Caller(Principal(""), share="redis, not authenticated")


class RedisService:
    """Serves the Redis protocol on one node.

    Args:
        node: The node's core.
        executor: Runs the commands' reads and writes.
        limits: The node's limits.
        why_closed: Returns why the node rejects all requests, or "" if it accepts them.
        gate: Authenticates users. None admits everyone.
        keyspaces: Creates and flushes keyspaces.
        on_alarm: Reports a fault that needs an operator's attention.
        fail: Stops the node because of a bug.
    """

    def __init__(
        self,
        node: Node,
        executor: Executor,
        limits: Limits,
        *,
        why_closed: Callable[[], str] = lambda: "",
        gate: Gate | None,
        keyspaces: KeyspaceChanges,
        on_alarm: Callable[[str], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._on_alarm = on_alarm
        self._driver = Driver(executor, fail)
        self._ids = count(1)
        self.host = Host(
            node=node,
            discovery=Discovery(node, why_closed),
            limits=limits,
            gate=gate,
            keyspaces=keyspaces,
            wall_ms=wall_ms,
            on_bug=self._on_bug,
        )

    @property
    def is_idle(self) -> bool:
        """Whether no command is running, and no published message waits to be sent."""
        return not self._driver.running and self.host.relay.is_idle

    def accept(
        self,
        transport: asyncio.Transport,
        first: bytes,
        ticket: Ticket,
        on_closed: Callable[[], None],
    ) -> None:
        """Take over a connection. `first` holds the bytes that were already read from it."""
        connection = RedisConnection(
            self._open_session, self._driver, ticket, partial(self._close_session, on_closed)
        )
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if connection.session.is_authenticated:
            ticket.release()
        connection.data_received(first)

    def end_connections(self) -> None:
        """Close each connection after its running commands, so that its client moves on."""
        for session in list(self.host.sessions.values()):
            session.client.close()

    async def watch(self) -> None:
        """Move Sentinel clients away whenever this node can no longer serve them."""
        await self.host.discovery.watch(self.end_connections)

    def close(self) -> None:
        """Abandon the commands that are still running, because the node stops."""
        self._driver.close()

    def _open_session(self, connection: RedisConnection) -> Session:
        is_open = self.host.gate is None
        session = Session(
            id=next(self._ids),
            host=self.host,
            client=connection,
            caller=_ANYBODY if is_open else _UNKNOWN,
            is_authenticated=is_open,
        )
        self.host.sessions[session.id] = session
        return session

    def _close_session(self, on_closed: Callable[[], None], connection: RedisConnection) -> None:
        del self.host.sessions[connection.session.id]
        self.host.broker.unsubscribe_all(connection.session)
        on_closed()

    def _on_bug(self, name: str, bug: Exception) -> None:
        log.error("redis_command_failed command=%s", name, exc_info=bug)
        self._on_alarm(f"the Redis command {name} failed because of a bug: please report it")
