"""Carries the real links (kvnode.runtime.peers.links) of a simulated node over virtual streams.

A node sends requests and heartbeats on the streams that it dialled, and replies on those that it
accepted. Each stream starts with an exchange of hellos, which carry incarnations. This module
replaces kvnode.runtime.peers.transport on the dialling side, and imitates
kvnode.runtime.peers.service on the accepting side.

Invariants:
- A message sent without an open stream is dropped.
- A broken stream loses its frames in flight.
- A stream that is not open is redialled until it opens.
- The same seed produces the same changes of peer state.

There are no send queues: messages become frames at once, and the backlog of an unread stream is
unbounded. A peer's main and bulk links share one handshake. There are a hundred nearly identical
heartbeats per second, so for speed they are encoded only at the start of a stream, on a faulty
link, or when a topology must be announced. Otherwise `_round_trips` applies their effect directly.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from kvnode.core.background_messages import BackgroundRequests, LogLosers
from kvnode.core.liveness.detector import PeerStateChange
from kvnode.core.liveness.peer import PeerState
from kvnode.core.messages import ClientWrite, Instant, NodeNumber, PeerMessage
from kvnode.core.ring.ballots import Ballot, BallotKind
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import PLANNED_EPOCH, Member
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.peers import incarnations
from kvnode.runtime.peers.codec import BadFrame, parse_frame, parse_hello
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.link import Link, Peer
from kvnode.runtime.peers.links import Links
from kvnode.runtime.peers.service import refused_by_epoch
from kvnode.runtime.pump import BLOCKED
from kvproto import peer_pb2
from kvproto.messages import check_message_size
from tests.sim import network
from tests.sim.network import Way
from tests.sim.story import Broken
from tests.sim.wire import Wire
from tests.support.headers import Header
from tests.support.peer_frames import batches

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.host import Host

RESET_US = 500
"""The delay until the other side notices that a connection has broken."""


class Stream:
    """One connection, with the state of both its ends."""

    __slots__ = (
        "accepted_by",
        "dialled_by",
        "has_echoed",
        "known_epochs",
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
        self.known_epochs = [0, 0]
        """For the main and the bulk replies, the latest epoch that the dialling node is known to
        have.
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

    def force_frame(self) -> None:
        """Send a frame without messages."""
        self._stream.dialled_by.send_frame(self._stream, 0, self._link.encode([]))

    def poll(self) -> None:
        """Do nothing, because nothing is ever queued."""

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


class Accepted:
    """A stream that a peer dialled."""

    __slots__ = ("incarnation", "received_us", "stream")

    def __init__(self, stream: Stream, incarnation: int, now_us: int) -> None:
        self.stream = stream
        self.incarnation = incarnation
        self.received_us = now_us


class Transport:
    """The streams between one incarnation of a node and all its peers."""

    def __init__(self, host: Host, world: Cluster, identity: NodeIdentity, wire: Wire) -> None:
        self.incarnation = identity.incarnation
        self.host = host
        self.is_over = False
        self._world = world
        self._network = world.network
        self._identity = identity
        self._wire = wire
        self._diallers: dict[NodeNumber, Dialler] = {}
        self.accepted: dict[NodeNumber, Accepted] = {}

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
        self.take_requests(number, parse_frame(data))
        if (dialler := self._diallers.get(number)) is not None:
            dialler.peer.on_frame(data)

    def on_away(self) -> None:
        """Close the accepted streams after a long pause, since their frames may be stale."""
        for number, accepted in list(self.accepted.items()):
            del self.accepted[number]
            self._hang_up(accepted.stream, accepted.stream.dialled_by)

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
        stream = Stream(self._identity.number, number, self, there, way)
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
        elif self._accepted_of(stream) is not None:
            del self.accepted[stream.source]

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
        frame = parse_hello(data)
        self._identity.take(frame)
        member = self._identity.topology.member(frame.hello.node)
        reply = self._wire.begin(with_topology=self._identity.needs_topology(frame))
        refusal = self._refusal(member, frame)
        if member is None or refusal is not None:
            assert refusal is not None
            reply.hello.refused, reply.hello.reason = True, refusal.why
            reply.hello.final, reply.hello.votes = refusal.is_final, True
        else:
            reply.hello.CopyFrom(self._identity.hello(frame.hello.node))
            self._identity.on_hello(frame.hello, is_answer=False)
            self._check_lost_incarnation(frame.hello)
            self._identity.on_linked(frame)
            earlier = self.accepted.get(member.number)
            if earlier is not None and earlier.stream is not stream:
                self._hang_up(earlier.stream, earlier.stream.dialled_by)
            self.accepted[member.number] = Accepted(stream, frame.hello.incarnation, self._now)
        there = stream.dialled_by
        self._transmit(stream, 1, there.on_welcome, stream, reply.SerializeToString())

    def on_welcome(self, stream: Stream, data: bytes) -> None:
        """Handle the reply to this node's hello."""
        peer = self._peer_of(stream)
        if peer is None:
            self._hang_up(stream, stream.accepted_by)
        if peer is None or peer.link.is_open:
            return
        frame = parse_hello(data)
        try:
            peer.on_hello(frame)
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
        lack acknowledged writes, and all its partitions must become unproven.
        """
        identity, incarnation, disk = self._identity, self.host.incarnation, self.host.disk
        is_news = hello.known_incarnation not in (0, *disk.incarnations)
        if is_news and incarnation is not None:
            disk.incarnations += (hello.known_incarnation,)
            proofs = incarnation.replica.proofs
            if any(proofs.is_proven(partition) for partition in proofs.owned()):
                text = f"seed {self._world.seed}: node {identity.number} was told of another life"
                raise Broken("5-lost-life-is-doubted", f"{text} of its own, and counts")

    def _refusal(
        self, member: Member | None, frame: peer_pb2.PeerFrame
    ) -> incarnations.ClaimRefusal | None:
        if member is None:
            return incarnations.ClaimRefusal(f"{frame.hello.node} is not a member", is_final=False)
        number = member.number
        if self.host.is_blocked:
            return incarnations.ClaimRefusal(BLOCKED, is_final=False)
        if dissent := self._identity.dissent(frame):
            return incarnations.ClaimRefusal(dissent, is_final=False)
        hello = frame.hello
        if number == self._identity.number:
            if hello.incarnation == self.incarnation:
                return None
            return incarnations.ClaimRefusal(
                f"{hello.node} is this node's own id, and this node is running", is_final=False
            )
        known, other = self._identity.known_incarnation(hello.node), self._other(number, hello)
        why = incarnations.question(hello.node, known, hello, is_beside=other is not None)
        if why is None:
            return None
        silence_us = 1_000 * self._world.limits.silence_ms
        is_recent = other is not None and self._now - other.received_us <= silence_us
        beside = other.incarnation if other is not None and is_recent else 0
        alive, address = self._who_answers(number), f"sim:{number}"
        return incarnations.refusal_of(
            known, hello, why, alive=alive, address=address, beside=beside
        )

    def _other(self, number: NodeNumber, hello: peer_pb2.Hello) -> Accepted | None:
        """Return the accepted stream of a different incarnation of this peer, if any."""
        found = self.accepted.get(number)
        return None if found is None or found.incarnation == hello.incarnation else found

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
        for message in messages:
            if type(message) is MemberStatus:
                self._world.votes.on_status(self._identity.number, message)
        for batch in batches(messages, self._world.limits):
            if unheld := self._unheld(stream.way.there, batch.messages):
                is_once = any(map(_is_first_attempt, unheld))
                self.send_frame(stream, 2 * link.is_bulk, link.encode(unheld), is_once=is_once)

    def note_ballots(self, boxes: Mapping[NodeNumber, Sequence[PeerMessage]]) -> None:
        """Pass the ballots that are sent together on open streams to the consensus checks."""
        sent = [
            [message for message in messages if type(message) is Ballot]
            for number, messages in boxes.items()
            if (dialler := self._diallers.get(number)) is not None and dialler.peer.link.is_open
        ]
        if not any(sent):
            return
        votes, number, incarnation = self._world.votes, self._identity.number, self.host.incarnation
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

    def reply(self, number: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send replies to a peer; dropped if it has no stream here."""
        accepted = self.accepted.get(number)
        if accepted is None:
            return
        stream = accepted.stream
        for batch in batches(messages, self._world.limits):
            if unheld := self._unheld(stream.way.back, batch.messages):
                frame = self._begin_reply(stream, is_bulk=batch.is_bulk)
                data = self._wire.codec.encode(frame, unheld)
                self.send_frame(stream, 1 + 2 * batch.is_bulk, data)

    def _begin_reply(self, stream: Stream, *, is_bulk: bool) -> peer_pb2.PeerFrame:
        """Start a reply frame, attaching the topology if the other end may not have it yet.

        The topology thus arrives before any message that depends on it.
        """
        epoch = self._identity.topology.epoch
        is_news = stream.known_epochs[is_bulk] < epoch
        stream.known_epochs[is_bulk] = max(stream.known_epochs[is_bulk], epoch)
        return self._wire.begin(with_topology=is_news)

    @staticmethod
    def _unheld(link: network.Link, messages: list[PeerMessage]) -> list[PeerMessage]:
        """Return the messages that the test does not hold back on this network link."""
        return messages if link.holds is None else link.hold(messages)

    def send_frame(self, stream: Stream, lane: int, data: bytes, *, is_once: bool = False) -> None:
        """Send a frame of requests (on an even lane) or of replies (on an odd one)."""
        check_message_size(len(data))
        handler = (
            stream.dialled_by.on_reply_frame if lane & 1 else stream.accepted_by.on_request_frame
        )
        self._transmit(stream, lane, handler, stream, data, is_once=is_once)

    def _transmit(
        self, stream: Stream, lane: int, handler: Any, *args: object, is_once: bool = False
    ) -> None:
        there = stream.dialled_by if lane & 1 else stream.accepted_by
        slots = self.host.slot, there.host.slot
        self._network.transmit(
            slots, stream.latest_us, lane, (there.host.take, there, handler, *args), is_once=is_once
        )

    def on_request_frame(self, stream: Stream, data: bytes) -> None:
        """Handle a frame of requests on an accepted stream."""
        accepted, number = self._accepted_of(stream), stream.source
        if accepted is None:
            return  # the stream has been closed
        accepted.received_us = self._now
        self._world.note_frame(number, self._identity.number, data)
        frame = parse_frame(data)
        self._identity.take(frame)
        stream.known_epochs = [frame.epoch] * 2  # so that a lagging peer gets the topology again
        if frame.HasField("heartbeat"):
            self._echo(accepted, frame.heartbeat.seq)
        else:
            self.take_requests(number, frame)

    def take_requests(self, number: NodeNumber, frame: peer_pb2.PeerFrame) -> None:
        """Hand a frame's requests to the node, unless they are of an older epoch."""
        codec, epoch = self._wire.codec, self._identity.topology.epoch
        requests, failures = codec.requests(number, frame)
        background = codec.background_requests(number, frame)
        if self._identity.refuses(frame):
            self.reply(number, refused_by_epoch(requests, frame, epoch))
        else:
            if frame.epoch < epoch or epoch == PLANNED_EPOCH:
                text = f"node {self._identity.number} took what node {number} sent in {frame.epoch}"
                raise Broken("2.9-epoch", f"{text}, in epoch {epoch}")
            for box in (requests.writes, requests.reads, requests.forwards):
                if box:
                    self._world.note_messages(number, self._identity.number, box)
            if requests.writes or requests.reads or requests.forwards:
                self.host.submit(requests)
        if background is not None:
            self.reply(number, list(self._identity.reject_stale(frame, background)))
            if background.requests:
                self._take_background(number, background)
        if failures:
            self.reply(number, list(failures))
        for letter in codec.control_events(number, frame):
            self.host.submit(letter)

    def _take_background(self, number: NodeNumber, background: BackgroundRequests) -> None:
        self._world.note_messages(number, self._identity.number, background.requests)
        for request in background.requests:
            if type(request) is LogLosers:
                self._world.on_settling(request.key)
        self.host.submit(background)

    def on_reply_frame(self, stream: Stream, data: bytes) -> None:
        """Pass a frame on a dialled stream to the real link."""
        if (peer := self._peer_of(stream)) is not None:
            self._world.note_frame(peer.number, self._identity.number, data)
            peer.on_frame(data)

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
                frame = self._beat_frame(peer, number)
                there.host.take(there, there.on_request_frame, stream, frame)
                continue
            self._identity.observe(answer.hlc)
            self._world.note_beat(stream.source, stream.target, number)
            peer.on_heartbeat(there.host.wall_ms, number)

    def on_plain_beat(self, accepted: Accepted, header: Header) -> Header:
        """Handle an unencoded heartbeat, and return the header of its reply."""
        accepted.received_us = self._world.now_us
        self._identity.observe(header.hlc)
        return self._wire.header()

    def _beat_frame(self, peer: Peer, number: int) -> bytes:
        """Encode a heartbeat that was sent unencoded, because the shortcut no longer applies."""
        frame = parse_frame(peer.link.encode([]))
        frame.heartbeat.wall_ms, frame.heartbeat.seq = self.host.wall_ms, number
        return frame.SerializeToString()

    def _echo(self, accepted: Accepted, number: int) -> None:
        """Reply to a heartbeat at once, attaching a newer topology if there is one."""
        frame = self._begin_reply(accepted.stream, is_bulk=False)
        frame.heartbeat.wall_ms, frame.heartbeat.reply = self.host.wall_ms, True
        frame.heartbeat.echo = number
        stream = accepted.stream
        data = frame.SerializeToString()
        self._transmit(stream, 1, stream.dialled_by.on_echo_frame, stream, data)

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
        world, here = self._world, self._identity.number
        for change in changes:
            world.trace("peer", here, change)
            world.changes.append((world.now_us, here, change))


def _is_first_attempt(message: PeerMessage) -> bool:
    """Return whether a message forwards the first attempt of a conditional call.

    The protocol relies on TCP to deliver such a message at most once. Any other may be duplicated.
    """
    operation = message.operation if type(message) is ClientWrite else None
    return type(operation) is Conditional and operation.request.is_first
