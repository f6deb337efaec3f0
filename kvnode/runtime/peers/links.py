"""The outgoing links to all peers, each with a stream for small messages and one for large (bulk).

Every node connects to every other. It sends requests and receives replies on the streams that it
opened, and does the reverse on those that it accepted (kvnode.runtime.peers.service). This module
reports handshakes, heartbeat echoes, replies and broken streams to the failure detector
(kvnode.core.liveness.detector).

Invariants:
- Requests on one stream keep their order.
- The queue towards a peer is bounded. If it overflows, the peer's streams are ended.
- The pause between connection attempts never exceeds `reconnect_ms`, unless this node is not a
  member of the cluster.
- The detector is polled when it asks to be, and its state changes reach the core in order.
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
"""The seconds between reconnection attempts of a node that is not a cluster member.

The pause is long because nothing changes until an operator adds the node.
"""
_NAMES = {PeerUp: "up", PeerDown: "down", PeerSuspect: "silent", PeerResponsive: "heard"}


class Peer:
    """The outgoing streams to one other node, and what is known about that node."""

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
        """Whether the peer has been dropped, so that its streams are ending."""
        self.link = Link(self, LINK)
        self.bulk = Link(self, BULK)
        self._identity = identity
        self.in_flight = InFlight()
        self._links = links
        self._detector = links.detector
        self.epoch = 0
        """The epoch in the peer's latest frame."""
        self._incarnation = 0
        self._logged_refusal: tuple[str, int] | None = None
        """The reason and log level of the last refusal, so that each is logged once."""
        self._is_behind = False
        """Whether the peer's last handshake showed an older topology, which may not list this
        node.
        """
        self.clock = PeerClockReport(member.number)

    @property
    def is_up(self) -> bool:
        """Whether the failure detector considers the peer up."""
        return self._detector.standing(self.number) is PeerState.UP

    def send(self, messages: list[PeerMessage]) -> None:
        """Send requests. Those larger than `bulk_bytes` use the bulk stream."""
        limit = self.limits.bulk_bytes
        if self.bulk.is_open and max(map(payload, messages), default=0) > limit:
            self.bulk.push([one for one in messages if payload(one) > limit])
            messages = [one for one in messages if payload(one) <= limit]
        if messages:
            self.link.push(messages)
        if not self.in_flight.is_empty:
            self._detector.on_asked(self.number, now_us())
        self._check_backlog()

    @property
    def redial_s(self) -> float:
        """The longest pause before a lost stream reconnects, in seconds."""
        return _OUTSIDE_S if self._identity.is_outside else self.limits.reconnect_ms / 2_000

    def begin_frame(self, *, known_epoch: int) -> peer_pb2.PeerFrame:
        """Return a new frame. It carries the topology if that is newer than `known_epoch`."""
        return self._identity.begin_frame(with_topology=known_epoch < self._identity.topology.epoch)

    def hello(self) -> bytes:
        """Return the first frame of a stream."""
        frame = self._identity.begin_frame(with_topology=self._is_behind)
        frame.hello.CopyFrom(self._identity.hello(self.id))
        return frame.SerializeToString()

    def on_hello(self, frame: peer_pb2.PeerFrame) -> None:
        """Handle the peer's response to this node's handshake.

        Raises:
            BadFrame: The peer rejected this node, or this node rejects the peer.
        """
        self.epoch = frame.epoch
        self._links.take_topology(frame)
        self._is_behind = self._identity.needs_topology(frame)
        if frame.hello.refused and frame.hello.final:
            self._identity.on_rejected_permanently(frame.hello.reason)
        if frame.hello.refused:
            # A rejection is expected while a node joins, because one side does not know the current
            # members yet. It is only a warning: the next handshake carries the topology, or the
            # joining node raises the alarm.
            is_joining = self._is_behind or self._identity.is_outside
            self._complain(frame.hello.reason, logging.WARNING if is_joining else logging.ERROR)
        if self._identity.is_outside:
            self._complain(self._identity.why_isolated, logging.WARNING)
        if why := self._identity.outdated(frame.hello):
            self._complain(why)
        if why := judge(self.id, self._identity.known_incarnation(self.id), frame.hello):
            # The rejected process learns the reason when it connects to this node.
            self._complain(why)
        if frame.hello.node != self.id:
            self._complain(f"{frame.hello.node!r} answers at {self.address}")
        self._logged_refusal = None
        self._identity.on_hello(frame.hello)
        self._identity.on_linked(frame)
        self._incarnation = frame.hello.incarnation
        self.clock.forget()
        self._note_clock(frame.hello.wall_ms)

    def on_open(self) -> None:
        """Report to the failure detector that the main stream has opened."""
        self.in_flight = InFlight()
        if not self.is_dropped:
            self._links.report(self._detector.on_opened(self.number, self._incarnation, now_us()))

    def on_lost(self, kind: str) -> None:
        """Treat the loss of either stream as the loss of the whole link to the peer.

        It is not known which of the unanswered requests were on the lost stream.
        """
        if kind == LINK:
            self._links.report(self._detector.on_lost(self.number, "connection lost", now_us()))
        else:
            self.link.end()

    def on_frame(self, frame: peer_pb2.PeerFrame) -> None:
        """Process the epoch, topology and heartbeat of a received frame.

        Raises:
            BadFrame: The frame carries an invalid topology.
        """
        self.epoch = frame.epoch
        self._links.take_topology(frame)
        if not frame.HasField("heartbeat"):
            return
        beat, now = frame.heartbeat, now_us()
        self._note_clock(beat.wall_ms)
        if beat.echo:
            self._links.report(self._detector.on_echo(self.number, beat.echo, now))
        if beat.draining:
            self._links.report(self._detector.on_leaving(self.number, now))

    def on_answers(self, replies: PeerReplies) -> None:
        """Pass replies to the core and update the failure detector."""
        self.pump.submit(replies)  # first, because a client may be waiting
        self._on_answered(replies.writes, replies.reads, replies.forwards)

    def on_background_responses(self, tells: BackgroundResponses) -> None:
        """Pass background responses to the core and update the failure detector."""
        self._on_answered(tells.responses)
        self.pump.submit(tells)

    def _on_answered(self, *boxes: Collection[Any]) -> None:
        for box in boxes:
            self.in_flight.end(box)
        owes = not self.in_flight.is_empty
        self._links.report(self._detector.on_answered(self.number, now_us(), owes=owes))
        if self.link.outgoing is not None:
            self.link.outgoing.poll()

    def begin_beat(self) -> int:
        """Return the sequence number for a heartbeat that is being sent now."""
        return self._detector.begin_beat(self.number, now_us())

    def end(self, why: str) -> None:
        """End both streams. They then reconnect."""
        self._links.report(self._detector.on_lost(self.number, why, now_us()))
        self.link.end()
        self.bulk.end()

    def _check_backlog(self) -> None:
        if self.link.is_overfull or self.bulk.is_overfull:
            self.end("the send queue overflowed")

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
    """Keeps a link to every other member of the current topology."""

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
        """Create the links. `tls` holds this node's credentials; None means plaintext."""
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
        identity.start_bootstrap()

    def follow(self, topology: Topology) -> None:
        """Add and drop links, so that there is one to each other member of the topology."""
        wanted = {member.number: member for member in topology.members}
        wanted.pop(self._identity.number, None)
        for number in [number for number in self.peers if number not in wanted]:
            self._drop(number, "no longer a member")
        for number, member in wanted.items():
            address = self._overrides.get(member.id, member.address)
            known = self.peers.get(number)
            if known is not None and known.address != address:
                self._drop(number, "its address changed")
            if number not in self.peers:
                self._dial(member, address)
        self.beat()  # the heartbeat carries the new topology

    def send(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send requests to a node. They are dropped if there is no link to it."""
        peer = self.peers.get(node)
        if peer is not None:
            peer.send(messages)

    def beat(self) -> None:
        """Send a heartbeat to every peer. A peer with a newer topology includes it in its reply."""
        for peer in self.peers.values():
            peer.link.beat()

    def take_topology(self, frame: peer_pb2.PeerFrame) -> None:
        """Process the hybrid clock and the topology that a frame carries."""
        self._identity.take(frame)

    def report(self, changes: list[PeerStateChange]) -> None:
        """Log the peers' state changes and submit them to the core."""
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
            self._drop(number, "this node is stopping")

    async def _watch(self) -> None:
        """Poll the failure detector whenever it is due, and carry out its decisions."""
        while True:
            await asyncio.sleep(max(0, self.detector.next_look() - now_us()) / 1e6)
            look = self.detector.look(now_us())
            self.report(look.changes)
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
        self.report(self.detector.drop(number, why, now_us()))
        self.peers.pop(number).is_dropped = True
        for task in self._running.pop(number):
            task.cancel()
