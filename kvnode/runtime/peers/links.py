"""Links to the other nodes: one dialled stream for small messages, one for bulk, for each peer.

A node dials every other; on its own streams it sends requests and hears replies, on the accepted
ones (kvnode.runtime.peers.service) the reverse. What a peer is good for is judged in
kvnode.core.liveness.detector, from what is told to it here: hellos, echoes, answers, broken
streams.

Laws: requests on one stream keep their order; what is queued towards a peer is bounded, past that
its streams are ended; pauses between attempts never exceed `reconnect_ms`, unless the cluster does
not know this node; the detector looks when it asked to, and its changes reach the core in their
order.
Tests: tests/unit/runtime/peers/test_links.py, tests/cluster/.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from typing import Any, NoReturn

from kvnode.core.background_messages import BackgroundResponses
from kvnode.core.liveness.clock_skew import PeerClockReport
from kvnode.core.liveness.detector import FailureDetector, PeerStateChange
from kvnode.core.liveness.peer import PeerState
from kvnode.core.messages import (
    NodeNumber,
    PeerDown,
    PeerMessage,
    PeerReplies,
    PeerResponsive,
    PeerSuspect,
    PeerUp,
)
from kvnode.core.ring.topology import Member, Topology
from kvnode.core.settings import Limits
from kvnode.runtime.outbox import InFlight
from kvnode.runtime.peers.codec import BadFrame, PeerCodec
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.incarnations import judge
from kvnode.runtime.peers.link import BULK, LINK, Link, payload
from kvnode.runtime.pump import Pump, now_us
from kvproto import peer_pb2
from kvproto.tls import TLS

log = logging.getLogger(__name__)

_OUTSIDE_S = 5.0
"""Between two attempts of a node that its cluster does not know: somebody must change that."""
_NAMES = {PeerUp: "up", PeerDown: "down", PeerSuspect: "silent", PeerResponsive: "heard"}


class Peer:
    """Another node, as this one is linked with it."""

    def __init__(
        self,
        member: Member,
        address: str,
        *,
        identity: NodeIdentity,
        codec: PeerCodec,
        pump: Pump,
        limits: Limits,
        links: Links,
        tls: TLS | None,
    ) -> None:
        self.number = member.number
        self.id = member.id
        self.address = address
        self.codec = codec
        self.pump = pump
        self.limits = limits
        self.tls = None if tls is None else tls.of_node(member.id)
        self.is_dropped = False
        """No member any more: its streams are ending."""
        self.link = Link(self, LINK)
        self.bulk = Link(self, BULK)
        self._identity = identity
        self.in_flight = InFlight()
        self._links = links
        self._detector = links.detector
        self.epoch = 0
        """In force there when it was last heard."""
        self._life = 0
        self._logged_refusal: tuple[str, int] | None = None
        """The reason and log level of the last refusal, so that each is logged once."""
        self._is_behind = False
        """It answered our last hello by an older topology, by which we may be no member."""
        self.clock = PeerClockReport(member.number)

    @property
    def is_up(self) -> bool:
        """Whether the peer answers."""
        return self._detector.standing(self.number) is PeerState.UP

    def send(self, messages: list[PeerMessage]) -> None:
        """Send requests: values above `bulk_bytes` on their own stream."""
        limit = self.limits.bulk_bytes
        if self.bulk.is_open and max(map(payload, messages), default=0) > limit:
            self.bulk.push([one for one in messages if payload(one) > limit])
            messages = [one for one in messages if payload(one) <= limit]
        if messages:
            self.link.push(messages)
        if not self.in_flight.is_empty:
            self._detector.on_asked(self.number, now_us())
        self._judge_backlog()

    @property
    def redial_s(self) -> float:
        """How long a lost stream waits at most before it is dialled again."""
        return _OUTSIDE_S if self._identity.is_outside else self.limits.reconnect_ms / 2_000

    def begin_frame(self, *, told: int) -> peer_pb2.PeerFrame:
        """Return the next frame, with the topology if the peer has heard of none as new."""
        return self._identity.begin_frame(with_topology=told < self._identity.topology.epoch)

    def hello(self) -> bytes:
        """Return the first frame of a stream."""
        frame = self._identity.begin_frame(with_topology=self._is_behind)
        frame.hello.CopyFrom(self._identity.hello(self.id))
        return frame.SerializeToString()

    def on_hello(self, frame: peer_pb2.PeerFrame) -> None:
        """The peer has answered our hello. Raises: BadFrame, if it will not have us."""
        self.epoch = frame.epoch
        self._links.take_topology(frame)
        self._is_behind = self._identity.is_news_to(frame)
        if frame.hello.refused and frame.hello.final:
            self._identity.on_refused_for_good(frame.hello.reason)
        if frame.hello.refused:
            # While a node joins, one side does not know the current members yet. That needs no
            # operator: the next hello carries the topology, or the joining node raises the alarm.
            is_joining = self._is_behind or self._identity.is_outside
            self._complain(frame.hello.reason, logging.WARNING if is_joining else logging.ERROR)
        if self._identity.is_outside:
            self._complain(self._identity.why_apart, logging.WARNING)
        if why := self._identity.outdated(frame.hello):
            self._complain(why)
        if why := judge(self.id, self._identity.known_life(self.id), frame.hello):
            self._complain(why)  # that life will hear it when it dials us
        if frame.hello.node != self.id:
            self._complain(f"{frame.hello.node!r} answers at {self.address}")
        self._logged_refusal = None
        self._identity.on_hello(frame.hello)
        self._identity.on_linked(frame)
        self._life = frame.hello.incarnation
        self.clock.forget()
        self._note_clock(frame.hello.wall_ms)

    def on_open(self) -> None:
        """The link carries messages."""
        self.in_flight = InFlight()
        if not self.is_dropped:
            self._links.tell(self._detector.on_opened(self.number, self._life, now_us()))

    def on_lost(self, kind: str) -> None:
        """One stream is gone. Nobody knows what was on it: the other goes too."""
        if kind == LINK:
            self._links.tell(self._detector.on_lost(self.number, "connection lost", now_us()))
        else:
            self.link.end()

    def on_heard(self, frame: peer_pb2.PeerFrame) -> None:
        """Something came from the peer. Raises: BadFrame."""
        self.epoch = frame.epoch
        self._links.take_topology(frame)
        if not frame.HasField("heartbeat"):
            return
        beat, now = frame.heartbeat, now_us()
        self._note_clock(beat.wall_ms)
        if beat.echo:
            self._links.tell(self._detector.on_echo(self.number, beat.echo, now))
        if beat.draining:
            self._links.tell(self._detector.on_leaving(self.number, now))

    def on_answers(self, replies: PeerReplies) -> None:
        """Requests were answered."""
        self.pump.submit(replies)  # first: a client may be waiting
        self._on_answered(replies.writes, replies.reads, replies.forwards)

    def on_tells(self, tells: BackgroundResponses) -> None:
        """Asks were answered."""
        self._on_answered(tells.tells)
        self.pump.submit(tells)

    def _on_answered(self, *boxes: Collection[Any]) -> None:
        for box in boxes:
            self.in_flight.end(box)
        owes = not self.in_flight.is_empty
        self._links.tell(self._detector.on_answered(self.number, now_us(), owes=owes))
        if self.link.outgoing is not None:
            self.link.outgoing.look()

    def begin_beat(self) -> int:
        """Return the number of the heartbeat that leaves now."""
        return self._detector.begin_beat(self.number, now_us())

    def end(self, why: str) -> None:
        """Give both streams up; they are dialled anew."""
        self._links.tell(self._detector.on_lost(self.number, why, now_us()))
        self.link.end()
        self.bulk.end()

    def _judge_backlog(self) -> None:
        if self.link.is_overfull or self.bulk.is_overfull:
            self.end("too much unsent")

    def _complain(self, why: str, level: int = logging.ERROR) -> NoReturn:
        if (why, level) != self._logged_refusal:
            self._logged_refusal = (why, level)
            log.log(level, "peer_refused peer=%s why=%s", self.id, why)
        raise BadFrame(why)

    def _note_clock(self, theirs_ms: int) -> None:
        news = self.clock.on_clock(theirs_ms, now_us()) if theirs_ms else None
        if news is not None:
            self.pump.submit(news)


class Links:
    """All peers of a node; follows the topology."""

    def __init__(
        self,
        identity: NodeIdentity,
        codec: PeerCodec,
        pump: Pump,
        limits: Limits,
        *,
        overrides: Mapping[str, str],
        tasks: asyncio.TaskGroup,
        tls: TLS | None = None,
    ) -> None:
        """Args: `tls` is what this node shows to others; None: all is said in clear."""
        self._tls = tls
        self._identity = identity
        self._codec = codec
        self._pump = pump
        self._limits = limits
        self._overrides = overrides
        self._tasks = tasks
        self._running: dict[NodeNumber, list[asyncio.Task[None]]] = {}
        self.peers: dict[NodeNumber, Peer] = {}
        self.detector = FailureDetector(limits, now_us())
        self._watching = tasks.create_task(self._watch())
        identity.begin_founding()

    def follow(self, topology: Topology) -> None:
        """Link with exactly the other members of a topology."""
        wanted = {member.number: member for member in topology.members}
        wanted.pop(self._identity.number, None)
        for number in [number for number in self.peers if number not in wanted]:
            self._drop(number, "no member any more")
        for number, member in wanted.items():
            address = self._overrides.get(member.id, member.address)
            known = self.peers.get(number)
            if known is not None and known.address != address:
                self._drop(number, "it has moved")
            if number not in self.peers:
                self._dial(member, address)
        self.beat()  # with which the topology goes

    def send(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send requests to a node; dropped if it is not linked."""
        peer = self.peers.get(node)
        if peer is not None:
            peer.send(messages)

    def beat(self) -> None:
        """Have every peer answer now: if its topology is a newer one, that comes along."""
        for peer in self.peers.values():
            peer.link.beat()

    def take_topology(self, frame: peer_pb2.PeerFrame) -> None:
        """Take note of the clock and the topology that a frame brings."""
        self._identity.take(frame)

    def tell(self, changes: list[PeerStateChange]) -> None:
        """Have the core hear what has become of peers."""
        for event, why in changes:
            peer = self.peers.get(event.node)
            name = event.node if peer is None else peer.id
            log.info("peer_%s peer=%s why=%s", _NAMES[type(event)], name, why)
            if peer is not None and type(event) is PeerDown:
                peer.clock.forget()
            self._pump.submit(event)

    def stop(self) -> None:
        """End all links."""
        self._watching.cancel()
        for number in list(self.peers):
            self._drop(number, "this node stops")

    async def _watch(self) -> None:
        """Have the detector look whenever it wants to."""
        while True:
            await asyncio.sleep(max(0, self.detector.next_look() - now_us()) / 1e6)
            look = self.detector.look(now_us())
            self.tell(look.changes)
            for node in look.redials:
                self.peers[node].end("silent")
            for node in look.beats:
                self.peers[node].link.beat()

    def _dial(self, member: Member, address: str) -> None:
        peer = Peer(
            member,
            address,
            identity=self._identity,
            codec=self._codec,
            pump=self._pump,
            limits=self._limits,
            links=self,
            tls=self._tls,
        )
        self.peers[member.number] = peer
        self.detector.add(member.number, now_us())
        self._running[member.number] = [
            self._tasks.create_task(link.run()) for link in (peer.link, peer.bulk)
        ]

    def _drop(self, number: NodeNumber, why: str) -> None:
        self.tell(self.detector.drop(number, why, now_us()))
        self.peers.pop(number).is_dropped = True
        for task in self._running.pop(number):
            task.cancel()
