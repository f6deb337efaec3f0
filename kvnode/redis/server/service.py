"""The Redis front end of a node. It owns the connections that the listener hands over."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from time import monotonic
from typing import cast

import kvnode.redis.commands.catalog  # noqa: F401 (fills the command table)
from kvnode.core.keys import StorageKey
from kvnode.core.node import Node
from kvnode.core.settings import Limits
from kvnode.redis.cluster.discovery import Discovery
from kvnode.redis.cluster.event_channels import eviction_messages
from kvnode.redis.cluster.expiries import ExpiryAnnouncer
from kvnode.redis.cluster.keyspaces import KeyspaceChanges
from kvnode.redis.cluster.neighbours import LinkedNeighbours, Neighbours
from kvnode.redis.cluster.relay import Relay
from kvnode.redis.commands.subscriber_counts import renew_cluster_clients
from kvnode.redis.monitoring.spans import BeginTrace
from kvnode.redis.procedures.driver import THIS_NODE, Driver
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError, error_line
from kvnode.redis.server.connection import RedisConnection, Shared
from kvnode.redis.server.grpc_streams import CommandStreams
from kvnode.redis.server.metrics import new_stats
from kvnode.redis.state.logins import EVERYBODY, NOBODY, Callers, Login
from kvnode.redis.state.session import Host, Session
from kvnode.redis.typed.homes import serve
from kvnode.redis.typed.sweeper import Sweeper
from kvnode.runtime.access.gate import CallerConnection, Gate
from kvnode.runtime.access.unauthenticated import Ticket
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.feeds import FeedService
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.memory_budget import PartialMessages, UnreadOutput
from kvnode.runtime.peers.calls import IsAbandoned, Respond
from kvnode.runtime.peers.publications import PublicationQueue
from kvnode.runtime.rejections import TOO_MANY_CLIENTS
from kvnode.runtime.sockets import host_of, keep_alive
from kvnode.runtime.watchdog import CheckPause, never_paused

log = logging.getLogger(__name__)

_REPORT_S = 60.0
_DRAIN_POLL_S = 0.005
PAUSE_S = 0.05
"""A stopping node takes a connection that has been silent for this long to be out of use."""


class RedisService:
    """Serves the Redis protocol on one node.

    Args:
        node: The node's core.
        executor: Runs the commands' reads and writes.
        limits: The node's limits.
        why_closed: Returns why the node rejects all requests, or "" if it accepts them.
        gate: Authenticates users. None admits everyone.
        keyspaces: Creates, alters and flushes keyspaces.
        feeds: Reads the change feed, for the notifications of expired keys.
        publication_queues: Returns the queues of the peers that take published messages.
        neighbours: Sends calls and notices to the other nodes.
        partial_messages: Limits the unfinished input of all the node's clients together.
        check_pause: Calls `on_resumed` if the process has just been paused.
        web_port: The node's HTTP port, for the error that an HTTP request gets.
        latencies: The node's latency histograms, in which the commands count.
        begin_trace: Starts the span of a command, if spans are exported.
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
        feeds: FeedService,
        publication_queues: Callable[[], Iterable[PublicationQueue]] = tuple,
        neighbours: Neighbours | None = None,
        partial_messages: PartialMessages | None = None,
        check_pause: CheckPause = never_paused,
        web_port: int = 0,
        latencies: Latencies | None = None,
        begin_trace: BeginTrace | None = None,
        on_alarm: Callable[[str], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._on_alarm = on_alarm
        self._driver = Driver(executor, fail, limits.clients_bytes)
        self._ids = count(1)
        self._why_shut, self._is_draining = why_closed, False
        self._callers = None if gate is None else Callers(gate)
        self._checked_epoch = -1
        self._reported_holds, self._next_report_at = 0, 0.0
        self._shared = Shared(
            self._driver,
            partial_messages or PartialMessages(limits.clients_bytes),
            UnreadOutput(limits.clients_bytes),
            check_pause,
            web_port,
        )
        self.host = Host(
            node=node,
            discovery=Discovery(node, self._why_closed),
            limits=limits,
            gate=gate,
            keyspaces=keyspaces,
            wall_ms=wall_ms,
            clock=executor.clock,
            validated=executor.validated,
            check_pause=check_pause,
            why_closed=self._why_closed,
            spawn=self._spawn,
            on_bug=self._on_bug,
            stats=new_stats(latencies or Latencies()),
            begin_trace=begin_trace,
            relay=Relay(publication_queues),
            neighbours=neighbours or LinkedNeighbours(),
        )
        self.expiries = ExpiryAnnouncer(node, feeds, self.host.relay, fail)
        self.host.broker.on_event_subscription = self.expiries.refresh
        self.sweeper = Sweeper(self.host)
        self.grpc = CommandStreams(
            self.host, self._driver, self._shared.partial_messages, check_pause
        )

    @property
    def is_idle(self) -> bool:
        """Whether no command is running, and no published message waits to be sent."""
        return not self._driver.running and self.host.relay.is_idle and self.grpc.is_idle

    def accept(
        self,
        transport: asyncio.Transport,
        first: bytes,
        ticket: Ticket,
        on_closed: Callable[[], None],
    ) -> None:
        """Take over a connection. `first` holds the bytes that were already read from it."""
        if rejection := self._rejection():
            self.host.totals.rejected_connections += 1
        else:
            self.host.totals.connections += 1
        connection = RedisConnection(
            transport,
            partial(self._open_session, transport),
            self._shared,
            ticket,
            partial(self._close_session, on_closed),
        )
        if rejection:
            connection.reject(rejection)
        else:
            keep_alive(transport)
            connection.start(first)

    def check(self) -> None:
        """Close the connections that would otherwise get errors for as long as they stay open."""
        if self._why_closed():
            self.end_connections()
        elif self._callers is not None and self._checked_epoch != self.host.node.topology.epoch:
            self._checked_epoch = self.host.node.topology.epoch
            for session in list(self.host.sessions.values()):
                if session.is_authenticated and not session.caller.principal.is_known:
                    session.client.close()

    def end_connections(self) -> None:
        """Close each connection after its running commands, so that its client moves on."""
        self.grpc.send_away()
        for session in list(self.host.sessions.values()):
            session.client.close()
        self.host.waiters.interrupt_all()

    def on_stalled(self) -> None:
        """Keep the commands that were given up during a stall of the process from writing."""
        for session in list(self.host.sessions.values()):
            cast("RedisConnection", session.client).on_stalled()

    def on_resumed(self) -> None:
        """After a stall that was a pause, send away the gRPC streams and the subscribers."""
        self.grpc.on_resumed()
        for session in list(self.host.sessions.values()):
            if session.is_subscribed:  # It has no other way to learn that it has missed messages.
                session.client.close()

    async def see_off(self, timeout_s: float) -> None:
        """Send Sentinel clients to other nodes, by closing each connection while it is not in use.

        A library replaces a closed connection before its next command, but raises an error if the
        connection closes during a command. New connections are still served meanwhile, because a
        client may just have been given this node's address.
        """
        began = monotonic()
        if not self.host.discovery.withdraw():
            return
        while (waited_s := monotonic() - began) < timeout_s:
            clients = [cast("RedisConnection", each.client) for each in self.host.sessions.values()]
            if waited_s > 2 * PAUSE_S and all(each.is_closing for each in clients):
                return
            for client in clients:
                if not client.is_closing:
                    client.close_if_paused(PAUSE_S)
            await asyncio.sleep(PAUSE_S / 4)

    async def drain(self, timeout_s: float) -> None:
        """Take no further work, and wait for the running commands, at most for `timeout_s`."""
        self._is_draining = True
        self.end_connections()
        ends_at = monotonic() + timeout_s
        while self._driver.running and monotonic() < ends_at:  # noqa: ASYNC110
            await asyncio.sleep(_DRAIN_POLL_S)

    def on_call(self, request: bytes, respond: Respond, is_abandoned: IsAbandoned) -> None:
        """Run a procedure for another node."""
        serve(self.host, request, respond, is_abandoned)

    def on_notice(self, node: int, notice: bytes) -> None:
        """Handle another node's notice about blocked commands."""
        self.host.waiters.on_notice(self.host, node, notice)

    def poll(self) -> None:
        """Send clients away if this node can no longer serve them, and start sweeps.

        Call this several times a second.
        """
        self.check()
        if self.host.broker.subscriber_count:  # This costs time for every member.
            self.host.discovery.announce_switches(self.host.broker.publish_locally)
        else:
            self.host.discovery.forget_offers()
        self.host.discovery.check(self.end_connections)
        self.sweeper.poll()
        self.expiries.refresh()
        renew_cluster_clients(self.host)
        self._report_missing_majority()

    def on_evicted(self, keys: Iterable[StorageKey]) -> None:
        """Publish the notifications for the keys that this node has evicted."""
        if messages := [*eviction_messages(self.host.node.topology, keys)]:
            self.host.relay.announce(messages)

    def close(self) -> None:
        """Abandon the commands that are still running, because the node stops."""
        self._driver.close()
        self.expiries.close()
        self.host.workers.close()

    def _report_missing_majority(self) -> None:
        count = self.host.node.latches.without_majority - self._reported_holds
        if count and monotonic() >= self._next_report_at:
            self._reported_holds += count
            self._next_report_at = monotonic() + _REPORT_S
            log.warning(
                "redis_commands_not_isolated count=%d why=this node reached no majority of their "
                "keys' replicas",
                count,
            )

    def _why_closed(self) -> str:
        return "this node is stopping" if self._is_draining else self._why_shut()

    def _rejection(self) -> bytes:
        """Return the error for a new connection, or b"" if it is served."""
        if why := self._why_closed():
            # Clients treat this code as a failed connection, and try again or elsewhere.
            return error_line(why, "LOADING")
        sessions, most = self.host.sessions.values(), self.host.limits.redis_connections
        # Callers without credentials have a limit of their own, and cannot lock users out.
        is_full = len(sessions) >= most and sum(each.is_authenticated for each in sessions) >= most
        return TOO_MANY_CLIENTS if is_full else b""

    def _open_session(self, transport: asyncio.Transport, connection: RedisConnection) -> Session:
        gate, login = self.host.gate, None
        if gate is not None and self._callers is not None:
            certificate = transport.get_extra_info("peercert")
            caller = CallerConnection(certificate, host_of(transport), connection.close)
            login = Login(gate, caller, self._callers)
        session = Session(
            id=next(self._ids),
            host=self.host,
            client=connection,
            caller=EVERYBODY if login is None else NOBODY,
            is_authenticated=login is None,
            login=login,
        )
        self.host.sessions[session.id] = session
        return session

    def _close_session(self, on_closed: Callable[[], None], connection: RedisConnection) -> None:
        del self.host.sessions[connection.session.id]
        self.host.broker.unsubscribe_all(connection.session)
        on_closed()

    def _spawn(self, steps: Steps[None]) -> None:
        self._driver.run(self._guarded(steps), THIS_NODE, lambda _: None)

    def _guarded(self, steps: Steps[None]) -> Steps[None]:
        try:
            yield from steps
        except CommandError as error:
            log.debug("redis_background_work_failed why=%s", error)
        except Exception as bug:  # noqa: BLE001 (passed on: it is logged as an alarm)
            self._on_bug("in the background", bug)

    def _on_bug(self, name: str, bug: Exception) -> None:
        log.error("redis_command_failed command=%s", name, exc_info=bug)
        self._on_alarm(f"the Redis command {name} failed because of a bug: please report it")
