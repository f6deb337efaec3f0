"""One outgoing stream to a peer: its handshake, heartbeats and reconnection.

Invariants:
- Requests on one stream keep their order.
- The pause between connection attempts never exceeds `redial_s`.
- The link keeps reconnecting, whatever error ended the stream.

kvnode.runtime.peers.links handles the received frames and decides when a heartbeat is due.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from typing import Any, Protocol

from kvnode.core.background_messages import (
    EXCHANGE_REQUESTS,
    EXCHANGE_RESPONSES,
    SETTLE_REQUESTS,
    SETTLE_RESPONSES,
    BackgroundResponses,
)
from kvnode.core.messages import (
    ClientWrite,
    NodeNumber,
    PeerMessage,
    PeerReplies,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
)
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.topology import NodeId
from kvnode.core.settings import Limits
from kvnode.runtime.outbox import InFlight, Outgoing
from kvnode.runtime.peers.codec import (
    BadFrame,
    PeerCodec,
    parse_frame,
    parse_hello,
)
from kvnode.runtime.peers.exchange_codec import payload as exchanged
from kvnode.runtime.peers.settling_codec import payload as settling
from kvnode.runtime.pump import Pump, wall_ms
from kvproto import peer_pb2
from kvproto.status import StreamEnded
from kvproto.stream import ClientEnd, dial
from kvproto.tls import TLS

log = logging.getLogger(__name__)

LINK, BULK = "Link", "Bulk"
_HELLO_S = 5.0
"""The timeout of the handshake, after which the link reconnects."""
_POLL_S = 0.1
"""How often a link that waits to reconnect checks whether its backoff has become shorter."""
_QUIET = 10
"""An idle stream is pinged after this many failure detector timeouts (`silence_ms`)."""


_EXCHANGED = frozenset((*EXCHANGE_REQUESTS, *EXCHANGE_RESPONSES))
_SETTLING = frozenset((*SETTLE_REQUESTS, *SETTLE_RESPONSES))


def payload(message: Any) -> int:  # any PeerMessage; mypy is slow on such a large union
    """Return a message's approximate size, for memory limits. Small fields count as a constant."""
    # This runs for every message, and a `match` over classes takes three times as long.
    kind = type(message)
    if kind is ReplicaWrite:
        return 64 + len(message.key) + len(message.record)
    if kind is ReplicaWriteReply or kind is ReplicaReadReply:
        return 64 + len(message.record)
    if kind is ReplicaRead:
        return 32 + len(message.key)
    if kind is ClientWrite:
        return 128 + len(message.key) + len(message.operation.value)
    if kind in _EXCHANGED:
        return 64 + exchanged(message)
    if kind in _SETTLING:
        return 64 + settling(message)
    if kind is Ballot:
        return 64 + len(message.topology) + len(message.base)
    return 64


class LinkOwner(Protocol):
    """The peer that a link connects to, with callbacks for the link's events."""

    number: NodeNumber
    id: NodeId
    address: str
    codec: PeerCodec
    limits: Limits
    pump: Pump
    tls: TLS | None
    in_flight: InFlight
    is_dropped: bool

    @property
    def redial_s(self) -> float:
        """The longest pause before a lost stream reconnects, in seconds."""

    def begin_frame(self, *, known_epoch: int) -> peer_pb2.PeerFrame:
        """Return a new frame. It carries the topology if that is newer than `known_epoch`."""

    def hello(self) -> bytes:
        """Return the first frame of a stream."""

    def begin_beat(self) -> int:
        """Return the sequence number for a heartbeat that is being sent now."""

    def on_hello(self, frame: peer_pb2.PeerFrame) -> None:
        """Handle the peer's handshake response. Raise BadFrame if either side rejects the other."""

    def on_open(self) -> None:
        """Called when the main stream has opened."""

    def on_lost(self, kind: str) -> None:
        """Called when an open stream is lost."""

    def on_frame(self, frame: peer_pb2.PeerFrame) -> None:
        """Called for every received frame."""

    def on_answers(self, replies: PeerReplies) -> None:
        """Called with the replies to reads, writes and forwarded writes."""

    def on_background_responses(self, tells: BackgroundResponses) -> None:
        """Called with the responses to background requests."""


class Link:
    """One outgoing stream to a peer, which reconnects for as long as the node runs."""

    def __init__(self, peer: LinkOwner, kind: str) -> None:
        self._peer = peer
        self._is_bulk = kind == BULK
        self._kind = kind
        self._stream: ClientEnd | None = None
        self._owes_beat = False
        self._last_why = ""
        self._known_epoch = 0
        """The newest topology epoch that the peer has reported, or that we have sent it on this
        stream.
        """
        self.outgoing: Outgoing[PeerMessage] | None = None

    @property
    def is_open(self) -> bool:
        """Whether the handshake has completed."""
        return self.outgoing is not None

    @property
    def is_overfull(self) -> bool:
        """Whether the queue of unsent messages exceeds its size limit."""
        return self.outgoing is not None and self.outgoing.is_overfull

    def push(self, messages: list[PeerMessage]) -> None:
        """Send requests. They are dropped if the stream is not open."""
        if self.outgoing is not None:
            self._peer.in_flight.begin(messages, is_bulk=self._is_bulk)
            self.outgoing.push(messages)

    def beat(self) -> None:
        """Send a heartbeat now. The peer answers it immediately, however slow its disk is."""
        self._owes_beat = True
        if self.outgoing is not None:
            self.outgoing.force_frame()

    def end(self) -> None:
        """End the stream even if requests are in flight. It then reconnects."""
        if self._stream is not None:
            self._stream.cancel()

    async def run(self) -> None:
        """Connect, serve the stream and reconnect, until the peer is dropped."""
        peer = self._peer
        while not peer.is_dropped:
            await self._serve_once()
            await self._back_off()

    async def _back_off(self) -> None:
        """Wait before reconnecting. The wait is cut short if this node has become a member."""
        # The jitter only keeps peers from reconnecting in lockstep.
        share, waited_s = random.uniform(0.2, 1), 0.0
        while (left_s := share * self._peer.redial_s - waited_s) > 0:
            await asyncio.sleep(min(left_s, _POLL_S))
            waited_s += _POLL_S

    async def _serve_once(self) -> None:
        limits = self._peer.limits
        try:
            self._stream = stream = await dial(
                self._peer.address,
                f"/kvnode.v1.Peer/{self._kind}",
                timeout_s=limits.silence_ms / 1_000,
                # Send keepalive pings, so that a mostly idle stream, such as the one for large
                # messages, notices a dead peer.
                quiet_s=_QUIET * limits.silence_ms / 1_000,
                tls=self._peer.tls,
            )
            await self._serve(stream)
        except (StreamEnded, BadFrame, TimeoutError) as exc:
            self._log_loss("the handshake timed out" if isinstance(exc, TimeoutError) else str(exc))
        finally:
            if self._stream is not None:
                self._stream.cancel()
                self._stream = None
            self._close()

    def _log_loss(self, why: str) -> None:
        """Log why a stream ended, unless the reason is the same as last time."""
        if why != self._last_why:
            self._last_why = why
            log.info("link_lost peer=%s kind=%s why=%s", self._peer.id, self._kind, why)

    async def _serve(self, stream: ClientEnd) -> None:
        peer = self._peer
        async with asyncio.timeout(_HELLO_S):
            await stream.write(peer.hello())
            answer = parse_hello(await _read(stream))
        peer.on_hello(answer)
        self._known_epoch = answer.epoch
        self.outgoing = outgoing = Outgoing(
            self._encode,
            payload,
            lambda: 0 if self._is_bulk else peer.in_flight.count,
            lambda: peer.in_flight.answers.ms,
            peer.limits,
        )
        self._last_why = ""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._write(stream, outgoing))
                if not self._is_bulk:
                    peer.on_open()
                await self._read_frames(stream)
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

    async def _write(self, stream: ClientEnd, outgoing: Outgoing[PeerMessage]) -> None:
        await outgoing.run(stream.write, stream)
        raise BadFrame("closed")

    async def _read_frames(self, stream: ClientEnd) -> None:
        peer = self._peer
        while True:
            frame = parse_frame(await _read(stream))
            peer.on_frame(frame)
            replies = peer.codec.replies(peer.number, frame)
            if replies.writes or replies.reads or replies.forwards:
                peer.on_answers(replies)
            if (tells := peer.codec.tells(peer.number, frame)) is not None:
                peer.on_background_responses(tells)

    def _encode(self, messages: Any) -> bytes:
        frame = self._peer.begin_frame(known_epoch=self._known_epoch)
        self._known_epoch = max(self._known_epoch, frame.epoch)
        if self._owes_beat:
            self._owes_beat = False
            frame.heartbeat.wall_ms = wall_ms()
            frame.heartbeat.seq = self._peer.begin_beat()
        if (tracing := self._peer.pump.tracing).open:
            tracing.propagate(frame, messages)
        return self._peer.codec.encode(frame, messages)

    def _close(self) -> None:
        if self.outgoing is not None:
            self.outgoing.close()
            self.outgoing = None
            self._peer.on_lost(self._kind)


async def _read(stream: ClientEnd) -> bytes:
    data = await stream.read()
    if data is None:
        raise BadFrame("the stream ended")
    return data


def _first(group: BaseExceptionGroup[Any]) -> BaseException:
    with contextlib.suppress(AttributeError):
        while True:
            group = group.exceptions[0]
    return group
