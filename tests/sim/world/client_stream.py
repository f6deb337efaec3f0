"""A simulated connection from a client to a node, modelled on kvclient._transport.node_stream.

Connections open, break and stall, and frames are written and read, as in the real transport. Frames
in one direction are never reordered. Bulk streams are not simulated.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from kvclient._routing.operation import ConnectionState, NodeConnection
from kvclient._transport import codec
from kvnode.core.messages.events import NodeNumber, SessionId
from kvproto import kv_pb2
from tests.sim.world.calls import Call
from tests.sim.world.front import Front

if TYPE_CHECKING:
    from tests.sim.world.client import Client

_DELAY_US = (100, 1_000)
_SECOND_US = 1_000_000
_BEAT_S = 0.1
"""The heartbeat interval of a node that has outstanding requests from the client."""


class Stream:
    """One client's connection to one node."""

    def __init__(self, client: Client, node: NodeNumber) -> None:
        self._client = client
        self._cluster = client.cluster
        self._bounds = client.bounds
        self._host = client.cluster.hosts[node]
        self.front: Front | None = None
        """The node's end of the connection, or None while disconnected."""
        self._session = SessionId(0)
        self._is_due = False
        self._dial_at = 0.0
        self._wait_s = 0.0
        self.suspected_at: float | None = None
        """The time since which the node has been suspected."""
        self._stuck: list[Callable[[], None]] = []
        """The frames that are held while the connection is cut."""
        self._last_us = [0, 0]
        """The arrival time of the latest frame in each direction, which keeps frames in order."""
        self._chance = random.Random(f"{client.cluster.seed} client {client.number} to {node}")
        self.connection = NodeConnection(
            f"n{node}", number=node, wake=self._wake, dial=self.connect, bounds=self._bounds
        )
        self.connection.has_bulk_stream = False  # large values share the ordinary stream

    @property
    def is_cut(self) -> bool:
        """Whether traffic on this connection is blocked."""
        return self._host.number in self._client.cut_from

    def connect(self) -> None:
        """Open a stream if none is open and the node is reachable."""
        front = self._cluster.front(self._host.number)
        if (self.front is not None and self.front.has(self._session)) or front is None:
            return
        if front.is_silent or front.is_closed or self.is_cut:
            return
        self.end("closed the stream")
        self.front, self._session = front, front.open(self)
        self._client.engine.on_connected(self.connection, self._client.now_s)
        self._wait_s = 0.0
        self._wake()

    def look(self, now: float) -> None:
        """Poll the connection: detect a closed stream, reconnect, probe or deliver a heartbeat."""
        front = self.front
        if front is not None and not front.has(self._session):
            self.end("closed the stream")
        if self.front is None and now >= self._dial_at:
            self.connect()
            if self.front is None:
                self._dial_later(now)
        if self.suspected_at is not None:
            self._probe(now, self.suspected_at)
        elif (
            self.connection.has_outstanding
            and now - self.connection.last_activity_at >= _BEAT_S
            and self._is_received()
        ):
            self._client.engine.on_frame(self.connection, now)

    def suspect(self) -> None:
        """Mark the node as suspect. It is probed periodically, and eventually disconnected."""
        self.suspected_at = self._client.now_s

    def release(self) -> None:
        """Deliver the frames that were held while the connection was cut."""
        stuck, self._stuck = self._stuck, []
        for act in stuck:
            act()

    def send_back(self, session: SessionId, data: bytes) -> None:
        """Send a response frame from the node to the client."""
        self._transmit(1, lambda: self._on_frame(session, data))

    def _is_received(self) -> bool:
        front = self.front
        if front is None or self.is_cut or self._host.number in self._client.deaf_to:
            return False
        return not front.is_silent

    def _probe(self, now: float, since: float) -> None:
        if self.connection.state is not ConnectionState.SUSPECTED:
            self.suspected_at = None
        elif now - since >= self._bounds.probe_ms / 1_000 and self._is_received():
            self.suspected_at = None
            self._client.engine.on_frame(self.connection, now)
        elif now - since >= self._bounds.reset_ms / 1_000:
            self.end("pending")

    def end(self, reason: str) -> None:
        """Close the stream, dropping the frames in flight."""
        if self.front is None:
            return
        self.front.close(self._session)
        self.front, self.suspected_at, self._stuck = None, None, []
        self._dial_later(self._client.now_s)
        self._client.engine.on_broken(self.connection, reason, self._client.now_s)

    def _dial_later(self, now: float) -> None:
        first, most = self._bounds.reconnect_first_ms, self._bounds.reconnect_most_ms
        self._wait_s = min(max(2 * self._wait_s, first / 1_000), most / 1_000)
        self._dial_at = now + self._wait_s

    # ---- frames ----------------------------------------------------------------------------

    def _wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._cluster.later(0, self._write)

    def _write(self) -> None:
        """Write the frames that are due."""
        self._is_due = False
        while self.front is not None:
            now = self._client.now_s
            wait_s = self.connection.wait_s(now)
            if wait_s is None:
                return
            if wait_s > 0:
                self._is_due = True
                self._cluster.later(math.ceil(wait_s * _SECOND_US) + 1, self._write)
                return
            if operations := self.connection.take(now):
                for operation in operations:
                    # otherwise the engine started it itself
                    if isinstance(call := operation.waiter, Call):
                        call.on_sent(self._host.number, self._session)
                data = codec.encode_frame(
                    operations,
                    epoch=self._client.epoch,
                    keyspace_epoch=self._client.engine.router.keyspace_epoch,
                    now=now,
                    connection=self.connection,
                )
                self._transmit(0, partial(self.front.arrive, self._session, data))

    def _transmit(self, way: int, arrive: Callable[[], None]) -> None:
        if self.is_cut:
            self._stuck.append(lambda: self._transmit(way, arrive))
            return
        at_us = self._cluster.now_us + self._chance.randint(*_DELAY_US)
        at_us = self._last_us[way] = max(at_us, self._last_us[way])
        self._cluster.later(at_us - self._cluster.now_us, arrive)

    def _on_frame(self, session: SessionId, data: bytes) -> None:
        """Process a response frame, as kvclient._transport.node_stream does."""
        if self.front is None or session != self._session or self.front.is_over:
            return  # the frame belongs to a closed stream
        engine, connection, now = self._client.engine, self.connection, self._client.now_s
        response = kv_pb2.PipelineResponse.FromString(data)
        self._client.follow(response.epoch)
        is_behind = response.epoch < self._client.epoch
        engine.on_frame(connection, now, hlc=response.hlc, wall_ms=response.wall_ms)
        if self._cluster.supports_digests:
            connection.supports_digests = response.node == connection.number
        self._client.record_digests(connection.number, response)
        if response.HasField("digests"):
            digests = zip(response.digests.id, response.digests.digest, strict=True)
            engine.on_digests(connection, digests, now)
        if response.HasField("gets"):
            engine.on_gets(codec.read_gets(response.gets, connection.unanswered), now)
        if response.HasField("puts"):
            answered = codec.read_puts(response.puts, connection.unanswered)
            for operation in answered:
                if isinstance(operation.waiter, Call):  # otherwise the put carries increments
                    operation.waiter.on_acknowledged()
            engine.on_puts(answered, now)
        for failure in response.failures:
            refused = connection.unanswered.pop(failure.id, None)
            if refused is not None:
                refusal = codec.refusal_of(failure, is_behind=is_behind)
                engine.on_refusal(connection, refused, refusal, now)
        if connection.outbox:
            self._wake()
