"""Writes and reads the header that every frame between two nodes has.

A header carries the sender's topology epoch, hybrid clock and progress, and its topology if the
receiver is behind. A request is served only if the sender has chosen its replicas by a topology
that is still valid.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvnode.core.messages.background import (
    SETTLE_REQUESTS,
    BackgroundRequest,
    BackgroundRequests,
    BackgroundResponse,
    ContactRequest,
    EvictKeys,
    KeysUsed,
    RootsRequest,
    SpaceReport,
    refuse,
)
from kvnode.core.messages.journal import JournalCopy, JournalRequest
from kvnode.core.node import Node
from kvnode.core.versions.hlc import Timestamp
from kvnode.runtime.peers.codec import FORMAT, BadFrame
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.rollbacks import PeerProgress
from kvnode.runtime.peers.topology_installer import TopologyInstaller
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.port import StorageFull, StorageStalled
from kvproto import peer_pb2

log = logging.getLogger(__name__)


class TopologyNotDurable(BadFrame):
    """A frame came too early: this node has not been able to store or sync its topology yet.

    The node must not serve the frame. In its older topology, it could count as proven for data that
    it has yet to receive, or take such data for superseded.
    """


class FrameHeaders:
    """Fills in the headers of outgoing frames, and acts on those of incoming frames."""

    def __init__(
        self,
        node: Node,
        identity: NodeIdentity,
        progress: PeerProgress,
        installer: TopologyInstaller,
        wall_ms: Callable[[], int],
    ) -> None:
        self._node, self._replica = node, node.replica
        self._id, self._number, self._incarnation = identity.id, node.number, identity.incarnation
        self._rollbacks, self._progress = identity.rollbacks, progress
        self._installer, self._wall_ms = installer, wall_ms

    def begin_frame(self, *, with_topology: bool) -> peer_pb2.PeerFrame:
        """Return a new frame for a peer. It has no topology before the cluster's bootstrap."""
        topology, hlc = self._replica.topology, self._node.clock.read(self._wall_ms())
        frame = peer_pb2.PeerFrame()  # Assigning fields is faster than passing them.
        frame.format, frame.cluster = FORMAT, topology.cluster_id
        frame.epoch, frame.hlc = topology.epoch, hlc
        if self._replica.durable_turn > self._rollbacks.detected_turn:
            frame.incarnation, frame.durable_turn = self._incarnation, self._replica.durable_turn
        if with_topology and not topology.is_planned:
            frame.topology.CopyFrom(encode_topology(topology))
        return frame

    def observe(self, hlc: int) -> None:
        """Advance this node's hybrid logical clock to a peer's timestamp, if that is later."""
        clock = self._node.clock
        if hlc > clock.last:
            clock.observe(Timestamp(hlc), self._wall_ms())

    def take(self, frame: peer_pb2.PeerFrame) -> None:
        """Process the hybrid clock, the progress and the topology that a frame carries.

        Raises:
            BadFrame: The topology is invalid for this cluster.
            TopologyNotDurable: This node cannot use the frame's topology yet.
        """
        self.observe(frame.hlc)
        turns, sender = self._progress.turns, frame.incarnation
        # The sender of a hello may not have received the report about its previous run yet.
        if sender in turns and frame.durable_turn > turns[sender] and "hello" not in frame:
            turns[sender] = frame.durable_turn
        is_refused = False
        if "topology" in frame and frame.topology.epoch > self._installer.newest_epoch:
            try:
                self._installer.install(frame.topology)
            except (ValueError, AssertionError) as exc:
                raise BadFrame("the topology is not valid for this cluster") from exc
            except (StorageStalled, StorageFull) as exc:
                is_refused = True  # Peers resend the topology when they see our older epoch.
                if not self._installer.is_syncing:
                    log.info("topology_waits epoch=%d why=%s", frame.topology.epoch, exc)
        if (
            is_refused or self._installer.is_syncing
        ) and frame.epoch > self._replica.topology.epoch:
            raise TopologyNotDurable(f"{self._id} is waiting for its disk to store a new topology")
        if self._installer.membership is not None and "hello" in frame:
            self._installer.membership.on_hello(frame.hello.node, frame.epoch)

    def is_older(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether a frame's epoch is older than this node's."""
        return frame.epoch < self._replica.topology.epoch

    def refuses(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether the reads and writes of a frame must be rejected.

        That is so if the sender uses an older topology, or if this node has none yet and would
        wrongly answer that keys do not exist, or is expelled.
        """
        is_expelled = self._number in self._replica.topology.expelled
        return self._installer.membership is not None or is_expelled or self.is_older(frame)

    def reject_stale(
        self, frame: peer_pb2.PeerFrame, event: BackgroundRequests
    ) -> list[BackgroundResponse]:
        """Remove a frame's stale background requests (anti-entropy, scans), and return the
        rejections.

        A request is stale if its partition's replicas have changed since the frame's topology
        epoch.
        """
        if not self.refuses(frame):
            return []  # the usual case
        stale = [request for request in event.requests if self._is_stale(request, frame.epoch)]
        event.requests = [request for request in event.requests if request not in stale]
        return [response for request in stale if (response := refuse(request)) is not None]

    def _is_stale(self, request: BackgroundRequest, epoch: int) -> bool:
        if (
            self._installer.membership is not None
            or self._number in self._replica.topology.expelled
        ):
            return True
        if isinstance(request, SETTLE_REQUESTS):
            # Conflict resolution requests carry their own epoch, or are valid in any epoch.
            return False
        if isinstance(request, JournalRequest | JournalCopy):
            return False  # A journal belongs to its node, whichever partitions the node has.
        if isinstance(request, KeysUsed | EvictKeys | SpaceReport | ContactRequest):
            return False
        lines = request.lines if isinstance(request, RootsRequest) else (request,)
        return any(self._installer.ownership.since(line.partition) > epoch for line in lines)
