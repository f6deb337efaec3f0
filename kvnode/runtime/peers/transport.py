"""Carries the outgoing links of a real node over HTTP/2 streams, and reconnects them.

This is the only part of the outgoing links that uses sockets and asyncio tasks. The simulator
replaces it, and runs kvnode.runtime.peers.links and kvnode.runtime.peers.link unchanged.

Invariants:
- A link keeps reconnecting, whatever error ended its stream, until its peer is dropped.
- The pause between attempts to reach a constantly watched peer never exceeds `reconnect_ms`, unless
  this node is not a member of the cluster.
- The attempts to reach all other peers slow down to a fixed total rate. Such a peer is dialled
  again as soon as it connects to this node, or a network outage seems to have ended.
- Only a few of those attempts run at a time. Otherwise the nodes of a large cluster that start
  together would overload each other, and all their attempts would time out.
- An idle stream is pinged, so that no proxy or firewall closes it. The pings share their wake-ups.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

from kvnode.core.messages.events import PeerMessage
from kvnode.core.ring.topology import NodeId
from kvnode.runtime.outbox import Outgoing
from kvnode.runtime.peers.codec import BadFrame, parse_hello
from kvnode.runtime.peers.incarnations import who_answers
from kvnode.runtime.peers.link import Link, Peer, payload
from kvnode.runtime.sockets import keep_alive
from kvproto.policy.backoff import backoff
from kvproto.transport.status import StreamEnded
from kvproto.transport.stream import ClientEnd, dial
from kvproto.transport.tls import TLS

log = logging.getLogger(__name__)

_HELLO_S = 5.0
"""The timeout of the handshake, after which the link reconnects."""
_OUTSIDE_S = 5.0
"""The seconds between reconnection attempts of a node that is not a cluster member.

The pause is long because nothing changes until an operator adds the node.
"""
_QUIET_REDIAL_S = 1.0
"""The longest pause before a quiet peer is dialled again, for each peer that is not connected."""
_BACKOFF = 4.0
"""The factor by which each failed attempt prolongs the pause, up to that limit."""
_QUIET_DIALS = 2
"""How many attempts to reach quiet peers run at a time. A slow one counts for `_HOLD_S` only."""
_HOLD_S = 1.0
_QUIET = 10
"""A bulk stream is pinged if it is in use, and has been silent for this multiple of `silence_ms`.
The main stream has heartbeats instead.
"""
_IDLE_PING_S = 4.0
"""The seconds between pings on an idle stream to a constantly watched peer."""
_QUIET_IDLE_PING_S = 24.0
"""The same for all other peers, of which a large cluster has many."""


class StreamTransport:
    """The `Transport` of a real node.

    Args:
        tasks: The task group in which each link gets a task.
        tls: This node's credentials, or None for plaintext.
    """

    def __init__(self, tasks: asyncio.TaskGroup, tls: TLS | None = None) -> None:
        self._tasks = tasks
        self._tls = tls
        self._turns = asyncio.Semaphore(_QUIET_DIALS)
        self._running: dict[Peer, list[asyncio.Task[None]]] = {}
        self._probes: set[asyncio.Task[int]] = set()

    def connect(self, peer: Peer) -> None:
        """Start connecting both links to a peer."""
        tls = None if self._tls is None else self._tls.of_node(peer.id)
        self._running[peer] = [
            self._tasks.create_task(Dialler(peer, link, tls, self._running, self._turns).run())
            for link in (peer.link, peer.bulk)
        ]

    def disconnect(self, peer: Peer) -> None:
        """End both links to a peer permanently."""
        for task in self._running.pop(peer):
            task.cancel()

    def probe(self, address: str, node: NodeId, done: Callable[[int], None]) -> None:
        """Call `done` with the incarnation of a node that answers at an address, or with 0."""
        # The task is not in the group, for which a stopping node would wait.
        task = asyncio.create_task(who_answers(address, node, tls=self._tls))
        self._probes.add(task)
        task.add_done_callback(self._probes.remove)
        task.add_done_callback(lambda _: None if task.cancelled() else done(task.result()))


class Dialler:
    """Keeps one link connected.

    Args:
        peer: The link's peer.
        link: The link.
        tls: The credentials for this peer, or None for plaintext.
        peers: A live view of all the node's peers.
        turns: Limits the node's concurrent attempts to reach quiet peers.
    """

    def __init__(
        self,
        peer: Peer,
        link: Link,
        tls: TLS | None,
        peers: Collection[Peer],
        turns: asyncio.Semaphore,
    ) -> None:
        self._peers = peers
        self._turns = turns
        self._turn_timer: asyncio.TimerHandle | None = None
        self._pause_s = self._shortest_s = peer.limits.reconnect_ms / 2_000
        self._is_wanted = asyncio.Event()
        link.redial = self._is_wanted.set
        self._peer = peer
        self._link = link
        self._tls = tls
        self._last_why: dict[str, str] = {}
        """Why the last attempt at each address failed, so that a reason is logged once."""

    async def run(self) -> None:
        """Connect, serve the stream and reconnect, until the peer is dropped."""
        while not self._peer.is_dropped:
            if not self._peer.is_constant:
                await self._turns.acquire()
                self._turn_timer = asyncio.get_running_loop().call_later(_HOLD_S, self._end_turn)
            self._is_wanted.clear()
            for address in self._peer.addresses():
                if await self._serve_once(address):
                    break
            await self._back_off()

    def _end_turn(self) -> None:
        if self._turn_timer is not None:
            self._turn_timer.cancel()
            self._turn_timer = None
            self._turns.release()

    async def _back_off(self) -> None:
        """Wait before reconnecting. `Link.redial` cuts the wait short, but not to nothing."""
        peer, pause_s = self._peer, self._pause_s
        if peer.local.installer.is_outside:
            pause_s = _OUTSIDE_S
        elif peer.is_constant:
            pause_s = self._shortest_s
        unconnected = sum(not other.link.is_open for other in self._peers)
        self._pause_s = min(_BACKOFF * self._pause_s, _QUIET_REDIAL_S * max(1, unconnected))
        # The jitter keeps peers from reconnecting in lockstep. It shortens both waits alike.
        least_s = backoff(random.uniform, self._shortest_s, self._shortest_s, least=0.2)
        await asyncio.sleep(least_s)
        if pause_s > self._shortest_s:
            with suppress(TimeoutError):
                async with asyncio.timeout(least_s * (pause_s / self._shortest_s - 1)):
                    await self._is_wanted.wait()

    async def _serve_once(self, address: str) -> bool:
        """Dial an address and serve the stream. Return whether the handshake had succeeded."""
        peer, link = self._peer, self._link
        try:
            link.stream = stream = await dial(
                address,
                f"/kvnode.v1.Peer/{link.kind}",
                timeout_s=max(peer.limits.silence_ms / 1_000, 0 if peer.is_constant else _HELLO_S),
                quiet_s=_QUIET * peer.limits.silence_ms / 1_000,
                tls=self._tls,
            )
            keep_alive(stream.ping_on_demand())
            await self._serve(stream, address)
        except (StreamEnded, BadFrame, TimeoutError) as exc:
            why = "the handshake timed out" if isinstance(exc, TimeoutError) else str(exc)
            if why != self._last_why.get(address):
                self._last_why[address] = why
                log.info("link_lost peer=%s kind=%s why=%s", peer.id, link.kind, why)
        finally:
            self._end_turn()
            was_open = link.is_open
            link.end()
            link.on_closed()
        return was_open

    async def _serve(self, stream: ClientEnd, address: str) -> None:
        peer, link = self._peer, self._link
        sent_us = peer.pump.clock.now_us()
        async with asyncio.timeout(_HELLO_S):
            await stream.write(peer.hello())
            if (data := await stream.read()) is None:
                raise BadFrame("the stream ended")
        known = peer.incarnation
        peer.on_hello(parse_hello(data), sent_us)
        peer.address = address
        if peer.incarnation == known and self._pause_s > _BACKOFF * self._shortest_s:
            # The peer was running all along, so the other unreachable ones may be back too.
            for other in self._peers:
                other.redial()
        self._end_turn()
        self._pause_s = self._shortest_s
        self._is_wanted.clear()

        def encode_bulk(messages: Sequence[PeerMessage]) -> bytes:
            stream.expect_data()
            return link.encode(messages)

        outgoing: Outgoing[PeerMessage] = Outgoing(
            encode_bulk if link.is_bulk else link.encode,
            payload,
            lambda: 0 if link.is_bulk else peer.in_flight.count,
            # The distance to another region is no sign of load, and must not prolong batching.
            lambda: peer.in_flight.response_time.ms - peer.round_trip_us / 1_000,
            peer.limits,
        )
        self._last_why.clear()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._write(stream, outgoing))
                tasks.create_task(self._ping_while_idle(stream))
                link.on_opened(outgoing)
                await stream.read_each(peer.on_frame)
                raise BadFrame("the stream ended")
        except BaseExceptionGroup as group:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                # Before Python 3.13, a task group loses the cancellation if a task fails at that
                # moment.
                raise asyncio.CancelledError from None
            if group.split((StreamEnded, BadFrame))[1] is not None:
                raise
            # Raise here and not in an `except*` block, which before Python 3.11.4 wraps the
            # exception in another group.
            raise _first(group) from None

    async def _ping_while_idle(self, stream: ClientEnd) -> None:
        loop = asyncio.get_running_loop()
        while True:
            period_s = _IDLE_PING_S if self._peer.is_constant else _QUIET_IDLE_PING_S
            # All streams wake at multiples of the period. The margin allows for an early timer.
            margin_s = period_s / 8
            await asyncio.sleep(period_s + margin_s - (loop.time() + margin_s) % period_s)
            if loop.time() - stream.received_at > margin_s:
                stream.ping_nowait()

    async def _write(self, stream: ClientEnd, outgoing: Outgoing[PeerMessage]) -> None:
        await outgoing.run(stream.write, stream)
        raise BadFrame("closed")


def _first(group: BaseExceptionGroup[Any]) -> BaseException:
    first = group.exceptions[0]
    return _first(first) if isinstance(first, BaseExceptionGroup) else first
