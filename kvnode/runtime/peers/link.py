"""One dialled stream to a peer: said hello on, kept alive, and dialled again when it is lost.

Laws: requests on one stream keep their order; pauses between attempts never exceed `redial_s`;
whatever a stream ends with is no reason to stop dialling. What the other side says, and when a
heartbeat is due, is for kvnode.runtime.peers.links to say.
Tests: tests/unit/runtime/peers/test_links.py, tests/cluster/.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from typing import Any, Protocol

from kvnode.core.background_messages import (
    ASKS,
    SETTLE_REQUESTS,
    SETTLE_TELLS,
    TELLS,
    BackgroundResponses,
)
from kvnode.core.messages import (
    ClientPut,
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
"""For an attempt to hear a hello; then it is made anew."""
_LOOK_S = 0.1
"""While an attempt is waited for: how soon one that may come earlier does."""
_QUIET = 10
"""Times as long as a peer may be silent: after so long without a byte it is asked for one."""


_EXCHANGED = frozenset((*ASKS, *TELLS))
_SETTLING = frozenset((*SETTLE_REQUESTS, *SETTLE_TELLS))


def payload(message: Any) -> int:  # any PeerMessage: of so many kinds mypy takes its time
    """Return a message's bytes, for bounds; small fields count as a flat sum."""
    # By exact type: asked for every message, and a match over classes takes three times as long.
    kind = type(message)
    if kind is ReplicaWrite:
        return 64 + len(message.key) + len(message.record)
    if kind is ReplicaWriteReply or kind is ReplicaReadReply:
        return 64 + len(message.record)
    if kind is ReplicaRead:
        return 32 + len(message.key)
    if kind is ClientPut:
        return 128 + len(message.key) + len(message.value)
    if kind in _EXCHANGED:
        return 64 + exchanged(message)
    if kind in _SETTLING:
        return 64 + settling(message)
    if kind is Ballot:
        return 64 + len(message.topology) + len(message.base)
    return 64


class LinkOwner(Protocol):
    """The peer at the other end, and what it hears of its streams."""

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
        """How long a lost stream waits at most before it is dialled again."""

    def begin_frame(self, *, told: int) -> peer_pb2.PeerFrame:
        """Return the next frame, with the topology if that of the epoch `told` is the latest that
        the peer has heard here, and it is older."""

    def hello(self) -> bytes:
        """Return the first frame of a stream."""

    def begin_beat(self) -> int:
        """Return the number of the heartbeat that leaves now."""

    def on_hello(self, frame: peer_pb2.PeerFrame) -> None:
        """Our hello was answered. Raises: BadFrame, if the peer will not have us."""

    def on_open(self) -> None:
        """A stream is open."""

    def on_lost(self, kind: str) -> None:
        """A stream is lost."""

    def on_heard(self, frame: peer_pb2.PeerFrame) -> None:
        """A frame came."""

    def on_answers(self, replies: PeerReplies) -> None:
        """Answers came."""

    def on_tells(self, tells: BackgroundResponses) -> None:
        """Answers to what the background asked came."""


class Link:
    """One dialled stream to a peer, re-dialled for as long as the node runs."""

    def __init__(self, peer: LinkOwner, kind: str) -> None:
        self._peer = peer
        self._is_bulk = kind == BULK
        self._kind = kind
        self._stream: ClientEnd | None = None
        self._owes_beat = False
        self._last_why = ""
        self._told = 0
        """The latest epoch that the peer was told here, or told itself."""
        self.outgoing: Outgoing[PeerMessage] | None = None

    @property
    def is_open(self) -> bool:
        """Whether both sides have said hello."""
        return self.outgoing is not None

    @property
    def is_overfull(self) -> bool:
        """Whether more is unsent than may be."""
        return self.outgoing is not None and self.outgoing.is_overfull

    def push(self, messages: list[PeerMessage]) -> None:
        """Send requests; dropped when the stream is not open."""
        if self.outgoing is not None:
            self._peer.in_flight.begin(messages, is_bulk=self._is_bulk)
            self.outgoing.push(messages)

    def beat(self) -> None:
        """Say a heartbeat, on whatever leaves next: now. It is answered at once, however slow the
        peer's log is."""
        self._owes_beat = True
        if self.outgoing is not None:
            self.outgoing.notice()

    def end(self) -> None:
        """End the stream, whatever is under way on it; it is dialled anew."""
        if self._stream is not None:
            self._stream.cancel()

    async def run(self) -> None:
        """Dial, serve the stream, and dial again."""
        peer = self._peer
        while not peer.is_dropped:
            await self._serve_once()
            await self._rest()

    async def _rest(self) -> None:
        """Wait before the next attempt; no longer once the cluster has come to know this node."""
        # Jitter, so that peers do not fall into step; chance decides nothing here.
        share, waited_s = random.uniform(0.2, 1), 0.0
        while (left_s := share * self._peer.redial_s - waited_s) > 0:
            await asyncio.sleep(min(left_s, _LOOK_S))
            waited_s += _LOOK_S

    async def _serve_once(self) -> None:
        limits = self._peer.limits
        try:
            self._stream = stream = await dial(
                self._peer.address,
                f"/kvnode.v1.Peer/{self._kind}",
                timeout_s=limits.silence_ms / 1_000,
                # Else a stream on which nobody speaks (bulk, for hours) would outlive its peer.
                quiet_s=_QUIET * limits.silence_ms / 1_000,
                tls=self._peer.tls,
            )
            await self._serve(stream)
        except (StreamEnded, BadFrame, TimeoutError) as exc:
            self._tell_lost("no hello" if isinstance(exc, TimeoutError) else str(exc))
        finally:
            if self._stream is not None:
                self._stream.cancel()
                self._stream = None
            self._close()

    def _tell_lost(self, why: str) -> None:
        """Log what a stream ended with; the same again says nothing new."""
        if why != self._last_why:
            self._last_why = why
            log.info("link_lost peer=%s kind=%s why=%s", self._peer.id, self._kind, why)

    async def _serve(self, stream: ClientEnd) -> None:
        peer = self._peer
        async with asyncio.timeout(_HELLO_S):
            await stream.write(peer.hello())
            answer = parse_hello(await _read(stream))
        peer.on_hello(answer)
        self._told = answer.epoch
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
                await self._hear(stream)
        except BaseExceptionGroup as group:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                # Until Python 3.13 a group forgets it, if one of its tasks fails at that moment.
                raise asyncio.CancelledError from None
            if group.split((StreamEnded, BadFrame))[1] is not None:
                raise
            # Not in an `except*`: until Python 3.11.4 that put what it raises into another group.
            raise _first(group) from None

    async def _write(self, stream: ClientEnd, outgoing: Outgoing[PeerMessage]) -> None:
        await outgoing.run(stream.write, stream)
        raise BadFrame("closed")

    async def _hear(self, stream: ClientEnd) -> None:
        peer = self._peer
        while True:
            frame = parse_frame(await _read(stream))
            peer.on_heard(frame)
            replies = peer.codec.replies(peer.number, frame)
            if replies.writes or replies.reads or replies.forwards:
                peer.on_answers(replies)
            if (tells := peer.codec.tells(peer.number, frame)) is not None:
                peer.on_tells(tells)

    def _encode(self, messages: Any) -> bytes:
        frame = self._peer.begin_frame(told=self._told)
        self._told = max(self._told, frame.epoch)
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
