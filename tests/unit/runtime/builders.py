"""Builders for the runtime's tests: a validator, a node on an in-memory store, and a gRPC server.

Times are offsets from NOW, as in tests.unit.core.builders.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Self

import grpc
from google.protobuf.message import Message

from kvnode.core.messages.events import Failure, Instant, NodeNumber, PeerMessage, Result, SessionId
from kvnode.core.messages.feed import ChangesResult
from kvnode.core.messages.scans import ListResult
from kvnode.core.node import Node
from kvnode.core.replica.hints import Hints
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.settings import Limits
from kvnode.runtime.clients.service import ClientService
from kvnode.runtime.clients.validation import Validator
from kvnode.runtime.grpc_wire import server_options
from kvnode.runtime.peers.codec import PeerCodec
from kvnode.runtime.peers.inbound import InboundLinks
from kvnode.runtime.peers.service import PeerService
from kvnode.runtime.pump import Pump, now_us
from kvnode.runtime.tracing import Tracing
from kvnode.storage.port import Position
from kvproto import peer_pb2
from kvproto.formats.traces import Trace, extract
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.members import start_member
from tests.support.processes.nodes import free_base
from tests.unit.core.builders import CLUSTER_KEY, NOW, topology

ACTOR = 77


def validator(cluster: Topology | None = None, *, now: Instant = NOW, **limits: Any) -> Validator:
    known = cluster or topology()
    return Validator(lambda: known, Limits(**limits), cluster_key=CLUSTER_KEY, now_us=lambda: now)


def node(cluster: Topology | None = None, *, number: int = 1, engine=None, **limits: Any) -> Node:
    return Node(
        number=number,
        actor=ACTOR,
        topology=cluster or topology(),
        limits=Limits(**limits),
        cluster_key=CLUSTER_KEY,
        node_clock=NodeClock(),
        hints=Hints(bytes_max=1 << 20),
        scan=(engine or FaultyEngine()).scan,
    )


class FakePost:
    """Records the messages that the pump sends."""

    def __init__(self) -> None:
        self.to_peers: list[tuple[NodeNumber, PeerMessage]] = []
        self.to_clients: list[tuple[SessionId, Result]] = []
        self.answered = asyncio.Event()
        self.services: tuple[ClientService, InboundLinks] | None = None
        """The services to which messages are also forwarded, if any."""

    def to_peer(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        self.to_peers += [(node, message) for message in messages]
        if self.services is not None:
            self.services[1].reply(node, messages)

    def to_peer_now(self, node: NodeNumber, requests: list[PeerMessage], by_us: int) -> bool:
        self.to_peer(node, requests)
        return True

    def to_client(self, session: SessionId, results: list[Result]) -> None:
        self.to_clients += [(session, result) for result in results]
        self.answered.set()
        if self.services is not None:
            self.services[0].answer(session, results)

    def to_consumer(self, session: SessionId, page: ChangesResult | Failure) -> None:
        if self.services is not None:
            self.services[0].feeds.answer(page)

    def to_lister(self, session: SessionId, page: ListResult | Failure) -> None:
        if self.services is not None:
            self.services[0].answer_scan(session, page)


class Driven:
    """A node with an in-memory store and a pump. Create it inside a running event loop."""

    def __init__(self, cluster: Topology | None = None, **limits: Any) -> None:
        self.engine = FaultyEngine()
        self.node = node(cluster, engine=self.engine, **limits)
        self.post = FakePost()
        self.syncs: list[Position] = []
        self.later: list[Position] = []
        self.alarms: list[str] = []
        self.blocked: list[bool] = []
        """The value of `Pump.is_blocked` at each call of `on_blocked`."""
        self.touched: list[tuple[bytes, bytes]] = []
        self.pump = Pump(
            self.node,
            self.engine,
            self.post,
            request_sync=self.syncs.append,
            request_later=self.later.append,
            on_alarm=self.alarms.append,
            on_blocked=lambda: self.blocked.append(self.pump.is_blocked),
            on_touched=lambda key, value: self.touched.append((key, value)),
        )

    def sync(self) -> None:
        """Make everything durable, as the storage thread would."""
        self.pump.on_synced(self.engine.flush())

    @contextmanager
    def in_a_gap(self) -> Iterator[None]:
        """Within this block, every turn is followed by a gap of an hour."""
        scheduler = self.pump.scheduler
        usual, scheduler.gap_us = scheduler.gap_us, lambda _: 3_600_000_000
        yield
        scheduler.gap_us = usual
        scheduler.wake_without_gap()  # a timer may have begun a scan, which waits for the gap

    async def is_idle(self) -> bool:
        """Return whether the pump becomes idle. One check is not enough, as a timer may start a
        scan.
        """
        for _ in range(200):
            if self.pump.is_idle:
                return True
            await turns(1)
        return False


async def turns(count: int = 20) -> None:
    """Let the event loop run everything that is ready."""
    for _ in range(count):
        await asyncio.sleep(0)


def run(test: Callable[[], Awaitable[None]]) -> None:
    """Run an async test on a new event loop.

    The timeout is below pytest's, so that a hang fails at its `await`, and is generous for busy
    machines.
    """

    async def limited() -> None:
        async with asyncio.timeout(100):
            await test()

    asyncio.run(limited())


class _QuietService(ClientService):
    """Sends no heartbeats. Their timer still admits the operations that are queued."""

    def _send_heartbeats(self) -> None:
        self._heartbeat_timer = None
        self.gate.poll()
        if self.gate.waiting:
            self._schedule_heartbeat()


class Site(Driven):
    """A `Driven` node behind a gRPC server, which `async with` starts and stops.

    It sends clients no heartbeats unless a test sets `client_beat_ms`. On a busy machine, one could
    otherwise arrive in place of any response.
    """

    def __init__(self, cluster: Topology | None = None, **limits: Any) -> None:
        super().__init__(cluster, **limits)
        self.limits = Limits(**limits)
        self.validator = validator(self.node.topology, now=now_us(), **limits)
        self.validator.now_us = now_us
        self.local = start_member(self.node, self.engine, ACTOR, pump=self.pump)
        self.codec = PeerCodec(self.validator, now_us)
        service = ClientService if "client_beat_ms" in limits else _QuietService
        self.clients = service(self.node, self.validator, self.pump, self.limits)
        self.peers = InboundLinks(self.local, self.codec, self.pump, self.limits)
        self.peer_service = PeerService(self.peers, self.pump)
        self.post.services = (self.clients, self.peers)
        self._create_server()

    def _create_server(self) -> None:
        self.port = free_base(1)
        self.server = grpc.aio.server(options=server_options(Limits(client_streams=64)))
        self.server.add_generic_rpc_handlers((self.clients.handler(), self.peer_service.handler()))
        self.server.add_insecure_port(f"127.0.0.1:{self.port}")
        self.channels: list[grpc.aio.Channel] = []

    async def __aenter__(self) -> Self:
        await self.server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        for channel in self.channels:
            await channel.close()
        await self.server.stop(None)
        self.pump.close()

    def channel(self) -> grpc.aio.Channel:
        """Return a new channel to the node, over a connection of its own."""
        options = [("grpc.use_local_subchannel_pool", 1)]
        self.channels.append(grpc.aio.insecure_channel(f"127.0.0.1:{self.port}", options=options))
        return self.channels[-1]

    def open(self, method: str) -> Talk:
        """Open a stream over a new connection."""
        opened: Any = self.channel().stream_stream(f"/kvnode.v1.{method}")
        return Talk(opened())


class Talk:
    """The client's or peer's end of one stream, with raw frames."""

    def __init__(self, call: Any) -> None:
        self.call = call

    async def send(self, frame: Message | bytes) -> None:
        await self.call.write(frame if isinstance(frame, bytes) else frame.SerializeToString())

    async def receive(self) -> bytes:
        data = await self.call.read()
        assert isinstance(data, bytes), await self.call.code()
        return data

    async def end(self) -> tuple[grpc.StatusCode, str]:
        """Read until the node ends the stream, and return the status.

        gRPC withholds the status behind unread frames, and a slow node sends heartbeat frames.
        """
        with contextlib.suppress(grpc.aio.AioRpcError):
            while await self.call.read() is not grpc.aio.EOF:
                pass
        return await self.call.code(), await self.call.details() or ""


async def until(condition: Callable[[], object]) -> None:
    """Run the event loop until the condition holds."""
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 (there is no event to wait for)
            await asyncio.sleep(0.002)


ALONE = topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1)])


def auto_sync(site: Site) -> None:
    """Sync the store whenever the pump requests it, including for earlier requests.

    A single `site.sync()` may come too soon, because a large value first passes through a thread.
    """

    def sync(_: Position) -> None:
        asyncio.get_running_loop().call_soon(site.sync)

    site.pump._request_sync = sync
    if site.syncs:
        site.sync()


HERE = Trace(b"t" * 16, b"caller--")


def propagated(traces: Tracing, *messages) -> dict[int, Trace]:
    """Return the trace context in a frame that carries these messages to a peer."""
    frame = peer_pb2.PeerFrame()
    traces.propagate(frame, messages)
    return extract(frame)
