"""The accepting side of peer links, which receives other nodes' requests and sends the replies.

This module does no I/O, and gets the time from the pump's `Clock`. A real node carries the streams
with kvnode.runtime.peers.service, and the simulator with its virtual network.

Invariants:
- The first frame of a stream is a handshake message (hello).
- The handshake rejects a node of another cluster, a second live process with a node's id, and a
  copy of a data directory that is in use elsewhere (kvnode.runtime.peers.incarnations).
- A hello that is meant for another node, or comes from a copy or from an unsupported release
  (kvnode.runtime.peers.version_gate), changes nothing on this node.
- No request that has waited through a pause of the process runs.
- A request made under an older topology is rejected, and the reply carries the newer topology.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

from kvnode.core.constants import OVERLOADED_RETRY_MS
from kvnode.core.messages.events import (
    ClientWrite,
    ContactLost,
    ErrorCode,
    Failure,
    NodeNumber,
    Outcome,
    PeerMessage,
    PeerRequests,
    PutResult,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.messages.journal import JournalResponse
from kvnode.core.messages.scans import SliceResponse, refuse_slice
from kvnode.core.requests.quorum.refusals import refused
from kvnode.core.ring.partners import constantly_watched
from kvnode.core.ring.topology import Member
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.conditional_results import without_value
from kvnode.runtime.outbox import InFlight, Reader, ReplyQueue
from kvnode.runtime.peers import incarnations
from kvnode.runtime.peers.addresses import announced_address
from kvnode.runtime.peers.calls import (
    NO_RESPONSE,
    NOTICES_MAX,
    OVERDUE,
    IsAbandoned,
    Pieces,
    Respond,
)
from kvnode.runtime.peers.codec import BadFrame, PeerCodec, parse_frame, parse_hello
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.latches import IncomingLatches
from kvnode.runtime.peers.link import BULK, LINK, payload
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.peers.publications import Publication, decode_publications
from kvnode.runtime.peers.version_gate import is_supported
from kvnode.runtime.pump import BLOCKED, Pump
from kvnode.runtime.watchdog import CheckPause, never_paused
from kvproto import peer_pb2
from kvproto.formats.reasons import Reason
from kvproto.transport.status import Code, StreamEnded

log = logging.getLogger(__name__)

OnPublications = Callable[[Sequence[Publication], Callable[[], None]], None]
"""Delivers a batch of published messages, and then calls its second argument."""
OnCall = Callable[[bytes, Respond, IsAbandoned], object]
"""Runs a request, and passes the response to its second argument."""
_DRAIN_US = 50_000
"""After a pause, the time in which a stream's waiting frames are read, or a response is sent."""
_WAITS = 2.5
"""A peer in the same region waits for its calls for a little more than this times `silence_ms`."""


class InboundLink:
    """One accepted stream: the peer at its other end, and the queue of replies to it."""

    def __init__(
        self,
        number: NodeNumber,
        incarnation: int,
        service: InboundLinks,
        new_queue: Callable[..., ReplyQueue[PeerMessage]],
        *,
        is_bulk: bool,
    ) -> None:
        self.number = number
        self.incarnation = incarnation
        self.in_flight = InFlight()
        """The unanswered requests. Both streams of a peer share this object."""
        self.is_bulk = is_bulk
        self.received_us = service.clock.now_us()
        self.asked_us = 0
        """When the peer was asked for a heartbeat, because another process claims its id."""
        self.is_overdue = False
        """Whether the stream has lasted through a pause, and stays open only to answer calls."""
        self._running_calls, self._responded_us = 0, -_DRAIN_US
        self.needs_topology = False
        self.needs_heartbeat = False
        self.has_undelivered_batch = False
        """Whether a batch of published messages has arrived, and has not been confirmed."""
        self._needs_delivery_report = False
        self.echo = 0
        """The sequence number of the last heartbeat that was received and not yet answered."""
        self.reader: Reader | None = None
        """The stream's reader, which the transport sets."""
        self._service = service
        topology = service.local.topology
        is_remote = topology.is_remote(service.local.number, number)
        self._remote_region = topology.region_of[number] if is_remote else ""
        self._limits = service.limits.between_regions() if is_remote else service.limits
        self.outgoing = new_queue(
            self._encode,
            payload,
            # On the stream for large messages, do not delay sending in order to batch.
            lambda: 0 if is_bulk else self.in_flight.count,
            lambda: self.in_flight.response_time.ms,
            self._limits,
        )
        self.calls = Pieces(self._request_frame)
        self.latches = IncomingLatches(
            service.latches, service.clock, self._request_frame, self._end_if_silent
        )

    def push(self, messages: list[PeerMessage], size: int | None = None) -> None:
        """Queue replies. A read whose record does not fit in the queue is rejected instead.

        A peer that keeps sending requests without reading the replies loses its stream. `size` is
        the replies' total size, if it is already known.
        """
        if not (left := self.outgoing.offer(messages, size)):
            return
        self.outgoing.push([_shortened(message) for message in left])
        if self.outgoing.is_overfull:
            log.info("peer_reads_too_slowly peer=%d", self.number)
            self.end()

    def end(self) -> None:
        """End the stream even if requests are in flight. The peer then reconnects."""
        self.outgoing.close()
        self.latches.close()
        if self.reader is not None:
            self.reader.cancel()

    def on_resumed(self, seconds: float) -> None:
        """End the stream after a pause, unless the peer is still waiting for its calls."""
        self.is_overdue, self.received_us = True, self._service.clock.now_us()
        if 1_000 * seconds > (1 if self._remote_region else _WAITS) * self._limits.silence_ms:
            self.end()

    @property
    def is_answering(self) -> bool:
        """Whether a call is running, or its response may not have been sent yet."""
        is_recent = self._service.clock.now_us() - self._responded_us < _DRAIN_US
        return self._running_calls > 0 or is_recent

    def begin_call(self, call_id: int) -> Respond:
        """Return the function that takes the response to a call."""
        self._running_calls += 1
        return partial(self._respond, call_id)

    def _respond(self, call_id: int, response: bytes) -> bool:
        self._running_calls -= 1
        self._responded_us = self._service.clock.now_us()
        self.calls.respond(call_id, response)
        return not self.is_closed()

    def is_closed(self) -> bool:
        """Return whether responses can no longer be sent."""
        return self.outgoing.is_closed

    def answer_heartbeat(self) -> None:
        """Send a heartbeat reply immediately."""
        self.needs_heartbeat = True
        self.outgoing.force_frame(at_once=True)

    def ask_for_heartbeat(self) -> None:
        """Ask the peer for a sign of life, unless an earlier request is still unanswered."""
        if self.asked_us <= self.received_us:
            self.asked_us = self._service.clock.now_us()
            self.answer_heartbeat()

    def confirm_publications(self) -> None:
        """Report that the batch of published messages has been delivered."""
        self.has_undelivered_batch, self._needs_delivery_report = False, True
        self.outgoing.force_frame()

    def _request_frame(self) -> None:
        self.outgoing.force_frame()

    def _end_if_silent(self) -> float | None:
        # By this time the peer's own failure detector has given this node up.
        ends_us = self.received_us + 2_000 * self._limits.silence_ms
        if (left_us := ends_us - self._service.clock.now_us()) > 0:
            return left_us / 1e6 + 0.001
        log.info("latches_dropped peer=%d why=the peer has stopped sending", self.number)
        self.end()
        return None

    def _encode(self, messages: Any) -> bytes:
        self.in_flight.end(messages)
        frame = self._service.local.headers.begin_frame(with_topology=self.needs_topology)
        if self.needs_heartbeat:
            frame.heartbeat.wall_ms = self._service.clock.machine_ms()
            frame.heartbeat.agreed_ms.extend(self._service.agreed_times())
            frame.heartbeat.reply = True
            frame.heartbeat.echo, self.echo = self.echo, 0
            frame.heartbeat.draining = self._service.is_draining
            if self.asked_us > self.received_us:
                frame.heartbeat.probe_me = True
        if self._needs_delivery_report:
            frame.publications_delivered = True
        if self.is_bulk:
            self.calls.fill(frame)
        elif self.latches.is_due:
            self.latches.fill(frame)
        self.needs_topology = self.needs_heartbeat = self._needs_delivery_report = False
        data = self._service.codec.encode(frame, messages)
        if self._remote_region:
            self._service.codec.sent_bytes[self._remote_region] += len(data)
        return data


@dataclass(slots=True)
class Handshake:
    """A peer's hello, and the state of this node's response to it."""

    frame: peer_pb2.PeerFrame
    member: Member | None
    refusal: incarnations.ClaimRefusal | None = None
    probe: Probe | None = None
    """The probe that the transport must run before `InboundLinks.finish_handshake`, if any."""


@dataclass(slots=True, frozen=True)
class Probe:
    """A request to find out which incarnation of a member answers at the member's addresses."""

    addresses: Sequence[str]
    member: Member
    judge: Callable[..., incarnations.ClaimRefusal | None]
    """`incarnations.refusal_of`, with the arguments that were known before the probe."""


class InboundLinks:
    """The streams that peers have opened to this node.

    For each stream, a transport calls `require_room`, passes the hello to `begin_handshake`, runs
    the handshake's probe if it has one, and sends the reply from `finish_handshake`. It then calls
    `open`, passes every further frame to `take_frame`, and finally calls `close`.

    Args:
        local: This node as a member of its cluster.
        codec: Encodes and decodes frames.
        pump: Receives the requests, and provides the clock.
        limits: The node's limits.
        overrides: Replaces the topology's addresses of some peers.
        check_pause: Called before each frame is read. It calls `on_resumed` if the process has
            been paused.
        on_publications: Receives the messages that Redis clients have published on other nodes.
        on_call: Receives the other nodes' calls (kvnode.runtime.peers.calls).
        on_notice: Receives their notices, each with its sender.
        on_heartbeat: Receives each heartbeat with its sender, after it has been answered.
        on_dialled: Called with each peer that has opened a stream.
    """

    def __init__(
        self,
        local: LocalMember,
        codec: PeerCodec,
        pump: Pump,
        limits: Limits,
        *,
        overrides: Mapping[str, str] | None = None,
        check_pause: CheckPause = never_paused,
        on_publications: OnPublications = lambda _, confirm: confirm(),
        on_call: OnCall = lambda _, respond, __: respond(NO_RESPONSE),
        on_notice: Callable[[NodeNumber, bytes], None] = lambda _, __: None,
        on_heartbeat: Callable[[NodeNumber, peer_pb2.Heartbeat], None] = lambda _, __: None,
        on_dialled: Callable[[NodeNumber], None] = lambda _: None,
    ) -> None:
        self.local = local
        self.codec = codec
        self.limits = limits
        self.clock = pump.clock
        self.latches = pump.latches
        self._pump = pump
        self._check_pause = check_pause
        self._on_publications = on_publications
        self._on_call, self._on_notice = on_call, on_notice
        self._on_heartbeat, self._on_dialled = on_heartbeat, on_dialled
        self._overrides = {} if overrides is None else overrides
        self._streams: dict[tuple[NodeNumber, str], InboundLink] = {}
        self.is_draining = False

    def reply(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send replies to a node. They are dropped if it has no open stream."""
        if self._pump.tracing.open:
            self._pump.tracing.end(-node, messages)
        sizes, limit = [*map(payload, messages)], self.limits.bulk_bytes
        size = sum(sizes)
        if size > limit and max(sizes) > limit and (bulk := self._streams.get((node, BULK))):
            large_size = sum(each for each in sizes if each > limit)
            bulk.push([one for one in messages if payload(one) > limit], large_size)
            messages, size = [one for one in messages if payload(one) <= limit], size - large_size
        link = self._streams.get((node, LINK))
        if link is not None and messages:
            link.push(messages, size)

    def end_streams(self) -> None:
        """End every accepted stream, because the requests buffered in them may be arbitrarily
        old.
        """
        for accepted in list(self._streams.values()):
            accepted.end()
        self._pump.submit(ContactLost())

    def on_resumed(self, seconds: float) -> None:
        """After a pause, end every accepted stream as soon as it has answered its calls.

        A peer repeats its other requests elsewhere, but cannot repeat an unanswered call.
        """
        for accepted in list(self._streams.values()):
            accepted.on_resumed(seconds)
        self._pump.submit(ContactLost())
        if not all(each.outgoing.is_closed for each in self._streams.values()):
            self.clock.call_later(_DRAIN_US / 1e6, self._end_overdue)

    def _end_overdue(self) -> None:
        overdue = [each for each in self._streams.values() if each.is_overdue]
        busy = {each.number for each in overdue if each.is_answering}
        for accepted in overdue:
            if accepted.number not in busy:  # The end of either stream would end the peer's calls.
                accepted.end()
        if busy:
            self.clock.call_later(_DRAIN_US / 1e6, self._end_overdue)

    def broadcast_topology(self) -> None:
        """Send the new topology to every peer now, ahead of any reply that depends on it."""
        for accepted in list(self._streams.values()):
            accepted.needs_topology = True
            if not accepted.is_bulk:
                accepted.answer_heartbeat()

    def drain(self) -> None:
        """Stop accepting forwarded writes, and notify the peers so that they route around this
        node.
        """
        self.is_draining = True
        for accepted in self._streams.values():
            if not accepted.is_bulk:
                accepted.answer_heartbeat()

    def require_room(self) -> None:
        """Raise StreamEnded if the store cannot accept writes."""
        if self._pump.is_blocked:
            raise StreamEnded(Code.UNAVAILABLE, BLOCKED)

    def open(
        self, kind: str, handshake: Handshake, new_queue: Callable[..., ReplyQueue[PeerMessage]]
    ) -> InboundLink:
        """Start serving a stream whose handshake was accepted.

        Args:
            kind: `LINK` or `BULK`.
            handshake: The finished handshake.
            new_queue: Creates the queue of replies, from the arguments of `Outgoing`.

        Raises:
            StreamEnded: The store has blocked since the handshake.
        """
        assert handshake.member is not None
        number, incarnation = handshake.member.number, handshake.frame.hello.incarnation
        self.require_room()
        accepted = InboundLink(number, incarnation, self, new_queue, is_bulk=kind == BULK)
        for earlier in self._of(number):
            # End the peer's old stream of the same kind, and any streams from its previous run.
            if earlier.is_bulk == accepted.is_bulk or earlier.incarnation != incarnation:
                earlier.end()
            elif accepted.is_bulk:
                accepted.in_flight = earlier.in_flight
            else:
                earlier.in_flight = accepted.in_flight
        self._streams[number, kind] = accepted
        self._on_dialled(number)
        return accepted

    def close(self, accepted: InboundLink) -> None:
        """Forget a stream that has ended."""
        accepted.outgoing.close()
        accepted.latches.close()
        place = (accepted.number, BULK if accepted.is_bulk else LINK)
        if self._streams.get(place) is accepted:
            del self._streams[place]

    def begin_handshake(self, data: bytes) -> Handshake:
        """Handle the first frame of a stream, and decide whether its sender must be probed.

        Raises:
            BadFrame: The frame is not a valid hello.
            StreamEnded: The peer belongs to another cluster, or has another node's certificate.
        """
        frame = parse_hello(data)
        topology = self.local.topology
        if frame.cluster != topology.cluster_id:
            text = "this node belongs to another cluster"
            raise StreamEnded(Code.PERMISSION_DENIED, text, Reason.OTHER_CLUSTER)
        _require_own(frame.hello.node)
        handshake = Handshake(frame, topology.member(frame.hello.node))
        if not is_supported(frame.hello):
            handshake.refusal = self._refuse_outdated(frame.hello)
        elif (receiver := frame.hello.receiver) != self.local.id:
            why = incarnations.wrong_node(receiver, self.local.id)
            handshake.refusal = incarnations.ClaimRefusal(why, is_final=False)
        elif frame.hello.node == self.local.id:
            why = f"{receiver} is this node's own id, and this node is running"
            handshake.refusal = incarnations.ClaimRefusal(why, is_final=False)
        elif handshake.member is not None:
            handshake.probe = self._probe_for(handshake.member, frame.hello)
        return handshake

    def finish_handshake(self, handshake: Handshake, alive: int) -> bytes:
        """Accept the peer or set `handshake.refusal`, and return the encoded reply.

        Args:
            handshake: The result of `begin_handshake`.
            alive: The incarnation that answered the probe, or 0 if none did or there was no probe.

        Raises:
            BadFrame: The hello carries a topology that is invalid, or cannot be stored yet.
        """
        frame = handshake.frame
        if (probe := handshake.probe) is not None:
            beside = self._other_live_incarnation(probe.member.number, frame.hello)
            handshake.refusal = probe.judge(
                alive=alive, address=probe.member.address, beside=beside
            )
        if handshake.refusal is None:
            self.local.headers.take(frame)
            handshake.member = self.local.topology.member(frame.hello.node)
            handshake.refusal = self._check(handshake.member, frame)
        # Attach the topology if the sender's is older, so that a new node learns that the cluster
        # is running.
        reply = self.local.headers.begin_frame(
            with_topology=self.local.handshaker.needs_topology(frame)
        )
        if (refusal := handshake.refusal) is not None:
            hello = new_hello(
                node=self.local.id, refused=True, reason=refusal.why, final=refusal.is_final
            )
            reply.hello.CopyFrom(hello)
        else:
            reply.hello.CopyFrom(self.local.handshaker.hello(frame.hello.node))
            reply.hello.agreed_ms.extend(self.agreed_times())
            self.local.handshaker.on_hello(frame.hello, is_answer=False)
            self.local.handshaker.on_linked(frame)
        return reply.SerializeToString()

    def agreed_times(self) -> tuple[int, ...]:
        """Return the times on which this node has seen a majority of the clocks agree."""
        return self.local.node.skews.agreed_times(self.clock.now_us())

    def _refuse_outdated(self, hello: peer_pb2.Hello) -> incarnations.ClaimRefusal:
        refusal = self.local.versions.refuse(hello.node, hello)
        if (
            refusal.is_final
        ):  # Any other peer keeps retrying, and the outgoing link reports it once.
            log.error("peer_refused peer=%s why=%s", hello.node, refusal.why)
        return refusal

    def _check(
        self, member: Member | None, frame: peer_pb2.PeerFrame
    ) -> incarnations.ClaimRefusal | None:
        """Return the rejection of a hello whose sender does not fit the topology, or None."""
        if member is None:
            return incarnations.ClaimRefusal(
                f"{frame.hello.node!r} is not a member", is_final=False
            )
        if dissent := self.local.handshaker.dissent(frame):
            return incarnations.ClaimRefusal(dissent, is_final=False)
        return None

    def _probe_for(self, member: Member, hello: peer_pb2.Hello) -> Probe | None:
        """Return the probe that shows whether a hello comes from a copy, if it may."""
        number = member.number
        known = self.local.peers.newest(hello.node)
        is_beside = bool(self._others(number, hello))
        why = incarnations.question(
            hello.node, known, hello, is_beside=is_beside, listed=member.address
        )
        if why is None:
            return None
        topology = self.local.topology
        if is_beside and self.local.number not in constantly_watched(topology, number):
            # The connected process sends this node no regular heartbeats, so it may well be alive.
            for other in self._others(number, hello):
                if not other.is_bulk:
                    other.ask_for_heartbeat()
        addresses = self.local.identity.addresses.candidates(member.id, member.address)
        if member.id in self._overrides:
            addresses = [self._overrides[member.id]]
        elif (announced := announced_address(hello)) and announced not in addresses:
            addresses.append(announced)
        return Probe(addresses, member, partial(incarnations.refusal_of, known, hello, why))

    def _other_live_incarnation(self, number: NodeNumber, hello: peer_pb2.Hello) -> int:
        """Return the id of a different run (incarnation) of this peer that sent a frame recently,
        or that still has time to answer a request for one. Return 0 if there is none.
        """
        others = self._others(number, hello)
        # The bulk stream may be idle for hours, so use the latest frame on either stream.
        received_us = max((max(one.received_us, one.asked_us) for one in others), default=0)
        if not others or self.clock.now_us() - received_us > 1_000 * self.limits.silence_ms:
            return 0
        return others[0].incarnation

    def _others(self, number: NodeNumber, hello: peer_pb2.Hello) -> list[InboundLink]:
        """Return the open streams from other runs (incarnations) of the same peer."""
        return [one for one in self._of(number) if one.incarnation != hello.incarnation]

    def _of(self, number: NodeNumber) -> list[InboundLink]:
        """Return a peer's streams."""
        found = (self._streams.get((number, kind)) for kind in (LINK, BULK))
        return [accepted for accepted in found if accepted is not None]

    def take_frame(self, accepted: InboundLink, data: bytes) -> bool:
        """Decode a frame and submit its requests to the core.

        Returns:
            Whether reading must pause, because too many requests are waiting for the core.

        Raises:
            BadFrame: The frame is malformed.
        """
        self._check_pause()
        if accepted.outgoing.is_closed:
            return False
        frame = parse_frame(data)
        if accepted.is_overdue:
            for call_id, _ in accepted.calls.take(frame):
                self._on_call(OVERDUE, accepted.begin_call(call_id), accepted.is_closed)
            return False
        accepted.received_us = self.clock.now_us()
        self.local.headers.take(frame)
        accepted.needs_topology |= self.local.headers.is_older(frame)
        if "heartbeat" in frame:
            beat = frame.heartbeat
            accepted.echo = beat.seq
            accepted.answer_heartbeat()
            self._on_heartbeat(accepted.number, beat)
        if "writes" in frame or "reads" in frame or "forwards" in frame:
            self._take_requests(accepted, frame)
        if (
            "exchange_asks" in frame
            or "settle_asks" in frame
            or "standing" in frame
            or frame.ballots
        ):
            self._take_background_requests(accepted, frame)
        if frame.publications:
            self._take_publications(accepted, frame)
        if accepted.is_bulk:
            self._take_calls(accepted, frame)
        elif "latches" in frame:
            accepted.latches.take(frame.latches)
        return self._pump.is_crowded

    def _take_calls(self, accepted: InboundLink, frame: peer_pb2.PeerFrame) -> None:
        if len(frame.notices) > NOTICES_MAX:
            raise BadFrame(f"a frame has too many notices: {len(frame.notices):,}")
        for notice in frame.notices:
            self._on_notice(accepted.number, notice)
        for call_id, request in accepted.calls.take(frame):
            self._on_call(request, accepted.begin_call(call_id), accepted.is_closed)

    def _take_publications(self, accepted: InboundLink, frame: peer_pb2.PeerFrame) -> None:
        if accepted.has_undelivered_batch:
            raise BadFrame("published messages arrived before the previous ones were confirmed")
        accepted.has_undelivered_batch = True
        self._on_publications(decode_publications(frame), accepted.confirm_publications)

    def _take_requests(self, accepted: InboundLink, frame: peer_pb2.PeerFrame) -> None:
        """Submit a frame's replica reads, replica writes and forwarded writes, or reject them."""
        requests, failures = self.codec.requests(accepted.number, frame)
        if frame.trace:
            self._pump.tracing.on_peer_frame(accepted.number, frame)
        every = chain(requests.writes, requests.reads, requests.forwards, failures)
        accepted.in_flight.begin(every, is_bulk=accepted.is_bulk)
        if self.local.headers.refuses(frame):
            accepted.push(_refused_by_epoch(requests, frame, self.local.topology.epoch))
        else:
            if self.is_draining and requests.forwards:
                failures = [*failures, *map(_refused_by_drain, requests.forwards)]
                requests.forwards = ()
            if requests.writes or requests.reads or requests.forwards:
                self._pump.submit(requests)
        if failures:
            accepted.push(list(failures))

    def _take_background_requests(self, accepted: InboundLink, frame: peer_pb2.PeerFrame) -> None:
        """Submit a frame's background requests, Paxos messages and status report."""
        if (background := self.codec.background_requests(accepted.number, frame)) is not None:
            accepted.in_flight.begin(background.requests, is_bulk=accepted.is_bulk)
            if rejections := self.local.headers.reject_stale(frame, background):
                accepted.push([*rejections])
            if background.requests:
                self._pump.submit(background)
        for event in self.codec.control_events(accepted.number, frame):
            # No epoch check here: Paxos messages and status reports carry their own epoch.
            self._pump.submit(event)


def _require_own(node: str) -> None:
    """Raise StreamEnded unless the caller's certificate is that of the node it claims to be."""
    caller = CALLER.get()
    if not caller.is_unrestricted and caller.node != node:
        text = f"this certificate belongs to {caller.node}, not to {node}"
        log.warning("peer_refused from=%s why=%s", caller.address, text)
        raise StreamEnded(Code.PERMISSION_DENIED, text)


def _refused_by_epoch(
    requests: PeerRequests, frame: peer_pb2.PeerFrame, epoch: int
) -> list[PeerMessage]:
    """Return rejections for requests that were made under a topology that this node does not
    use.
    """
    refused, nothing = Status.REFUSED_EPOCH, Encoded(b"")
    is_stale = frame.epoch < epoch  # otherwise this node has no topology yet
    text = (
        f"the sender's topology is out of date: epoch {frame.epoch} is older than {epoch}"
        if is_stale
        else ("this node has not joined the cluster yet")
    )
    stale, none = ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED
    return [
        *(ReplicaWriteReply(one.id, refused, nothing) for one in requests.writes if one.id),
        *(ReplicaReadReply(one.id, refused, nothing, False) for one in requests.reads),
        *(Failure(one.id, stale, none, text, 0, ()) for one in requests.forwards),
    ]


def _shortened(message: PeerMessage) -> PeerMessage:
    """Return a short rejection to send instead of a reply that does not fit in the queue."""
    if isinstance(message, SliceResponse):
        return refuse_slice(message, Status.REFUSED_LOAD)
    if isinstance(message, JournalResponse):
        return JournalResponse(message.id, Status.REFUSED_LOAD, member=message.member)
    if isinstance(message, PutResult):
        why = "too many responses are waiting to be read by the node that forwarded the request"
        return without_value(message, why, OVERLOADED_RETRY_MS)
    if not isinstance(message, ReplicaReadReply):
        return message
    return ReplicaReadReply(message.id, Status.REFUSED_LOAD, Encoded(b""), False)


def _refused_by_drain(put: ClientWrite) -> Failure:
    return refused(put, ErrorCode.UNAVAILABLE, "this node is stopping")
