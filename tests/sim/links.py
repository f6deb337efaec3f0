"""A simulated node's links to its peers: streams that are dialled, accepted, lost and reopened.

This mirrors kvnode.runtime.peers.links and kvnode.runtime.peers.service; tests/sim/wire.py does the
encoding. A node sends requests and heartbeats on the streams that it dialled, and replies on those
that it accepted. Each stream starts with an exchange of hellos, which carry incarnations. The real
failure detector decides which peers are up.

Invariants:
- A message sent without an open stream is dropped.
- A broken stream loses its frames in flight.
- A stream that is not open is redialled until it opens.
- The same seed produces the same changes of peer state.

Two things differ from the runtime: the backlog of an unread stream is unbounded, and heartbeats
never share a frame with other messages. There are a hundred nearly identical heartbeats per second,
so for speed they are encoded only at the start of a stream, on a faulty link, or when a topology
must be announced. Otherwise `_round_trips` applies their effect directly.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from kvnode.core.background_messages import BackgroundRequests, LogLosers
from kvnode.core.liveness.clock_skew import PeerClockReport
from kvnode.core.liveness.detector import FailureDetector, PeerStateChange
from kvnode.core.liveness.peer import PeerState
from kvnode.core.messages import Instant, NodeNumber, PeerDown, PeerMessage, PeerReplies
from kvnode.core.ring.ballots import Ballot, BallotKind
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import PLANNED_EPOCH, Member
from kvnode.runtime.outbox import InFlight
from kvnode.runtime.peers import incarnations
from kvnode.runtime.peers.codec import Header, parse_frame, parse_hello
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.service import refused_by_epoch
from kvnode.runtime.pump import BLOCKED
from kvproto import peer_pb2
from kvproto.messages import check_message_size
from tests.sim.network import Way
from tests.sim.story import Broken
from tests.sim.wire import Wire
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
        "is_open",
        "latest_us",
        "source",
        "target",
        "told",
        "way",
    )

    def __init__(
        self,
        source: NodeNumber,
        target: NodeNumber,
        dialled_by: Links,
        accepted_by: Links,
        way: Way,
    ) -> None:
        self.source = source
        """The number of the node that dialled."""
        self.target = target
        self.dialled_by = dialled_by
        self.accepted_by = accepted_by
        self.way = way
        self.is_open = False
        """Whether the dialling node has received the reply to its hello."""
        self.has_echoed = False
        """Whether an encoded heartbeat reply has arrived on this stream."""
        self.latest_us = [0, 0, 0, 0]
        """The arrival time of the latest frame in each lane: request, reply, bulk request, bulk
        reply.
        """
        self.told = [0, 0, 0, 0]
        """For each lane, the latest epoch that was sent on it or that the other end is known to
        have.
        """


class Peer:
    """The state of this node's outgoing link to a peer."""

    __slots__ = (
        "clock", "dialled_us", "id", "in_flight", "is_behind", "is_waiting", "life", "number",
        "stream",
    )  # fmt: skip

    def __init__(self, number: NodeNumber, name: str) -> None:
        self.number = number
        self.id = name
        self.stream: Stream | None = None
        self.dialled_us = 0
        self.is_behind = False
        """Whether the peer replied to the last hello with an older epoch."""
        self.is_waiting = False
        """Whether a redial check is already scheduled."""
        self.life = 0
        self.in_flight = InFlight()
        self.clock = PeerClockReport(number)

    @property
    def is_open(self) -> bool:
        """Whether messages may be sent."""
        return self.stream is not None and self.stream.is_open


class Accepted:
    """A stream that a peer dialled."""

    __slots__ = ("heard_us", "incarnation", "stream")

    def __init__(self, stream: Stream, incarnation: int, now_us: int) -> None:
        self.stream = stream
        self.incarnation = incarnation
        self.heard_us = now_us


class Links:
    """The links between one incarnation of a node and all its peers."""

    def __init__(self, host: Host, world: Cluster, identity: NodeIdentity, wire: Wire) -> None:
        self.incarnation = identity.incarnation
        self.detector = FailureDetector(world.limits, Instant(world.now_us))
        self.host = host
        self.is_over = False
        self._world = world
        self._network = world.network
        self._identity = identity
        self._wire = wire
        self.peers: dict[NodeNumber, Peer] = {}
        self.accepted: dict[NodeNumber, Accepted] = {}

    def begin(self) -> None:
        """Dial all peers and start the failure detector."""
        for member in self._identity.topology.members:
            if member.number != self._identity.number:
                self.peers[member.number] = Peer(member.number, member.id)
                self.detector.add(member.number, self._now)
                self._dial_until_open(member.number)
        self._identity.start_bootstrap()
        self._look()

    def standing(self, peer: NodeNumber) -> PeerState:
        """Return a peer's state according to the failure detector."""
        return self.detector.standing(peer)

    def close(self) -> None:
        """Close all streams as the incarnation ends. Peers notice unless the link is cut."""
        self.is_over = True
        for peer in self.peers.values():
            if peer.stream is not None:
                self._hang_up(peer.stream, peer.stream.accepted_by)
        for accepted in self.accepted.values():
            self._hang_up(accepted.stream, accepted.stream.dialled_by)

    def inject(self, number: NodeNumber, data: bytes) -> None:
        """Handle a frame outside any stream, as if it had been in flight when a stream broke."""
        frame = parse_frame(data)
        self.take_requests(number, frame)
        if (peer := self.peers.get(number)) is not None:
            self.take_replies(peer, frame)

    def on_away(self) -> None:
        """Close the accepted streams after a long pause, since their frames may be stale."""
        for number, accepted in list(self.accepted.items()):
            del self.accepted[number]
            self._hang_up(accepted.stream, accepted.stream.dialled_by)

    # ---- dialling ------------------------------------------------------------------------

    def dial(self, number: NodeNumber) -> None:
        """Send a hello now unless a stream is open, for example because the peer has just
        started.
        """
        peer = self.peers.get(number)
        if peer is None or peer.is_open:
            return
        there = self._world.host_at(number).links
        if there is None:
            return
        way = self._network.way(self.host.slot, there.host.slot)
        peer.stream = Stream(self._identity.number, number, self, there, way)
        peer.dialled_us = self._now
        hello = self._wire.hello(peer.id, with_topology=peer.is_behind)
        self._carry(peer.stream, 0, there.on_hello, peer.stream, hello)

    def reset(self, number: NodeNumber) -> None:
        """Break the outgoing connection and reopen it."""
        self.lose(number)
        self._dial_until_open(number)

    def lose(self, number: NodeNumber) -> None:
        """Break the outgoing connection."""
        peer = self.peers.get(number)
        if peer is None or peer.stream is None:
            return
        stream, peer.stream = peer.stream, None
        if stream.is_open:
            self._tell(self.detector.on_lost(number, "connection lost", self._now))
        self._hang_up(stream, stream.accepted_by)

    def on_broken(self, stream: Stream) -> None:
        """Handle a stream that its other end has closed."""
        if self._peer_of(stream) is not None:
            self.reset(stream.target)
        elif self._accepted_of(stream) is not None:
            del self.accepted[stream.source]

    def _hang_up(self, stream: Stream, other: Links) -> None:
        network = self._world.network
        if other.is_over or network.link(self.host.slot, other.host.slot).is_cut:
            return
        self._world.after(RESET_US, other.host.take, other, other.on_broken, stream)

    def _dial_until_open(self, number: NodeNumber) -> None:
        peer = self.peers.get(number)
        if peer is None or peer.is_open:
            return
        limits = self._world.limits
        if peer.stream is None or self._now - peer.dialled_us >= 1_000 * limits.silence_ms:
            self.dial(number)
        if not peer.is_waiting:
            peer.is_waiting = True
            self.host.later(1_000 * limits.reconnect_ms, lambda: self._dial_again(peer))

    def _dial_again(self, peer: Peer) -> None:
        peer.is_waiting = False
        self._dial_until_open(peer.number)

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
            self._hear_hello(frame.hello, is_answer=False)
            self._identity.on_linked(frame)
            earlier = self.accepted.get(member.number)
            if earlier is not None and earlier.stream is not stream:
                self._hang_up(earlier.stream, earlier.stream.dialled_by)
            self.accepted[member.number] = Accepted(stream, frame.hello.incarnation, self._now)
        there = stream.dialled_by
        self._carry(stream, 1, there.on_welcome, stream, reply.SerializeToString())

    def on_welcome(self, stream: Stream, data: bytes) -> None:
        """Handle the reply to this node's hello."""
        peer = self._peer_of(stream)
        if peer is None:
            self._hang_up(stream, stream.accepted_by)
        if peer is None or stream.is_open:
            return
        frame = parse_hello(data)
        self._identity.take(frame)
        peer.is_behind = self._identity.needs_topology(frame)
        hello = frame.hello
        if hello.refused and hello.final:
            self._identity.on_rejected_permanently(hello.reason)
        is_refused = hello.refused or hello.node != peer.id or self._identity.is_outside
        if is_refused or incarnations.judge(
            peer.id, self._identity.known_incarnation(peer.id), hello
        ):
            peer.stream = None
            self._hang_up(stream, stream.accepted_by)
            return
        self._hear_hello(hello, is_answer=True)
        self._identity.on_linked(frame)
        peer.life, peer.in_flight = hello.incarnation, InFlight()
        peer.clock.forget()
        stream.is_open = True
        stream.told[0] = stream.told[2] = frame.epoch
        self._note_clock(peer, hello.wall_ms)
        self._tell(self.detector.on_opened(peer.number, peer.life, self._now))

    def _hear_hello(self, hello: peer_pb2.Hello, *, is_answer: bool) -> None:
        """Process a peer's hello, and check 5-lost-life-is-doubted.

        If the peer knows an incarnation of this node that never wrote to this disk, the node may
        lack acknowledged writes, and all its partitions must become unproven.
        """
        identity, life, disk = self._identity, self.host.life, self.host.disk
        is_news = hello.known_incarnation not in (0, *disk.lives)
        identity.on_hello(hello, is_answer=is_answer)
        if is_news and life is not None:
            disk.lives += (hello.known_incarnation,)
            proving = life.replica.proving
            if any(proving.is_proven(partition) for partition in proving.owned()):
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
        is_heard = other is not None and self._now - other.heard_us <= silence_us
        beside = other.incarnation if other is not None and is_heard else 0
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
        if there.links is None or there.is_paused or any(way.is_cut for way in ways):
            return 0
        return there.links.incarnation

    # ---- messages ------------------------------------------------------------------------

    def request(self, number: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send requests to a peer; dropped if its stream is not open."""
        peer = self.peers.get(number)
        if peer is None or not peer.is_open:
            return
        assert peer.stream is not None
        for message in messages:
            if type(message) is MemberStatus:
                self._world.votes.on_standing(self._identity.number, message)
        for batch in batches(messages, self._world.limits):
            peer.in_flight.begin(batch.messages, is_bulk=batch.is_bulk)
            lane = 2 * batch.is_bulk
            self._send(peer.stream, lane, batch.messages, self._begin(peer.stream, lane))
        if not peer.in_flight.is_empty:
            self.detector.on_asked(number, self._now)

    def note_ballots(self, boxes: Mapping[NodeNumber, Sequence[PeerMessage]]) -> None:
        """Pass the ballots that are sent together on open streams to the consensus checks."""
        told = [
            [message for message in messages if type(message) is Ballot]
            for number, messages in boxes.items()
            if (peer := self.peers.get(number)) is not None and peer.is_open
        ]
        if not any(told):
            return
        votes, number, life = self._world.votes, self._identity.number, self.host.life
        votes.on_ballots(number, told)
        own = life.rebalancer.view.standings.get(number) if life is not None else None
        is_asking = any(ballot.kind is BallotKind.PREPARE for ballots in told for ballot in ballots)
        if is_asking and own is not None:
            # it proposes by its own status, even if no peer has that yet
            votes.on_standing(number, own)

    def unanswered(self) -> int:
        """Return the number of unanswered requests on links that have never lost a frame."""
        ways = {
            number: self._network.way(self.host.slot, self._world.host_at(number).slot)
            for number in self.peers
        }
        return sum(
            peer.in_flight.unanswered
            for number, peer in self.peers.items()
            if not any(link.has_lost for link in ways[number])
        )

    def reply(self, number: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send replies to a peer; dropped if it has no stream here."""
        accepted = self.accepted.get(number)
        if accepted is None:
            return
        for batch in batches(messages, self._world.limits):
            lane = 1 + 2 * batch.is_bulk
            frame = self._begin(accepted.stream, lane)
            self._send(accepted.stream, lane, batch.messages, frame)

    def _begin(self, stream: Stream, lane: int) -> peer_pb2.PeerFrame:
        """Start a frame, attaching the topology if the other end may not have it yet.

        The topology thus arrives before any message that depends on it.
        """
        epoch = self._identity.topology.epoch
        is_news = stream.told[lane] < epoch
        stream.told[lane] = max(stream.told[lane], epoch)
        return self._wire.begin(with_topology=is_news)

    def follow(self) -> None:
        """Apply a new topology: link to its members, and announce it to them at once."""
        others = {each.number: each for each in self._identity.topology.members}
        others.pop(self._identity.number, None)
        for number in [number for number in self.peers if number not in others]:
            self.lose(number)
            self._tell(self.detector.drop(number, "no member any more", self._now))
            del self.peers[number]
        for number, member in others.items():
            if number not in self.peers:
                self.peers[number] = Peer(number, member.id)
                self.detector.add(number, self._now)
                self._dial_until_open(number)
        self._beat([number for number, peer in self.peers.items() if peer.is_open], self._now)

    def _send(
        self, stream: Stream, lane: int, messages: list[PeerMessage], frame: peer_pb2.PeerFrame
    ) -> None:
        is_back = lane & 1
        there = stream.dialled_by if is_back else stream.accepted_by
        link = self._world.network.link(self.host.slot, there.host.slot)
        if link.holds is not None:
            messages = link.hold(messages)
            if not messages:
                return
        data = self._wire.codec.encode(frame, messages)
        check_message_size(len(data))
        hear = there.on_reply_frame if is_back else there.on_request_frame
        self._carry(stream, lane, hear, stream, data)

    def _carry(self, stream: Stream, lane: int, hear: Any, *args: object) -> None:
        there = stream.dialled_by if lane & 1 else stream.accepted_by
        slots = self.host.slot, there.host.slot
        self._network.carry(slots, stream.latest_us, lane, (there.host.take, there, hear, *args))

    def on_request_frame(self, stream: Stream, data: bytes) -> None:
        """Handle a frame of requests on an accepted stream."""
        accepted, number = self._accepted_of(stream), stream.source
        if accepted is None:
            return  # the stream has been closed
        accepted.heard_us = self._now
        self._world.note_frame(number, self._identity.number, data)
        frame = parse_frame(data)
        self._identity.take(frame)
        for lane in (1, 3):
            stream.told[lane] = frame.epoch  # so that a lagging peer gets the topology again
        if frame.HasField("heartbeat"):
            self._echo(accepted, frame.heartbeat.seq)
        else:
            self.take_requests(number, frame)

    def take_requests(self, number: NodeNumber, frame: peer_pb2.PeerFrame) -> None:
        """Hand a frame's requests to the node, unless they are of an older epoch."""
        codec, epoch = self._wire.codec, self._identity.topology.epoch
        requests, failures = codec.requests(number, frame)
        asks = codec.asks(number, frame)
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
                self.host.hear(requests)
        if asks is not None:
            self.reply(number, list(self._identity.reject_stale(frame, asks)))
            if asks.requests:
                self._take_asks(number, asks)
        if failures:
            self.reply(number, list(failures))
        for letter in codec.letters(number, frame):
            self.host.hear(letter)

    def _take_asks(self, number: NodeNumber, asks: BackgroundRequests) -> None:
        self._world.note_messages(number, self._identity.number, asks.requests)
        for ask in asks.requests:
            if type(ask) is LogLosers:
                self._world.on_settling(ask.key)
        self.host.hear(asks)

    def on_reply_frame(self, stream: Stream, data: bytes) -> None:
        """Handle a frame on a dialled stream: replies, or just a newer topology."""
        peer = self._peer_of(stream)
        if peer is None:
            return
        self._world.note_frame(peer.number, self._identity.number, data)
        frame = parse_frame(data)
        self._identity.take(frame)
        if frame.HasField("heartbeat"):
            stream.has_echoed = True
            self._hear_echo(peer, frame.heartbeat.echo, frame.heartbeat.wall_ms)
        else:
            self.take_replies(peer, frame)

    def take_replies(self, peer: Peer, frame: peer_pb2.PeerFrame) -> None:
        """Hand a frame's replies to the node."""
        codec = self._wire.codec
        replies = codec.replies(peer.number, frame)
        if replies.writes or replies.reads or replies.forwards:
            self._on_answered(peer, replies)
            self.host.hear(replies)
        if (tells := codec.tells(peer.number, frame)) is not None:
            peer.in_flight.end(tells.responses)
            owes = not peer.in_flight.is_empty
            self._tell(self.detector.on_answered(peer.number, self._now, owes=owes))
            self._world.note_messages(peer.number, self._identity.number, tells.responses)
            self.host.hear(tells)

    def _on_answered(self, peer: Peer, replies: PeerReplies) -> None:
        for box in (replies.writes, replies.reads, replies.forwards):
            if box:
                peer.in_flight.end(box)
                self._world.note_messages(peer.number, self._identity.number, box)
        owes = not peer.in_flight.is_empty
        if changes := self.detector.on_answered(peer.number, self._now, owes=owes):
            self._tell(changes)

    # ---- heartbeats ----------------------------------------------------------------------

    def _look(self) -> None:
        detector, now = self.detector, self._now
        look = detector.look(now)
        if look.changes:
            self._tell(look.changes)
        for number in look.redials:
            self.reset(number)
        if look.beats:
            self._beat(look.beats, now)
        self.host.later(detector.next_look() - now, self._look)

    def _beat(self, nodes: list[NodeNumber], now: Instant) -> None:
        """Send heartbeats. Those on fault-free links complete together, with the slowest reply."""
        together: list[tuple[Peer, Stream, int]] = []
        latest_us = 0
        for node in nodes:
            peer = self.peers[node]
            stream = peer.stream
            if stream is None or not stream.is_open:
                continue
            number = self.detector.begin_beat(node, now)
            there = stream.accepted_by
            is_plain = stream.has_echoed and not there.host.is_paused
            if is_plain and (delay_us := stream.way.round_trip_us()):
                together.append((peer, stream, number))
                latest_us = max(latest_us, delay_us)
            else:
                self._carry(
                    stream, 0, there.on_request_frame, stream, self._beat_frame(stream, number)
                )
        if together:
            self._world.after(latest_us, self._round_trips, together, self._wire.header())

    def _round_trips(self, beats: list[tuple[Peer, Stream, int]], header: Header) -> None:
        """Complete heartbeat round trips over fault-free links, without encoding them."""
        if self.is_over:
            return
        for peer, stream, number in beats:
            there, way = stream.accepted_by, stream.way
            accepted = there.accepted.get(stream.source)
            if accepted is None or accepted.stream is not stream or peer.stream is not stream:
                continue  # the stream has been closed
            if there.is_over or there.host.is_paused or way.there.is_cut or way.back.is_cut:
                continue
            answer = there.on_plain_beat(accepted, header)
            if self.host.is_paused or answer.epoch != header.epoch:
                frame = self._beat_frame(stream, number)
                there.host.take(there, there.on_request_frame, stream, frame)
                continue
            self._identity.observe(answer.hlc)
            self._world.note_beat(stream.source, stream.target, number)
            self._hear_echo(peer, number, there.host.wall_ms)

    def on_plain_beat(self, accepted: Accepted, header: Header) -> Header:
        """Handle an unencoded heartbeat, and return the header of its reply."""
        accepted.heard_us = self._world.now_us
        self._identity.observe(header.hlc)
        return self._wire.header()

    def _beat_frame(self, stream: Stream, number: int) -> bytes:
        frame = self._begin(stream, 0)
        frame.heartbeat.wall_ms, frame.heartbeat.seq = self.host.wall_ms, number
        return frame.SerializeToString()

    def _echo(self, accepted: Accepted, number: int) -> None:
        """Reply to a heartbeat at once, attaching a newer topology if there is one."""
        frame = self._begin(accepted.stream, 1)
        frame.heartbeat.wall_ms, frame.heartbeat.reply = self.host.wall_ms, True
        frame.heartbeat.echo = number
        stream = accepted.stream
        data = frame.SerializeToString()
        self._carry(stream, 1, stream.dialled_by.on_reply_frame, stream, data)

    def _hear_echo(self, peer: Peer, number: int, theirs_ms: int) -> None:
        """Handle a heartbeat reply."""
        self._note_clock(peer, theirs_ms)
        if changes := self.detector.on_echo(peer.number, number, self._now):
            self._tell(changes)

    # ---- internals -----------------------------------------------------------------------------

    @property
    def _now(self) -> Instant:
        return Instant(self._world.now_us)

    def _peer_of(self, stream: Stream) -> Peer | None:
        """Return the peer that this stream was dialled to, or None if the stream is closed."""
        peer = self.peers.get(stream.target)
        return peer if peer is not None and peer.stream is stream else None

    def _accepted_of(self, stream: Stream) -> Accepted | None:
        accepted = self.accepted.get(stream.source)
        return accepted if accepted is not None and accepted.stream is stream else None

    def _note_clock(self, peer: Peer, theirs_ms: int) -> None:
        news = peer.clock.on_clock(theirs_ms, self._now)
        if news is not None:
            self.host.hear(news)

    def _tell(self, changes: list[PeerStateChange]) -> None:
        world, here = self._world, self._identity.number
        for change in changes:
            if type(change.event) is PeerDown:
                self.peers[change.event.node].clock.forget()
            world.tell("peer", here, change)
            world.changes.append((world.now_us, here, change))
            self.host.hear(change.event)
