"""Carries the real peer links of a simulated node over virtual streams.

A node sends requests and heartbeats on the streams that it dialled, and replies on those that it
accepted. Each stream starts with an exchange of hellos, which carry incarnations. This module
replaces kvnode.runtime.peers.transport on the dialling side, and kvnode.runtime.peers.service on
the accepting side. kvnode.runtime.peers.links and kvnode.runtime.peers.inbound run unchanged.

Invariants:
- A message sent without an open stream is dropped.
- A broken stream loses its frames in flight.
- Frames with latches arrive once and in order, as over TCP, unless the link is cut.
- A stream that is not open is redialled until it opens.
- The same seed produces the same changes of peer state.

There are no send queues: messages become frames at once, and the backlog of an unread stream is
unbounded. A peer's main and bulk links share one handshake. There are a hundred nearly identical
heartbeats per second, so for speed they are encoded only at the start of a stream, on a faulty
link, or when they announce something. Otherwise `_round_trips` applies their effect directly.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode.core.membership.liveness.detector import PeerStateChange
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.messages.background import BackgroundRequests, LogLosers
from kvnode.core.messages.events import (
    ClientWrite,
    Event,
    Instant,
    NodeNumber,
    PeerMessage,
    PeerRequests,
)
from kvnode.core.ring.ballots import Ballot, BallotKind
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import PLANNED_EPOCH
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.peers.calls import NO_RESPONSE
from kvnode.runtime.peers.codec import BadFrame, parse_frame, parse_hello
from kvnode.runtime.peers.frame_headers import TopologyNotDurable
from kvnode.runtime.peers.inbound import Handshake, InboundLink, InboundLinks
from kvnode.runtime.peers.link import BULK, LINK, Link, Peer
from kvnode.runtime.peers.links import Links
from kvnode.runtime.peers.local_member import LocalMember
from kvproto import peer_pb2
from kvproto.transport.messages import check_message_size
from kvproto.transport.status import StreamEnded
from tests.sim.checks.story import Broken
from tests.sim.world import network
from tests.sim.world.network import Way
from tests.sim.world.queues import Encode, ImmediateQueue
from tests.sim.world.wire import Wire
from tests.support.core.peer_frames import batches
from tests.support.headers import Header

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.host import Host

RESET_US = 500
"""The delay until the other side notices that a connection has broken."""


class Stream:
    """One connection, with the state of both its ends."""

    __slots__ = (
        "accepted_by",
        "dialled_by",
        "has_echoed",
        "latest_us",
        "source",
        "target",
        "way",
    )

    def __init__(
        self,
        source: NodeNumber,
        target: NodeNumber,
        dialled_by: Transport,
        accepted_by: Transport,
        way: Way,
    ) -> None:
        self.source = source
        """The number of the node that dialled."""
        self.target = target
        self.dialled_by = dialled_by
        self.accepted_by = accepted_by
        self.way = way
        self.has_echoed = False
        """Whether an encoded heartbeat reply has arrived on this stream."""
        self.latest_us = [0, 0, 0, 0]
        """The arrival time of the latest frame in each lane: request, reply, bulk request, bulk
        reply.
        """

    def cancel(self) -> None:
        """Break the connection from the dialling side, which then reopens it."""
        self.dialled_by.on_broken(self)


class Dialler:
    """The state of this node's attempts to connect to one peer."""

    __slots__ = ("dialled_us", "is_waiting", "peer", "stream")

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.stream: Stream | None = None
        self.dialled_us = 0
        self.is_waiting = False
        """Whether a redial check is already scheduled."""


class SendQueue:
    """The send queue of one link (kvnode.runtime.peers.link.SendQueue). It never delays a frame."""

    is_overfull = False

    def __init__(self, stream: Stream, link: Link) -> None:
        self._stream = stream
        self._link = link

    def push(self, messages: Sequence[PeerMessage], size: int) -> None:
        """Send requests."""
        self._stream.dialled_by.send_requests(self._stream, self._link, messages)

    def force_frame(self, *, at_once: bool = False) -> None:
        """Send a frame without messages."""
        stream, link = self._stream, self._link
        if stream.dialled_by.send_latches(stream, link):
            return
        # Calls to a key's home use the bulk stream, and rely on TCP to arrive at most once.
        has_calls = link.is_bulk and stream.dialled_by.host.redis is not None
        stream.dialled_by.send_frame(stream, 2 * has_calls, link.encode([]), is_once=has_calls)

    def poll(self) -> None:
        """Do nothing, because nothing is ever queued."""

    write_now = poll

    def close(self) -> None:
        """Do nothing, because nothing is ever queued."""


class CheckedLinks(Links):
    """The real links, with a record of the peers' state changes and a shortcut for heartbeats."""

    _transport: Transport

    def peer_state(self, peer: NodeNumber) -> PeerState:
        """Return a peer's state according to the failure detector."""
        return self.detector.state(peer)

    def report(self, changes: list[PeerStateChange]) -> None:
        """Record state changes for the checker, and submit them to the core."""
        if changes:
            self._transport.note_changes(changes)
            super().report(changes)

    def beat(self, nodes: Iterable[NodeNumber] | None = None) -> None:
        """Send heartbeats, and encode only those that the transport cannot shortcut."""
        super().beat(self._transport.shortcut_beats(self.peers if nodes is None else nodes))


class CheckedInbound(InboundLinks):
    """The real accepting side of the links, which shows the checker the requests that it takes."""

    def __init__(self, host: Host, world: Cluster, local: LocalMember, wire: Wire) -> None:
        pump = _PumpView(host.pump, self._submit)
        super().__init__(
            local,
            wire.codec,
            pump,
            world.limits,
            on_call=self._pass_call,
            on_notice=lambda *notice: host.redis and host.redis.service.on_notice(*notice),
            on_heartbeat=lambda *beat: host.links and host.links.on_heartbeat(*beat),
        )
        self._host = host
        self._world = world
        self._frame_epoch = 0

    def _pass_call(
        self, request: bytes, respond: Callable[[bytes], bool], is_abandoned: Callable[[], bool]
    ) -> None:
        if self._host.redis is None:  # It runs from a copy of a member's data directory.
            respond(NO_RESPONSE)
        else:
            self._host.redis.service.on_call(request, respond, is_abandoned)

    def _take_requests(self, accepted: InboundLink, frame: peer_pb2.PeerFrame) -> None:
        self._frame_epoch = frame.epoch
        super()._take_requests(accepted, frame)

    def _take_background_requests(self, accepted: InboundLink, frame: peer_pb2.PeerFrame) -> None:
        if not self.local.headers.refuses(frame):
            self._check_epoch(accepted.number, frame.epoch)
        super()._take_background_requests(accepted, frame)

    def _check_epoch(self, sender: NodeNumber, sent_in: int) -> None:
        """Check 2.9-epoch for a frame that the node does not reject."""
        epoch = self.local.topology.epoch
        if sent_in < epoch or epoch == PLANNED_EPOCH:
            text = f"node {self.local.number} took what node {sender} sent in {sent_in}"
            raise Broken("2.9-epoch", f"{text}, in epoch {epoch}")

    def _submit(self, event: Event) -> None:
        world, here = self._world, self.local.number
        if type(event) is PeerRequests:
            self._check_epoch(event.sender, self._frame_epoch)
            for box in (event.writes, event.reads, event.forwards):
                if box:
                    world.note_messages(event.sender, here, box)
        elif type(event) is BackgroundRequests:
            world.note_messages(event.sender, here, event.requests)
            for request in event.requests:
                if type(request) is LogLosers:
                    world.on_settling(request.key)
        self._host.submit(event)


class _PumpView:
    """A pump whose `submit` is replaced."""

    def __init__(self, pump: Any, submit: Callable[[Event], None]) -> None:
        self._pump = pump
        self.submit = submit

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pump, name)


class Accepted:
    """A stream that a peer dialled, with the main and the bulk link that it carries."""

    __slots__ = ("links", "stream")

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.links: list[InboundLink] = []

    def cancel(self) -> None:
        """Close the stream, because the node has ended one of its links."""
        self.stream.accepted_by.end_accepted(self)


class Transport:
    """The streams between one incarnation of a node and all its peers."""

    def __init__(self, host: Host, world: Cluster, local: LocalMember, wire: Wire) -> None:
        self.incarnation = local.identity.incarnation
        self.host = host
        self.is_over = False
        self._world = world
        self._network = world.network
        self._local = local
        self._wire = wire
        self._diallers: dict[NodeNumber, Dialler] = {}
        self.accepted: dict[NodeNumber, Accepted] = {}
        self.inbound = CheckedInbound(host, world, local, wire)

    def close(self) -> None:
        """Close all streams as the incarnation ends. Peers notice unless the link is cut."""
        self.is_over = True
        for dialler in self._diallers.values():
            if dialler.stream is not None:
                self._hang_up(dialler.stream, dialler.stream.accepted_by)
        for accepted in self.accepted.values():
            self._hang_up(accepted.stream, accepted.stream.dialled_by)

    def inject(self, number: NodeNumber, data: bytes) -> None:
        """Handle a frame outside any stream, as if it had been in flight when a stream broke."""
        if (accepted := self.accepted.get(number)) is not None:
            link = accepted.links[0]
        else:
            nowhere = partial(ImmediateQueue, lambda *_: None)
            link = InboundLink(number, 0, self.inbound, nowhere, is_bulk=False)
        self.inbound.take_frame(link, data)
        if (dialler := self._diallers.get(number)) is not None:
            dialler.peer.on_frame(data)

    def has_missed_end_of(self, number: NodeNumber) -> bool:
        """Return whether this node's stream to a peer leads to a process that has ended."""
        dialler = self._diallers.get(number)
        return bool(dialler and dialler.stream and dialler.stream.accepted_by.is_over)

    # ---- dialling ------------------------------------------------------------------------

    def connect(self, peer: Peer) -> None:
        """Dial a peer until its stream opens."""
        self._diallers[peer.number] = Dialler(peer)
        self._dial_until_open(peer.number)

    def disconnect(self, peer: Peer) -> None:
        """Close the stream to a peer permanently."""
        self.lose(peer.number)
        del self._diallers[peer.number]

    def dial(self, number: NodeNumber) -> None:
        """Send a hello now unless a stream is open, for example because the peer has just
        started.
        """
        dialler = self._diallers.get(number)
        if dialler is None or dialler.peer.link.is_open:
            return
        there = self._world.host_at(number).transport
        if there is None:
            return
        way = self._network.way(self.host.slot, there.host.slot)
        stream = Stream(self._local.number, number, self, there, way)
        dialler.stream = dialler.peer.link.stream = stream
        dialler.dialled_us = self._now
        self._transmit(stream, 0, there.on_hello, stream, dialler.peer.hello())

    def reset(self, number: NodeNumber) -> None:
        """Break the outgoing connection and reopen it."""
        if number in self._diallers:
            self.lose(number)
            self._dial_until_open(number)

    def lose(self, number: NodeNumber) -> None:
        """Break the outgoing connection."""
        dialler = self._diallers[number]
        stream, dialler.stream = dialler.stream, None
        if stream is not None:
            dialler.peer.link.on_closed()
            dialler.peer.bulk.on_closed()
            self._hang_up(stream, stream.accepted_by)

    def on_broken(self, stream: Stream) -> None:
        """Handle a stream that has been closed."""
        if self._peer_of(stream) is not None:
            self.reset(stream.target)
        elif (accepted := self._accepted_of(stream)) is not None:
            self._forget(accepted)

    def end_accepted(self, accepted: Accepted) -> None:
        """Close an accepted stream from this side."""
        if self._accepted_of(accepted.stream) is accepted:
            self._forget(accepted)
            self._hang_up(accepted.stream, accepted.stream.dialled_by)

    def _forget(self, accepted: Accepted) -> None:
        del self.accepted[accepted.stream.source]
        for link in accepted.links:
            self.inbound.close(link)

    def _hang_up(self, stream: Stream, other: Transport) -> None:
        network = self._world.network
        if other.is_over or network.link(self.host.slot, other.host.slot).is_cut:
            return
        self._world.after(RESET_US, other.host.take, other, other.on_broken, stream)

    def _dial_until_open(self, number: NodeNumber) -> None:
        dialler = self._diallers.get(number)
        if dialler is None or dialler.peer.link.is_open:
            return
        limits = self._world.limits
        if dialler.stream is None or self._now - dialler.dialled_us >= 1_000 * limits.silence_ms:
            self.dial(number)
        if not dialler.is_waiting:
            dialler.is_waiting = True
            self.host.later(1_000 * limits.reconnect_ms, lambda: self._dial_again(dialler))

    def _dial_again(self, dialler: Dialler) -> None:
        dialler.is_waiting = False
        self._dial_until_open(dialler.peer.number)

    # ---- hellos --------------------------------------------------------------------------

    def on_hello(self, stream: Stream, data: bytes) -> None:
        """Handle a hello from a node that dials this one."""
        there = stream.dialled_by
        try:
            self.inbound.require_room()
            handshake = self.inbound.begin_handshake(data)
            probe = handshake.probe
            alive = 0 if probe is None else self._who_answers(probe.member.number)
            reply = self.inbound.finish_handshake(handshake, alive)
            if handshake.refusal is None:
                self._check_lost_incarnation(handshake.frame.hello)
                if self._accepted_of(stream) is None:  # The network may duplicate a hello.
                    self._accept(stream, handshake)
        except (StreamEnded, TopologyNotDurable):
            self._transmit(stream, 1, there.on_refused, stream)
        else:
            self._transmit(stream, 1, there.on_welcome, stream, reply)

    def _accept(self, stream: Stream, handshake: Handshake) -> None:
        accepted = Accepted(stream)
        for kind in (LINK, BULK):
            send = partial(self._send_replies, accepted, kind == BULK)
            link = self.inbound.open(kind, handshake, partial(ImmediateQueue, send))
            link.reader = accepted
            accepted.links.append(link)
        self.accepted[stream.source] = accepted

    def on_refused(self, stream: Stream) -> None:
        """Handle a stream that the peer has ended without a reply to the hello."""
        if (peer := self._peer_of(stream)) is not None and not peer.link.is_open:
            self.lose(peer.number)

    def on_welcome(self, stream: Stream, data: bytes) -> None:
        """Handle the reply to this node's hello."""
        peer = self._peer_of(stream)
        if peer is None:
            self._hang_up(stream, stream.accepted_by)
        if peer is None or peer.link.is_open:
            return
        frame = parse_hello(data)
        try:
            peer.on_hello(frame, self._diallers[peer.number].dialled_us)
        except BadFrame:
            if peer.link.stream is stream:
                self.lose(peer.number)
            return
        self._check_lost_incarnation(frame.hello)
        if peer.link.stream is stream:  # The hello's topology may have removed the peer.
            for link in (peer.link, peer.bulk):
                link.on_opened(SendQueue(stream, link))

    def _check_lost_incarnation(self, hello: peer_pb2.Hello) -> None:
        """Check 5-lost-life-is-doubted, after the node has processed a peer's hello.

        If the peer knows an incarnation of this node that never wrote to this disk, the node may
        lack acknowledged writes, and all its partitions must become unproven. Catching up then
        also makes up for the incarnations that preceded the lost one.
        """
        local, incarnation, disk = self._local, self.host.incarnation, self.host.disk
        is_news = hello.known_incarnation not in (0, *disk.incarnations)
        if is_news and incarnation is not None:
            disk.incarnations += (hello.known_incarnation, *hello.known_earlier)
            proofs = incarnation.replica.proofs
            if any(proofs.is_proven(partition) for partition in proofs.owned()):
                text = f"seed {self._world.seed}: node {local.number} was told of another life"
                raise Broken("5-lost-life-is-doubted", f"{text} of its own, and counts")

    def probe(self, address: str, node: str, done: Callable[[int], None]) -> None:
        """Report the incarnation that answers at a simulated address."""
        done(self._who_answers(int(address.rpartition(":")[2])))

    def _who_answers(self, number: NodeNumber) -> int:
        """Return the incarnation that answers at a member's address; 0 if none does."""
        there, network = self._world.host_at(number), self._world.network
        ways = network.link(self.host.slot, number), network.link(number, self.host.slot)
        if there.transport is None or there.is_paused or any(way.is_cut for way in ways):
            return 0
        return there.transport.incarnation

    # ---- messages ------------------------------------------------------------------------

    def send_requests(self, stream: Stream, link: Link, messages: Sequence[PeerMessage]) -> None:
        """Encode a link's requests, and send them on its stream."""
        self.send_latches(stream, link)
        for message in messages:
            if type(message) is MemberStatus:
                self._world.votes.on_status(self._local.number, message)
        for batch in batches(messages, self._world.limits):
            if unheld := self._unheld(stream.way.there, batch.messages):
                is_once = any(map(_is_first_attempt, unheld))
                self.send_frame(stream, 2 * link.is_bulk, link.encode(unheld), is_once=is_once)

    def send_latches(self, stream: Stream, link: Link) -> bool:
        """Send a link's waiting latch messages, and return whether there were any.

        They must not join the next frame, because that may be lost or overtake others.
        """
        if is_due := not link.is_bulk and link._peer.latches.is_due:
            self.send_frame(stream, 0, link.encode([]), is_reliable=True)
        return is_due

    def note_ballots(self, boxes: Mapping[NodeNumber, Sequence[PeerMessage]]) -> None:
        """Pass the ballots that are sent together on open streams to the consensus checks."""
        sent = [
            [message for message in messages if type(message) is Ballot]
            for number, messages in boxes.items()
            if (dialler := self._diallers.get(number)) is not None and dialler.peer.link.is_open
        ]
        if not any(sent):
            return
        votes, number, incarnation = self._world.votes, self._local.number, self.host.incarnation
        votes.on_ballots(number, sent)
        own = incarnation.rebalancer.view.statuses.get(number) if incarnation is not None else None
        is_proposing = any(
            ballot.kind is BallotKind.PREPARE for ballots in sent for ballot in ballots
        )
        if is_proposing and own is not None:
            # it proposes by its own status, even if no peer has that yet
            votes.on_status(number, own)

    def unanswered(self) -> int:
        """Return the number of unanswered requests on links that have never lost a frame."""
        ways = {
            number: self._network.way(self.host.slot, self._world.host_at(number).slot)
            for number in self._diallers
        }
        return sum(
            dialler.peer.in_flight.unanswered
            for number, dialler in self._diallers.items()
            if not any(link.has_lost for link in ways[number])
        )

    def _send_replies(
        self, accepted: Accepted, is_bulk: bool, encode: Encode, messages: Sequence[PeerMessage]
    ) -> None:
        """Encode an accepted link's replies or heartbeat, and send them on its stream."""
        stream = accepted.stream
        if not messages and is_bulk and self.host.redis is not None:
            self.send_frame(stream, 3, encode(()))
        elif not messages and accepted.links[is_bulk].latches.is_due:
            self.send_frame(stream, 1, encode(()), is_reliable=True)
        elif not messages:
            there = stream.dialled_by
            handler = there.on_echo_frame if accepted.links[0].echo else there.on_reply_frame
            self._transmit(stream, 1, handler, stream, encode(()))
        for batch in batches(messages, self._world.limits):
            if unheld := self._unheld(stream.way.back, batch.messages):
                self.send_frame(stream, 1 + 2 * is_bulk, encode(unheld))

    @staticmethod
    def _unheld(link: network.Link, messages: list[PeerMessage]) -> list[PeerMessage]:
        """Return the messages that the test does not hold back on this network link."""
        return messages if link.holds is None else link.hold(messages)

    def send_frame(self, stream: Stream, lane: int, data: bytes, **promises: bool) -> None:
        """Send a frame of requests (on an even lane) or of replies (on an odd one)."""
        check_message_size(len(data))
        if lane & 1:
            self._transmit(stream, lane, stream.dialled_by.on_reply_frame, stream, data, **promises)
        else:
            handler = stream.accepted_by.on_request_frame
            self._transmit(stream, lane, handler, stream, lane > 1, data, **promises)

    def _transmit(
        self, stream: Stream, lane: int, handler: Any, *args: object, **promises: bool
    ) -> None:
        there = stream.dialled_by if lane & 1 else stream.accepted_by
        slots = self.host.slot, there.host.slot
        self._network.transmit(
            slots, stream.latest_us, lane, (there.host.take, there, handler, *args), **promises
        )

    def on_request_frame(self, stream: Stream, is_bulk: bool, data: bytes) -> None:
        """Pass a frame on an accepted stream to the real link."""
        if (accepted := self._accepted_of(stream)) is not None:
            self._world.note_frame(stream.source, self._local.number, data)
            try:
                self.inbound.take_frame(accepted.links[is_bulk], data)
            except TopologyNotDurable:
                self.end_accepted(accepted)

    def on_reply_frame(self, stream: Stream, data: bytes) -> None:
        """Pass a frame on a dialled stream to the real link."""
        if (peer := self._peer_of(stream)) is not None:
            self._world.note_frame(peer.number, self._local.number, data)
            try:
                peer.on_frame(data)
            except TopologyNotDurable:
                self.reset(peer.number)

    # ---- heartbeats ----------------------------------------------------------------------

    def shortcut_beats(self, nodes: Iterable[NodeNumber]) -> list[NodeNumber]:
        """Send unencoded heartbeats over fault-free links, and return the remaining nodes.

        These heartbeats complete together, with the slowest reply.
        """
        together: list[tuple[Peer, Stream, int]] = []
        others: list[NodeNumber] = []
        latest_us = 0
        for node in nodes:
            dialler = self._diallers[node]
            stream, peer = dialler.stream, dialler.peer
            if (
                stream is not None
                and stream.has_echoed
                and peer.news is None
                and self._is_progress_known_to(stream.accepted_by)
                and stream.accepted_by._is_progress_known_to(self)
                and not stream.accepted_by.host.is_paused
                and (delay_us := stream.way.round_trip_us())
            ):
                together.append((peer, stream, peer.begin_beat()))
                latest_us = max(latest_us, delay_us)
            else:
                others.append(node)
        if together:
            self._world.after(latest_us, self._round_trips, together, self._wire.header())
        return others

    def _is_progress_known_to(self, other: Transport) -> bool:
        """Return whether a peer has this node's durable turn, which only encoded frames carry."""
        known = other._local.peers.progress.turns.get(self.incarnation)
        return known == self._local._replica.durable_turn

    def _round_trips(self, beats: list[tuple[Peer, Stream, int]], header: Header) -> None:
        """Complete heartbeat round trips over fault-free links, without encoding them."""
        if self.is_over:
            return
        for peer, stream, number in beats:
            there, way = stream.accepted_by, stream.way
            accepted = there.accepted.get(stream.source)
            if accepted is None or accepted.stream is not stream or peer.link.stream is not stream:
                continue  # the stream has been closed
            if there.is_over or there.host.is_paused or way.there.is_cut or way.back.is_cut:
                continue
            answer = there.on_plain_beat(accepted, header)
            if self.host.is_paused or answer.epoch != header.epoch:
                self.send_latches(stream, peer.link)
                frame = self._beat_frame(peer, number)
                there.host.take(there, there.on_request_frame, stream, False, frame)
                continue
            self._local.headers.observe(answer.hlc)
            self._world.note_beat(stream.source, stream.target, number)
            agreed_ms = there._local.node.skews.agreed_times(there._now)
            peer.on_heartbeat(there.host.wall_ms, number, agreed_ms)

    def on_plain_beat(self, accepted: Accepted, header: Header) -> Header:
        """Handle an unencoded heartbeat, and return the header of its reply."""
        accepted.links[0].received_us = self._now
        self._local.headers.observe(header.hlc)
        return self._wire.header()

    def _beat_frame(self, peer: Peer, number: int) -> bytes:
        """Encode a heartbeat that was sent unencoded, because the shortcut no longer applies."""
        frame = parse_frame(peer.link.encode([]))
        frame.heartbeat.wall_ms, frame.heartbeat.seq = self.host.wall_ms, number
        return frame.SerializeToString()

    def on_echo_frame(self, stream: Stream, data: bytes) -> None:
        """Handle an encoded heartbeat reply, after which the stream may use the shortcut."""
        stream.has_echoed = True
        self.on_reply_frame(stream, data)

    # ---- internals -----------------------------------------------------------------------------

    @property
    def _now(self) -> Instant:
        return Instant(self._world.now_us)

    def _peer_of(self, stream: Stream) -> Peer | None:
        """Return the peer that this stream was dialled to, or None if the stream is closed."""
        dialler = self._diallers.get(stream.target)
        return dialler.peer if dialler is not None and dialler.stream is stream else None

    def _accepted_of(self, stream: Stream) -> Accepted | None:
        accepted = self.accepted.get(stream.source)
        return accepted if accepted is not None and accepted.stream is stream else None

    def note_changes(self, changes: list[PeerStateChange]) -> None:
        """Record changes of peer state in the trace and for the checker."""
        world, here = self._world, self._local.number
        for change in changes:
            world.trace("peer", here, change)
            world.changes.append((world.now_us, here, change))


def _is_first_attempt(message: PeerMessage) -> bool:
    """Return whether a message forwards the first attempt of a conditional call.

    The protocol relies on TCP to deliver such a message at most once. Any other may be duplicated.
    """
    operation = message.operation if type(message) is ClientWrite else None
    return type(operation) is Conditional and operation.request.is_first
