"""The outgoing links to all peers, and the polling of the failure detector.

Every node connects to every other. It sends requests and receives replies on the streams that it
opened (kvnode.runtime.peers.link), and does the reverse on those that it accepted
(kvnode.runtime.peers.inbound). The links get time from the pump's `Clock` and their streams from a
`Transport`, so the simulator runs this same code.

Invariants:
- There is one link to each other member of the current topology, and none after `stop`.
- The detector (kvnode.core.membership.liveness.detector) is polled when it asks to be, and its
  state changes reach the core in order.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from kvnode.core.membership.liveness.detector import FailureDetector, PeerStateChange
from kvnode.core.membership.liveness.disk_stall import DiskStall, can_be_spared
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.membership.liveness.symptoms import Delays
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
    PeerDown,
    PeerMessage,
    PeerResponsive,
    PeerSuspect,
    PeerUp,
)
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.partners import constantly_watched, peers_after
from kvnode.core.ring.topology import Member, NodeId, Topology
from kvnode.core.settings import Limits
from kvnode.runtime.clients.forwarding import Target
from kvnode.runtime.peers.announcements import Announcements
from kvnode.runtime.peers.calls import OutgoingCalls
from kvnode.runtime.peers.codec import PeerCodec
from kvnode.runtime.peers.link import REQUESTS, Peer
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.peers.publications import PublicationQueue
from kvnode.runtime.peers.relocation import Relocator
from kvnode.runtime.pump import Pump
from kvnode.storage.port import StorageError
from kvproto import peer_pb2

log = logging.getLogger(__name__)

_NAMES = {PeerUp: "up", PeerDown: "down", PeerSuspect: "silent", PeerResponsive: "heard"}


class Transport(Protocol):
    """Connects the outgoing links to their peers.

    For each attempt, a transport sets `Link.stream`, sends `Peer.hello`, and passes the response to
    `Peer.on_hello`. It then calls `Link.on_opened`, passes every further frame to `Peer.on_frame`,
    and finally calls `Link.on_closed`.
    """

    def connect(self, peer: Peer) -> None:
        """Connect both links to a peer, and reconnect them whenever they are lost."""

    def disconnect(self, peer: Peer) -> None:
        """End both links to a peer permanently."""

    def probe(self, address: str, node: NodeId, done: Callable[[int], None]) -> None:
        """Call `done` with the incarnation of a node that answers at an address, or with 0."""


class Links:
    """Keeps a link to every other member of the current topology.

    Args:
        local: This node as a member of its cluster.
        codec: Encodes and decodes frames.
        pump: Receives the responses and the peers' state changes, and provides the clock.
        limits: The node's limits.
        transport: Connects the links.
        reply: Sends replies to a node, on the streams that it has opened to this one.
        overrides: Replaces the topology's addresses of some peers.
        on_poll: Called after each poll, so that other periodic work can share the wake-up.
    """

    def __init__(
        self,
        local: LocalMember,
        codec: PeerCodec,
        pump: Pump,
        limits: Limits,
        *,
        transport: Transport,
        reply: Callable[[NodeNumber, list[PeerMessage]], None],
        overrides: Mapping[str, str],
        on_poll: Callable[[], None] = lambda: None,
    ) -> None:
        self._local = local
        self._codec = codec
        self._pump = pump
        self._limits = limits
        self._clock = pump.clock
        self._transport = transport
        self._reply = reply
        self._overrides = overrides
        self.peers: dict[NodeNumber, Peer] = {}
        self._on_poll = on_poll
        self.detector = FailureDetector(
            limits,
            now := self._clock.now_us(),
            is_needed=lambda node: self.peers[node].is_needed,
            can_rest=lambda: not (pump.is_busy or self.disk_stall.stalled),
            on_rescheduled=self._schedule_poll,
        )
        self._announcements = Announcements(limits, now, self._clock.machine_ms())
        self._relocator = Relocator(local, pump, transport.probe)
        self._has_quiet_peers = self._is_stopped = False
        self.disk_stall = DiskStall(limits, self._can_be_spared)
        self._wrong_clocks: frozenset[NodeNumber] = frozenset()
        """The nodes whose clocks were last logged as wrong."""
        self._poll_timer = self._clock.call_later(0, self._poll)
        local.installer.start_bootstrap()

    def follow(self, topology: Topology) -> None:
        """Add and drop links, so that there is one to each other member of the topology."""
        if self._is_stopped:
            return  # A new link would keep the stopping process from exiting.
        wanted = {member.number: member for member in topology.members}
        wanted.pop(self._local.number, None)
        for number in [number for number in self.peers if number not in wanted]:
            self._drop(number, "no longer a member")
        for number, member in wanted.items():
            address = self._overrides.get(member.id, member.address)
            known = self.peers.get(number)
            if known is not None and address not in (known.listed_address, known.address):
                self._drop(number, "its address changed")
            elif known and not known.is_remote and topology.is_remote(self._local.number, number):
                # A joining node learns its own region only when it becomes a member.
                self._drop(number, "it is in another region")
            if number not in self.peers:
                self._add(member, address)
            self.peers[number].listed_address = address
        self._relocator.start()  # A node follows its first topology once it is listening.
        constant = constantly_watched(topology, own := self._local.number)
        self.detector.follow(peers_after(topology, own), constant, self._clock.now_us())
        self._has_quiet_peers = len(constant) < len(self.peers)
        for number, peer in self.peers.items():
            peer.is_constant = number in constant
            peer.redial()
        self._pump.latches.refresh()
        self.beat()  # the heartbeat carries the new topology

    def reconnect(self, ids: Collection[str]) -> None:
        """Replace the links to these peers, whose entries in `overrides` have changed."""
        if moved := [number for number, peer in self.peers.items() if peer.id in ids]:
            for number in moved:
                self._drop(number, "its route changed")
            self.follow(self._local.topology)

    def send(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send requests and replies to a node. They are dropped if there is no link to it."""
        if REQUESTS.isdisjoint(map(type, messages)):
            self._reply(node, messages)
        elif not REQUESTS.issuperset(map(type, messages)):
            self.send(node, [one for one in messages if type(one) in REQUESTS])
            self._reply(node, [one for one in messages if type(one) not in REQUESTS])
        elif (peer := self.peers.get(node)) is not None:
            peer.send(messages)

    def send_now(self, node: NodeNumber, requests: list[PeerMessage], by_us: int) -> bool:
        """Do as `Peer.send_now`. The requests are dropped if there is no link to the node."""
        return (peer := self.peers.get(node)) is None or peer.send_now(requests, by_us)

    def publication_queues(self) -> list[PublicationQueue]:
        """Return the queues for published messages of the linked peers."""
        return [peer.publications for peer in self.peers.values() if peer.link.is_open]

    def calls_to(self, node: NodeNumber) -> OutgoingCalls | None:
        """Return the calls to a peer, if it is linked."""
        peer = self.peers.get(node)
        is_ready = peer is not None and peer.link.is_open and peer.bulk.is_open
        return peer.calls if peer is not None and is_ready else None

    def forwarding_targets(self) -> list[Target]:
        """Return the peers in this node's region that can serve its clients' calls.

        Suspicion is often brief, so suspects are the last resort. This asks the detector, because
        the core learns nothing while the store rejects writes.
        """
        able = [
            peer
            for node, peer in self.peers.items()
            if self.detector.state(node) is not PeerState.DOWN
            and not peer.is_remote
            and node not in self._local.node.skews.wrong
        ]
        healthy = [peer for peer in able if self.detector.state(peer.number) is PeerState.UP]
        return [Target(peer.id, peer.address) for peer in healthy or able]

    def delays(self) -> dict[str, Delays]:
        """Return the delays of each watched peer, by its id."""
        return {
            self.peers[node].id: Delays(health.late_echoes, health.silences)
            for node, health in self.detector.watched.items()
        }

    def avoid(self, slow: Collection[str], coordinator: Coordinator) -> None:
        """Let requests and latches avoid the peers with these ids, and no others."""
        numbers = frozenset(peer.number for peer in self.peers.values() if peer.id in slow)
        coordinator.on_slow_peers(numbers)
        self._pump.latches.on_slow_peers(numbers)

    def beat(self, nodes: Iterable[NodeNumber] | None = None) -> None:
        """Send a heartbeat to some peers, or to all. A reply carries any newer topology."""
        for node in self.peers if nodes is None else nodes:
            self.peers[node].link.beat()

    def on_heartbeat(self, sender: NodeNumber, beat: peer_pb2.Heartbeat) -> None:
        """Handle a peer's heartbeat, and its news (kvnode.runtime.peers.announcements)."""
        now = self._clock.now_us()
        if beat.silent:
            for node in beat.silent[: len(self.peers)]:
                self.detector.on_reported(node, now)
        if beat.probe_me:
            self.detector.probe(sender, now)
        self.detector.on_beat_from(sender, now)

    def on_dialled_by(self, node: NodeNumber) -> None:
        """Reconnect to a peer that has just connected to this node."""
        if (peer := self.peers.get(node)) is not None:
            peer.redial()

    def report(self, changes: list[PeerStateChange]) -> None:
        """Log the peers' state changes and submit them to the core."""
        for event, why in changes:
            peer = self.peers.get(event.node)
            name = event.node if peer is None else peer.id
            log.info("peer_%s peer=%s why=%s", _NAMES[type(event)], name, why)
            if peer is not None and type(event) in (PeerSuspect, PeerDown):
                peer.calls.on_suspected()
            if peer is not None and type(event) is PeerDown:
                peer.clock.forget()
                if peer.is_remote:  # Its silent connection is closed only much later.
                    peer.calls.on_lost(is_stream_lost=False)
            self._pump.submit(event)
            if peer is None or type(event) is PeerDown:
                self._pump.cluster_time.forget(event.node)
                self._pump.latches.on_peer_down(event.node)
            else:
                is_suspect = type(event) is PeerSuspect
                self._pump.latches.on_peer_reachable(
                    event.node, peer.latches, is_suspect=is_suspect
                )

    def stop(self) -> None:
        """End all links permanently."""
        self._is_stopped = True
        with suppress(StorageError):  # The node may be stopping because its store has failed.
            self._local.peers.progress.save(self._clock.now_us())
        self._poll_timer.cancel()
        for number in list(self.peers):
            self._drop(number, "this node is stopping")

    def _poll(self) -> None:
        """Poll the failure detectors of the peers and of the disk, execute their decisions, and
        schedule the next poll.
        """
        try:
            result = self.detector.poll(now := self._clock.now_us())
            self.report(result.changes)
            for node in result.redials:
                self.peers[node].end("silent")
            self.beat(result.beats)
            if self._has_quiet_peers:
                self._announce(result.silent, now)
            self._pump.watch_disk(self.disk_stall, now)
            if self._local.node.skews.wrong != self._wrong_clocks:
                self._log_clocks()
            self._relocator.poll()
            if now >= self._local.peers.progress.save_at:
                self._local.peers.progress.save(now)
            self._on_poll()
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._pump.fail(exc)
            return
        self._schedule_poll()

    def _schedule_poll(self) -> None:
        self._poll_timer.cancel()
        self._pump.on_busy = self.detector.resume if self.detector.is_resting else None
        if not self._is_stopped:
            delay_us = max(0, self.detector.next_poll() - self._clock.now_us())
            self._poll_timer = self._clock.call_later(delay_us / 1e6, self._poll)

    def _announce(self, silent: list[NodeNumber], now: Instant) -> None:
        if (news := self._announcements.take(silent, now, self._clock.machine_ms())) is not None:
            for number, peer in self.peers.items():
                peer.news = news if peer.link.is_open else None
                self.detector.probe(number, now)
            self.beat()

    def _can_be_spared(self) -> bool:
        def is_up(node: NodeNumber) -> bool:
            return self.detector.state(node) is not PeerState.DOWN

        return can_be_spared(self._local.topology, self._local.number, is_up)

    def _log_clocks(self) -> None:
        """Log each node whose clock has begun or ceased to count as wrong."""
        skews, topology = self._local.node.skews, self._local.topology
        before, self._wrong_clocks = self._wrong_clocks, skews.wrong
        for member in topology.members:
            if member.number in skews.wrong - before:
                how = skews.describe(member.number, topology)
                log.warning("clock_wrong node=%s why=its clock is %s", member.id, how)
            elif member.number in before - skews.wrong and skews.is_compared(member.number):
                log.info("clock_right node=%s", member.id)

    def _add(self, member: Member, address: str) -> None:
        self.peers[member.number] = peer = Peer(
            member,
            address,
            local=self._local,
            codec=self._codec,
            pump=self._pump,
            limits=self._limits,
            detector=self.detector,
            report=self.report,
            is_pinned=member.id in self._overrides,
        )
        self.detector.add(member.number, self._clock.now_us(), is_remote=peer.is_remote)
        self._transport.connect(peer)

    def _drop(self, number: NodeNumber, why: str) -> None:
        self.report(self.detector.drop(number, why, self._clock.now_us()))
        peer = self.peers.pop(number)
        peer.is_dropped = True
        self._transport.disconnect(peer)
