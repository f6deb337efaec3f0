"""The outgoing link to one peer, with a stream for small messages and one for large ones (bulk).

This module builds the frames that are sent, handles those that are received, and reports
handshakes, heartbeat echoes, responses and lost streams to the failure detector. It does no I/O: a
transport (kvnode.runtime.peers.links.Transport) opens and closes the streams.

Invariants:
- Requests on one stream keep their order, except that those of a commit join the first of them.
- A request is sent at most once. It is dropped with a lost stream, and never sent on the next one.
- A newer topology travels ahead of the first request that depends on it.
- The queue towards a peer is bounded. If it overflows, the peer's streams are ended.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn, Protocol

from kvnode.core.base.commits import has_commit, units
from kvnode.core.membership.liveness.clock_difference import ClockDifference
from kvnode.core.membership.liveness.clock_skew import AGREED_TIMES_MAX, PeerClockReport
from kvnode.core.membership.liveness.detector import FailureDetector, PeerStateChange
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.messages.background import (
    EXCHANGE_REQUESTS,
    EXCHANGE_RESPONSES,
    SETTLE_REQUESTS,
    SETTLE_RESPONSES,
)
from kvnode.core.messages.events import (
    ClientWrite,
    PeerMessage,
    PeerRoundTrip,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
)
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import Member
from kvnode.core.settings import Limits
from kvnode.core.writes.rewrite import Rewrite
from kvnode.runtime.outbox import InFlight
from kvnode.runtime.peers.calls import OutgoingCalls
from kvnode.runtime.peers.codec import BadFrame, PeerCodec, parse_frame
from kvnode.runtime.peers.exchange_codec import payload as exchanged
from kvnode.runtime.peers.incarnations import judge, wrong_node
from kvnode.runtime.peers.latches import OutgoingLatches
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.peers.publications import PublicationQueue
from kvnode.runtime.peers.settling_codec import payload as settling
from kvnode.runtime.peers.version_gate import is_supported
from kvnode.runtime.pump import Pump
from kvproto import peer_pb2

log = logging.getLogger(__name__)

LINK, BULK = "Link", "Bulk"
REQUESTS = frozenset(
    (
        ReplicaWrite,
        ReplicaRead,
        ClientWrite,
        Ballot,
        MemberStatus,
        *EXCHANGE_REQUESTS,
        *SETTLE_REQUESTS,
    )
)
"""The types of message that travel on the sender's own streams. Replies use the receiver's."""
_EXCHANGED = frozenset((*EXCHANGE_REQUESTS, *EXCHANGE_RESPONSES))
_SETTLING = frozenset((*SETTLE_REQUESTS, *SETTLE_RESPONSES))
_REJECTION_GRACE_US = 10_000_000
"""A peer's rejections become an error after this time. One probe of a busy node can time out."""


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
        operation = message.operation
        receipts = operation.note.receipts if isinstance(operation, Rewrite) else b""
        return 128 + len(message.key) + len(operation.value) + len(receipts)
    if kind is PutResult and message.number:
        return 64 + len(message.number)
    if kind in _EXCHANGED:
        return 64 + exchanged(message)
    if kind in _SETTLING:
        return 64 + settling(message)
    if kind is Ballot:
        return 64 + len(message.topology) + len(message.base)
    return 64


class _LateFrame(Exception):
    """A frame was encoded after its time limit, and must not be written."""


class SendQueue(Protocol):
    """Turns a link's messages into frames, with `Link.encode`, and writes them to its stream."""

    @property
    def is_overfull(self) -> bool:
        """Whether the unsent messages exceed the queue's limit."""

    def push(self, messages: Sequence[PeerMessage], size: int) -> None:
        """Queue messages whose `payload` adds up to `size`."""

    def poll(self) -> None:
        """Check again whether a frame is due, because responses have arrived."""

    def write_now(self) -> None:
        """Write the queued messages within this call if possible, and otherwise soon."""

    def force_frame(self, *, at_once: bool = False) -> None:
        """Write a frame even if no message is queued. See `Outgoing.force_frame`."""

    def close(self) -> None:
        """Drop the queued messages."""


class Stream(Protocol):
    """A transport's connection for one link."""

    def cancel(self) -> None:
        """End the stream. The transport then calls `Link.on_closed`, and reconnects."""


class Link:
    """One outgoing stream to a peer. The same object serves all its reconnections."""

    def __init__(self, peer: Peer, kind: str) -> None:
        self.kind = kind
        self.is_bulk = kind == BULK
        self.stream: Stream | None = None
        """The current stream, which the transport sets before the handshake."""
        self.outgoing: SendQueue | None = None
        """The send queue, which exists from the end of the handshake until the stream is lost."""
        self.redial: Callable[[], None] = lambda: None
        """Makes a lost stream reconnect soon. A transport that backs off sets this."""
        self._peer = peer
        self._is_beat_due = False
        self._known_epoch = 0
        """The newest topology epoch that the peer has reported, or was sent on this stream."""

    @property
    def is_open(self) -> bool:
        """Whether the handshake has completed."""
        return self.outgoing is not None

    def on_opened(self, outgoing: SendQueue) -> None:
        """Start sending. The transport calls this once `Peer.on_hello` has accepted the peer."""
        self.outgoing = outgoing
        self._known_epoch = self._peer.epoch
        if self.is_bulk:
            self._peer.publications.resume()
        else:
            self._peer.on_opened()

    def on_closed(self) -> None:
        """Stop sending. The transport calls this when a stream or a connection attempt ends."""
        self.stream = None
        if self.outgoing is not None:
            self.outgoing.close()
            self.outgoing = None
            self._peer.on_lost(self)

    def push(self, messages: list[PeerMessage], size: int) -> None:
        """Send requests of `size` bytes in total. They are dropped if the stream is not open."""
        if (outgoing := self.outgoing) is not None:
            self._peer.in_flight.begin(messages, is_bulk=self.is_bulk)
            outgoing.push(messages, size)
            if outgoing.is_overfull:
                self._peer.end("the send queue overflowed")

    def beat(self) -> None:
        """Send a heartbeat now. The peer answers it immediately, however slow its disk is."""
        if self.outgoing is not None:
            self._is_beat_due = True
            self.outgoing.force_frame(at_once=True)

    def request_frame(self) -> None:
        """Write a frame soon, even if no request is queued."""
        if self.outgoing is not None:
            self.outgoing.force_frame()

    def end(self) -> None:
        """End the stream even if requests are in flight. It then reconnects."""
        if self.stream is not None:
            self.stream.cancel()

    def encode(self, messages: Sequence[PeerMessage]) -> bytes:
        """Return the next frame, with these messages and any topology or heartbeat that is due."""
        peer = self._peer
        epoch = peer.local.topology.epoch
        frame = peer.local.headers.begin_frame(with_topology=self._known_epoch < epoch)
        self._known_epoch = max(self._known_epoch, epoch)
        if self._is_beat_due:
            self._is_beat_due = False
            frame.heartbeat.wall_ms = peer.pump.clock.machine_ms()
            frame.heartbeat.seq = peer.begin_beat()
            if peer.news is not None:
                frame.heartbeat.MergeFrom(peer.news)
                peer.news = None
        if self.is_bulk:
            peer.publications.fill(frame)
            peer.send_calls(frame)
        elif peer.latches.is_due:
            peer.send_latches(frame)
        if (tracing := peer.pump.tracing).open:
            tracing.propagate(frame, messages)
        data = peer.codec.encode(frame, messages)
        if peer.is_remote:
            peer.codec.sent_bytes[peer.region] += len(data)
        if by_us := peer.frame_by_us:
            peer.frame_by_us = 0
            if by_us <= peer.pump.clock.now_us():
                raise _LateFrame
        return data


class Peer:
    """The outgoing streams to one other node, and what is known about that node."""

    def __init__(
        self,
        member: Member,
        address: str,
        *,
        local: LocalMember,
        codec: PeerCodec,
        pump: Pump,
        limits: Limits,
        detector: FailureDetector,
        report: Callable[[list[PeerStateChange]], None],
        is_pinned: bool = False,
    ) -> None:
        """Create the peer.

        `report` is called with the detector's state changes. `is_pinned` means that the operator
        has given the address with `--peer`, so that no other is tried.
        """
        self.number = member.number
        self.id = member.id
        self.region = member.region
        self.listed_address = address
        """The address in the topology, or the one that overrides it."""
        self.address = address
        """The address at which the peer last answered."""
        self._is_pinned = is_pinned
        self.local = local
        self.codec = codec
        self.pump = pump
        self.is_remote = local.topology.is_remote(local.number, member.number)
        """Whether the peer is in another region."""
        self.limits = limits.between_regions() if self.is_remote else limits
        self.round_trip_us = 0
        """The round trip that was last reported to the core. It stays 0 within a region."""
        self.is_dropped = False
        """Whether the peer has been dropped, so that its streams are ending."""
        self.is_constant = True
        """Whether the failure detector watches the peer even while it is not in use."""
        self.news: peer_pb2.Heartbeat | None = None
        """What the next heartbeat must also carry (kvnode.runtime.peers.announcements)."""
        self.link = Link(self, LINK)
        self.bulk = Link(self, BULK)
        self.frame_by_us = 0
        """During `send_now`, the time limit of the first frame."""
        self.in_flight = InFlight()
        self.publications = PublicationQueue(pump.clock, self.bulk.request_frame)
        self.calls = OutgoingCalls(pump.clock, self.bulk.request_frame)
        self.latches = OutgoingLatches(pump.clock, self.link.request_frame)
        self._report = report
        self._detector = detector
        self._clock = pump.clock
        self.epoch = 0
        """The epoch in the peer's latest frame."""
        self.incarnation = 0
        self._logged_refusals: deque[tuple[str, int]] = deque(maxlen=2)
        """The reason and log level of the last refusal at each address, which is logged once."""
        self._rejected_since_us: int | None = None
        """When the peer first rejected this node, if it has not accepted it since."""
        self._is_behind = False
        """Whether the peer's last handshake showed an older topology, which may not list this
        node.
        """
        self.clock = PeerClockReport(member.number)
        self.clock_difference = ClockDifference()

    @property
    def is_up(self) -> bool:
        """Whether the failure detector considers the peer up."""
        return self._detector.state(self.number) is PeerState.UP

    def send(self, messages: list[PeerMessage]) -> None:
        """Send requests. Those larger than `bulk_bytes` use the bulk stream.

        The messages of a commit count as one request, and are queued next to each other.
        """
        sizes, limit = [*map(payload, messages)], self.limits.bulk_bytes
        if max(sizes) > limit or has_commit(messages):
            large, small = list[PeerMessage](), list[PeerMessage]()
            for unit in units(messages):
                is_large = self.bulk.is_open and sum(map(payload, unit)) > limit
                (large if is_large else small).extend(unit)
            if large:
                self.bulk.push(large, sum(map(payload, large)))
            messages, sizes = small, [*map(payload, small)]
        if messages:
            self.link.push(messages, sum(sizes))
        if not self.in_flight.is_empty:
            self._detector.on_requests(self.number, self._clock.now_us())

    def send_now(self, requests: list[PeerMessage], by_us: int) -> bool:
        """Write requests to the socket within this call, as far as it takes them.

        Returns False, and never sends them, if `by_us` is set and has passed. The time is checked
        last when the frame is encoded, so a pause of the process can hardly follow the check.
        """
        if 0 < by_us <= self._clock.now_us():
            return False
        queues = [each.outgoing for each in (self.link, self.bulk) if each.outgoing is not None]
        self.frame_by_us = by_us
        try:
            self.send(requests)
            for queue in queues:
                queue.write_now()
        except _LateFrame:
            for queue in queues:  # The frame had other messages too, which are now lost.
                queue.close()
            self.end("this node has stalled while it sent a commit")
            return False
        finally:
            self.frame_by_us = 0
        return True

    def send_calls(self, frame: peer_pb2.PeerFrame) -> None:
        """Add the waiting calls to a frame. They may be the only requests to a remote peer.

        An optional call has any peer watched, because it ends when the peer is suspected.
        """
        self.calls.fill(frame)
        if (self.is_remote or self.calls.optional) and frame.call_pieces:
            self._detector.on_requests(self.number, self._clock.now_us())
        elif not self.is_constant and (frame.call_pieces or frame.publications):
            self._detector.on_use(self.number, self._clock.now_us())

    def send_latches(self, frame: peer_pb2.PeerFrame) -> None:
        """Add the waiting latch messages to a frame. A peer that then falls silent is suspected."""
        if self.latches.fill(frame):
            self._detector.on_requests(self.number, self._clock.now_us())

    @property
    def is_needed(self) -> bool:
        """Whether the peer needs heartbeats although it has no request to answer.

        A peer drops the latches of a silent node.
        """
        return self.calls.are_pending or self.pump.latches.involves(self.number)

    def redial(self) -> None:
        """Reconnect any lost stream soon, because the peer is probably reachable again."""
        self.link.redial()
        self.bulk.redial()

    def addresses(self) -> list[str]:
        """Return the addresses to dial, in order."""
        if self._is_pinned:
            return [self.listed_address]
        return self.local.identity.addresses.candidates(self.id, self.listed_address)

    def hello(self) -> bytes:
        """Return the first frame of a stream."""
        frame = self.local.headers.begin_frame(with_topology=self._is_behind)
        frame.hello.CopyFrom(self.local.handshaker.hello(self.id))
        return frame.SerializeToString()

    def on_hello(self, frame: peer_pb2.PeerFrame, sent_us: int) -> None:
        """Handle the peer's response to the handshake that this node sent at `sent_us`.

        Raises:
            BadFrame: The peer rejected this node, or this node rejects the peer.
        """
        # Nothing in the response of an outdated release, another node or a copy may take effect.
        if frame.hello.node in (self.id, "") and not is_supported(frame.hello):
            self._complain(self.local.versions.refuse(self.id, frame.hello).why)
        if frame.hello.node != self.id:
            self._complain(wrong_node(self.id, frame.hello.node), logging.WARNING)
        if why := judge(self.id, self.local.peers.newest(self.id), frame.hello):
            # The rejected process learns the reason when it connects to this node.
            self._complain(why)
        self.epoch = frame.epoch
        self.local.headers.take(frame)
        self._is_behind = self.local.handshaker.needs_topology(frame)
        if frame.hello.refused and frame.hello.final:
            self.local.handshaker.on_rejected_permanently(frame.hello.reason)
        if frame.hello.refused:
            self._on_rejected(frame.hello)
        self._rejected_since_us = None
        if self.local.installer.is_outside:
            self._complain(self.local.installer.why_isolated, logging.WARNING)
        self._logged_refusals.clear()
        self.local.handshaker.on_hello(frame.hello)
        self.local.handshaker.on_linked(frame)
        self.incarnation = frame.hello.incarnation
        self.clock.forget()
        self._note_clock(theirs_ms := frame.hello.wall_ms, frame.hello.agreed_ms)
        if theirs_ms:  # Writes with a TTL can arrive before the first heartbeat's echo.
            own_ms, now = self._clock.machine_ms(), self._clock.now_us()
            self.clock_difference.on_round_trip(now - sent_us, own_ms=own_ms, theirs_ms=theirs_ms)
            self._correct_clock(own_ms, now)

    def on_opened(self) -> None:
        """Report to the failure detector that the main stream has opened."""
        self.in_flight = InFlight()
        self.latches.clear()
        if not self.is_dropped:
            self._report(
                self._detector.on_opened(self.number, self.incarnation, self._clock.now_us())
            )

    def on_lost(self, link: Link) -> None:
        """Treat the loss of either stream as the loss of the whole link to the peer.

        It is not known which of the unanswered requests were on the lost stream.
        """
        self.publications.clear(is_stream_lost=link.is_bulk)
        self.calls.on_lost(is_stream_lost=link.is_bulk)
        if link.is_bulk:
            self.link.end()
        else:
            self._report(
                self._detector.on_lost(self.number, "connection lost", self._clock.now_us())
            )

    def on_frame(self, data: bytes) -> None:
        """Handle a frame from the peer: its topology, its heartbeat and its responses.

        Raises:
            BadFrame: The frame is malformed, or carries an invalid topology.
        """
        frame = parse_frame(data)
        self.epoch = frame.epoch
        self.local.headers.take(frame)
        if "heartbeat" in frame:
            beat = frame.heartbeat
            self.on_heartbeat(beat.wall_ms, beat.echo, beat.agreed_ms)
            if frame.heartbeat.draining:
                self._report(self._detector.on_leaving(self.number, self._clock.now_us()))
            if beat.probe_me:
                self._detector.probe(self.number, self._clock.now_us())
        if frame.publications_delivered:
            self.publications.on_delivered()
        if frame.call_pieces:
            had_optional = bool(self.calls.optional)
            self.calls.responded_us = self._clock.now_us()
            self.calls.take(frame)
            if had_optional and not self.is_remote:
                self._on_responses(())
        if "latches" in frame:
            self._on_latch_responses(frame.latches)
        replies = self.codec.replies(self.number, frame)
        if replies.writes or replies.reads or replies.forwards:
            self.pump.submit(replies)  # Submit first, because a client may be waiting.
            self._on_responses((*replies.writes, *replies.reads, *replies.forwards))
        if (background := self.codec.background_responses(self.number, frame)) is not None:
            self._on_responses(background.responses)
            self.pump.submit(background)

    def on_heartbeat(self, wall_ms: int, echo: int, agreed_ms: Sequence[int]) -> None:
        """Handle the peer's times, and its echo of a heartbeat's number if that is not 0."""
        self._note_clock(wall_ms, agreed_ms)
        if echo:
            own_ms, now = self._clock.machine_ms(), self._clock.now_us()
            if self.clock_difference.on_echo(echo, now, own_ms=own_ms, theirs_ms=wall_ms):
                self._correct_clock(own_ms, now)
            self._report(self._detector.on_echo(self.number, echo, now))
            if self.is_remote:
                self._note_round_trip()

    def _correct_clock(self, own_ms: int, now_us: int) -> None:
        """Use the clock difference that has just been measured, at these two times."""
        offset_ms = own_ms - self.clock_difference.ahead_ms - now_us // 1_000
        if self.pump.cluster_time.on_reading(self.number, offset_ms):
            self.pump.correct_clock()

    def _note_round_trip(self) -> None:
        """Report the round trip to the core if it has changed by more than a tenth."""
        measured_us = self._detector.round_trip_us(self.number)
        if measured_us and 10 * abs(measured_us - self.round_trip_us) > self.round_trip_us:
            self.round_trip_us = measured_us
            self.pump.submit(PeerRoundTrip(self.number, measured_us))

    def _on_latch_responses(self, batch: peer_pb2.LatchBatch) -> None:
        leaves = dict(zip(batch.prefixes[:], batch.leaves[:], strict=False))
        for request_id in batch.granted[:]:
            self.pump.latches.on_granted(request_id, leaves)
        for request_id in batch.refused[:]:
            self.pump.latches.on_refused(request_id)
        self._on_responses(())

    def _on_responses(self, responses: Iterable[PeerMessage]) -> None:
        self.in_flight.end(responses)
        has_more = not self.in_flight.is_empty or bool(self.calls.optional)
        self.calls.responded_us = now = self._clock.now_us()
        if changes := self._detector.on_responses(self.number, now, has_more=has_more):
            self._report(changes)
        if self.link.outgoing is not None:
            self.link.outgoing.poll()

    def begin_beat(self) -> int:
        """Return the sequence number for a heartbeat that is being sent now."""
        number = self._detector.begin_beat(self.number, now := self._clock.now_us())
        self.clock_difference.on_beat(number, now)
        return number

    def end(self, why: str) -> None:
        """End both streams. They then reconnect."""
        self._report(self._detector.on_lost(self.number, why, self._clock.now_us()))
        self.link.end()
        self.bulk.end()

    def _on_rejected(self, hello: peer_pb2.Hello) -> NoReturn:
        """Log the peer's rejection, which is a warning as long as it is likely to end by itself."""
        now = self._clock.now_us()
        # While a node joins, one side does not know the current members yet. The next handshake
        # carries the topology, or the joining node raises the alarm.
        if self._is_behind or self.local.installer.is_outside:
            self._complain(hello.reason, logging.WARNING)
        if self._rejected_since_us is None:
            self._rejected_since_us = now
        is_lasting = hello.final or now - self._rejected_since_us > _REJECTION_GRACE_US
        self._complain(hello.reason, logging.ERROR if is_lasting else logging.WARNING)

    def _complain(self, why: str, level: int = logging.ERROR) -> NoReturn:
        if (why, level) not in self._logged_refusals:
            self._logged_refusals.append((why, level))
            log.log(level, "peer_refused peer=%s why=%s", self.id, why)
        raise BadFrame(why)

    def _note_clock(self, theirs_ms: int, agreed_ms: Sequence[int]) -> None:
        agreed = tuple(agreed_ms[:AGREED_TIMES_MAX])
        news = self.clock.on_clock(theirs_ms, self._clock.now_us(), agreed) if theirs_ms else None
        if news is not None:
            self.pump.submit(news)
