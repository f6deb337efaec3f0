"""Installs new topologies on a node, whether they come from a peer or from a Paxos decision.

Invariants:
- A topology is durable on this node before it is used.
- A topology that is older than the current one, or of another cluster, is never installed.
- A process keeps its member number and partition count. If a topology changes either, as when the
  node was removed and added again, the process restarts with that topology.
- The topology alone determines what a node must discard when it gains a partition, also after a
  crash (kvnode.core.replica).

kvnode.runtime.peers.membership decides on a node's first topology.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Protocol

from kvnode.core.background_messages import (
    SETTLE_REQUESTS,
    BackgroundRequest,
    BackgroundRequests,
    BackgroundResponse,
    RootsRequest,
    refuse,
)
from kvnode.core.batch import Family, WriteBatch
from kvnode.core.messages import Event, TopologyChanged
from kvnode.core.node import Node
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvnode.core.ring.topology import NodeId, Topology
from kvnode.runtime.peers.codec import BadFrame
from kvnode.runtime.peers.membership import Later, Membership, RestartRequired
from kvnode.runtime.topology_codec import decode_topology, encode_topology
from kvnode.storage.port import Engine, StorageError, StorageFull, StorageStalled
from kvproto import kv_pb2, peer_pb2

log = logging.getLogger(__name__)

TOPOLOGY = b"topology"
"""The key of the current topology in Family.META."""
RETRY_S = 0.05
_BEHIND_S = 1.0
"""How long `wait_for` waits for a topology that another node or a client already knows."""


def on_loop(delay_s: float, act: Callable[[], None]) -> object:
    """Schedule a callback on the running event loop."""
    return asyncio.get_running_loop().call_later(delay_s, act)


class Turns(Protocol):
    """The interface to the pump, which runs the core's turns (kvnode.runtime.pump)."""

    on_decided: Callable[[bytes], None]

    def submit(self, event: Event) -> None:
        """Queue an event for the next turn."""

    def fail(self, exc: BaseException) -> None:
        """Stop the node with an error."""


class TopologyFollower:
    """Tracks and installs the topology of one node."""

    def __init__(
        self, node: Node, node_id: NodeId, engine: Engine, *, meant: Collection[str], later: Later
    ) -> None:
        """Args: `meant` is as kvnode.core.ring.bootstrap says; `later` does something later."""
        self.id = node_id
        self.follow: Callable[[], None] = lambda: None
        """Called after a newer topology has been installed."""
        self.pump: Turns | None = None
        self._node = node
        self._engine = engine
        self._call_later = later
        self._membership: Membership | None = None
        """Set only until the first topology is installed."""
        if node.topology.is_planned:
            self._membership = Membership(
                node_id, node.topology, meant=meant, begin_by=self._begin_by
            )
        self._rows = OwnershipEpochs(node.topology)
        self._told_apart = ""
        self._begins_anew = False
        self._followed = asyncio.Event()
        """Set whenever a newer topology has been installed."""

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self._node.topology

    @property
    def why_apart(self) -> str:
        """Why this node is not part of a live cluster and serves no requests, or "" if it is."""
        if self._membership is not None:
            return self._membership.why_apart
        return (
            (f"{self.id} was removed from the cluster in epoch {self.topology.epoch}")
            if self.is_removed
            else ""
        )

    @property
    def is_removed(self) -> bool:
        """Whether this node has been removed from the cluster. It stops once the others know."""
        return self._membership is None and self.topology.member(self.id) is None

    @property
    def is_outside(self) -> bool:
        """Whether this is a new node that the running cluster does not list as a member."""
        return self._membership is not None and self._membership.is_outside

    def _later(self, delay_s: float, act: Callable[[], None]) -> None:
        self._call_later(delay_s, partial(self._try, act))

    def _try(self, act: Callable[[], None]) -> None:
        """Run a deferred action. It has no caller to raise to, so a storage error stops the
        node.
        """
        try:
            act()
        except StorageError as exc:
            assert self.pump is not None
            self.pump.fail(exc)

    def attach(self, pump: Turns) -> None:
        """Connect to the pump, in order to submit events and receive Paxos decisions."""
        self.pump = pump
        pump.on_decided = self.on_decided

    def begin_founding(self) -> None:
        """Start the bootstrap timeout. Call this when the node starts connecting to its peers."""
        if self._membership is not None:
            self._membership.begin(self._later)

    def take(self, frame: peer_pb2.PeerFrame) -> None:
        """Process the hybrid clock and the topology that a frame carries.

        Raises:
            BadFrame: The topology is invalid for this cluster.
        """
        self.observe(frame.hlc)
        if frame.HasField("topology") and frame.topology.epoch > self._node.topology.epoch:
            try:
                self.install(frame.topology)
            except (ValueError, AssertionError) as exc:
                raise BadFrame("the topology is not valid for this cluster") from exc
            except (StorageStalled, StorageFull) as exc:
                # Peers send it again in their next reply to a frame with the older epoch.
                log.info("topology_waits epoch=%d why=%s", frame.topology.epoch, exc)
        if self._membership is not None and frame.HasField("hello"):
            self._membership.on_hello(frame.hello.node, frame.epoch)

    def is_older(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether a frame's epoch is older than this node's."""
        return frame.epoch < self._node.topology.epoch

    def refuse_void(
        self, frame: peer_pb2.PeerFrame, asks: BackgroundRequests
    ) -> list[BackgroundResponse]:
        """Remove the stale background requests of a frame, and return their rejections.

        A request is stale if its partition's owners have changed since the frame's epoch.
        """
        if self._membership is None and not self.is_older(frame):
            return []  # the usual case
        void = [ask for ask in asks.asks if self._is_void(ask, frame.epoch)]
        asks.asks = [ask for ask in asks.asks if ask not in void]
        return [tell for ask in void if (tell := refuse(ask)) is not None]

    def _is_void(self, ask: BackgroundRequest, epoch: int) -> bool:
        if self._membership is not None:
            return True
        if isinstance(ask, SETTLE_REQUESTS):
            return False  # it carries its own epoch, or is valid in any
        lines = ask.lines if isinstance(ask, RootsRequest) else (ask,)
        return any(self._rows.since(line.partition) > epoch for line in lines)

    def refuses(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether the reads and writes of a frame must be rejected.

        That is so if the sender uses an older topology, or if this node has none yet and would
        wrongly answer that keys do not exist.
        """
        return self.is_older(frame) or self._membership is not None

    def observe(self, hlc: int) -> None:
        """Take note of a peer's clock."""
        raise NotImplementedError

    def install(self, message: kv_pb2.Topology) -> None:
        """Install a newer topology: store it durably, then apply it to the core and the links.

        Raises:
            ValueError, AssertionError: The topology is invalid, of another cluster, or not newer.
        """
        topology = decode_topology(message)
        if topology.cluster_id != self._node.topology.cluster_id:
            raise ValueError("the topology belongs to another cluster")
        if topology.epoch <= self._node.topology.epoch:
            raise ValueError(f"epoch {topology.epoch} is not newer")
        if self._membership is None:
            self._go_by(topology)
            return
        self._membership.on_told(topology)
        if self.is_outside:
            self._tell_apart()

    async def wait_for(self, epoch: int) -> None:
        """Wait until this epoch or a later one is installed, but at most `_BEHIND_S`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_BEHIND_S):
                while self.topology.epoch < epoch:
                    self._followed.clear()
                    await self._followed.wait()

    def on_decided(self, data: bytes) -> None:
        """Install a topology that the members have agreed on, unless it is already outdated."""
        message = kv_pb2.Topology.FromString(data)
        if message.epoch <= self.topology.epoch:
            return
        try:
            self.install(message)
        except (StorageStalled, StorageFull):
            self._later(RETRY_S, partial(self.on_decided, data))

    def _begin_by(self, topology: Topology) -> None:
        """Install the first topology, unless one has been installed in the meantime."""
        if self._membership is None:
            return
        try:
            self._go_by(topology)
        except (StorageStalled, StorageFull):
            self._later(RETRY_S, self._membership.consider)

    def _go_by(self, topology: Topology) -> None:
        """Apply a topology in this process, or store it and restart if that is not possible."""
        if self._begins_anew:
            return  # the restarted process will receive anything newer
        member, partitions = topology.member(self.id), self.topology.partitions
        if member is None or (member.number, topology.partitions) == (
            self._node.number,
            partitions,
        ):
            self._put_in_force(topology)
            return
        self._keep(topology)
        self._begins_anew = True
        assert self.pump is not None
        self.pump.fail(RestartRequired(f"{self.id} joins {topology.name}"))

    def _keep(self, topology: Topology) -> None:
        """Store the topology durably."""
        batch = WriteBatch()
        batch.put(Family.META, TOPOLOGY, encode_topology(topology).SerializeToString())
        self._engine.write(batch)
        self._engine.flush()

    def _put_in_force(self, topology: Topology) -> None:
        self._keep(topology)
        self._membership = None
        self._followed.set()
        self._rows.follow(topology)
        log.info("topology_changed epoch=%d members=%d", topology.epoch, len(topology.members))
        self._node.replica.follow(topology)
        if self.pump is not None:
            self.pump.submit(TopologyChanged(topology))
        self.follow()

    def _tell_apart(self) -> None:
        """Log why this node serves no requests, unless the reason is the same as last time."""
        if self._told_apart != self.why_apart:
            self._told_apart = self.why_apart
            log.error("alarm apart why=%s", self.why_apart)
