"""Which topology this node goes by: it is put in force here, whoever tells of it.

Laws: none is followed before it is durable here; none that is older, or of another cluster; a
process is one member for as long as it lives: where a topology has its node under another number,
or with other partitions, it begins anew by that, as one that was removed and added again; what a
node must forget when it comes to own a partition, it finds by the topology, also after a crash
(kvnode.core.replica). Tests: tests/unit/runtime/peers/test_topology_follower.py,
tests/unit/runtime/peers/test_identity.py. Left out: whether this node is of a cluster at all
(kvnode.runtime.peers.membership), how the next topology is agreed on (kvnode.core.paxos).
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
"""In Family.META: the one that is in force."""
RETRY_S = 0.05
_BEHIND_S = 1.0
"""For a topology that somebody knows of already."""


def on_loop(delay_s: float, act: Callable[[], None]) -> object:
    """Do something later on the running loop."""
    return asyncio.get_running_loop().call_later(delay_s, act)


class Turns(Protocol):
    """What runs the node's turns (kvnode.runtime.pump)."""

    on_decided: Callable[[bytes], None]

    def submit(self, event: Event) -> None:
        """Have the next turn take this event."""

    def fail(self, exc: BaseException) -> None:
        """End the node, loudly."""


class TopologyFollower:
    """The topology of one node."""

    def __init__(
        self, node: Node, node_id: NodeId, engine: Engine, *, meant: Collection[str], later: Later
    ) -> None:
        """Args: `meant` is as kvnode.core.ring.bootstrap says; `later` does something later."""
        self.id = node_id
        self.follow: Callable[[], None] = lambda: None
        """Called when a newer topology is in force."""
        self.pump: Turns | None = None
        self._node = node
        self._engine = engine
        self._call_later = later
        self._membership: Membership | None = None
        """While no topology is in force."""
        if node.topology.is_planned:
            self._membership = Membership(
                node_id, node.topology, meant=meant, begin_by=self._begin_by
            )
        self._rows = OwnershipEpochs(node.topology)
        self._told_apart = ""
        self._begins_anew = False
        self._followed = asyncio.Event()
        """Set whenever a newer topology is in force."""

    @property
    def topology(self) -> Topology:
        """The topology in force."""
        return self._node.topology

    @property
    def why_apart(self) -> str:
        """Why this node is of no living cluster, and serves nobody; empty: it is of one."""
        if self._membership is not None:
            return self._membership.why_apart
        return f"{self.id} was removed by epoch {self.topology.epoch}" if self.is_removed else ""

    @property
    def is_removed(self) -> bool:
        """Whether its cluster has given this node up: it ends once the others know."""
        return self._membership is None and self.topology.member(self.id) is None

    @property
    def is_outside(self) -> bool:
        """Whether its cluster lives without this node."""
        return self._membership is not None and self._membership.is_outside

    def _later(self, delay_s: float, act: Callable[[], None]) -> None:
        self._call_later(delay_s, partial(self._try, act))

    def _try(self, act: Callable[[], None]) -> None:
        """Do what had to wait. Nobody else hears what it fails with: that ends the node."""
        try:
            act()
        except StorageError as exc:
            assert self.pump is not None
            self.pump.fail(exc)

    def attach(self, pump: Turns) -> None:
        """Have turns hear of what happens here, and put in force what members agree on."""
        self.pump = pump
        pump.on_decided = self.on_decided

    def begin_founding(self) -> None:
        """Links are being made: who is not heard soon need not agree that the cluster is new."""
        if self._membership is not None:
            self._membership.begin(self._later)

    def take(self, frame: peer_pb2.PeerFrame) -> None:
        """Take note of the clock, and of the topology, that a frame brings. Raises: BadFrame."""
        self.observe(frame.hlc)
        if frame.HasField("topology") and frame.topology.epoch > self._node.topology.epoch:
            try:
                self.install(frame.topology)
            except (ValueError, AssertionError) as exc:
                raise BadFrame("a topology that this cluster cannot have") from exc
            except (StorageStalled, StorageFull) as exc:
                # It comes again with the next frame that answers one of the older epoch.
                log.info("topology_waits epoch=%d why=%s", frame.topology.epoch, exc)
        if self._membership is not None and frame.HasField("hello"):
            self._membership.on_hello(frame.hello.node, frame.epoch)

    def is_older(self, frame: peer_pb2.PeerFrame) -> bool:
        """Say whether a frame is of an older epoch than this node's: its sender is told so."""
        return frame.epoch < self._node.topology.epoch

    def refuse_void(
        self, frame: peer_pb2.PeerFrame, asks: BackgroundRequests
    ) -> list[BackgroundResponse]:
        """Take out of a frame's asks what is void, and return what is said to that: whatever is of
        a partition with other owners since a later epoch."""
        if self._membership is None and not self.is_older(frame):
            return []  # nearly always
        void = [ask for ask in asks.asks if self._is_void(ask, frame.epoch)]
        asks.asks = [ask for ask in asks.asks if ask not in void]
        return [tell for ask in void if (tell := refuse(ask)) is not None]

    def _is_void(self, ask: BackgroundRequest, epoch: int) -> bool:
        if self._membership is not None:
            return True
        if isinstance(ask, SETTLE_REQUESTS):
            return False  # it names its own epoch, or holds in any
        lines = ask.lines if isinstance(ask, RootsRequest) else (ask,)
        return any(self._rows.since(line.partition) > epoch for line in lines)

    def refuses(self, frame: peer_pb2.PeerFrame) -> bool:
        """Say whether the requests of a frame are refused: its sender decides by an older topology,
        or this node has none in force, and would say of what others hold that there is nothing."""
        return self.is_older(frame) or self._membership is not None

    def observe(self, hlc: int) -> None:
        """Take note of a peer's clock."""
        raise NotImplementedError

    def install(self, message: kv_pb2.Topology) -> None:
        """Put a newer topology in force: durable first, then followed by core and links.

        Raises:
            ValueError, AssertionError: it is no topology of this cluster, or not a newer one.
        """
        topology = decode_topology(message)
        if topology.cluster_id != self._node.topology.cluster_id:
            raise ValueError("a topology of another cluster")
        if topology.epoch <= self._node.topology.epoch:
            raise ValueError(f"epoch {topology.epoch} is not newer")
        if self._membership is None:
            self._go_by(topology)
            return
        self._membership.on_told(topology)
        if self.is_outside:
            self._tell_apart()

    async def wait_for(self, epoch: int) -> None:
        """Return once a topology of this epoch, or a later one, is in force; or a moment later."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_BEHIND_S):
                while self.topology.epoch < epoch:
                    self._followed.clear()
                    await self._followed.wait()

    def on_decided(self, data: bytes) -> None:
        """Members have agreed on the next topology: put it in force, unless a newer one is."""
        message = kv_pb2.Topology.FromString(data)
        if message.epoch <= self.topology.epoch:
            return
        try:
            self.install(message)
        except (StorageStalled, StorageFull):
            self._later(RETRY_S, partial(self.on_decided, data))

    def _begin_by(self, topology: Topology) -> None:
        """Go by a first topology, unless one is in force by now."""
        if self._membership is None:
            return
        try:
            self._go_by(topology)
        except (StorageStalled, StorageFull):
            self._later(RETRY_S, self._membership.consider)

    def _go_by(self, topology: Topology) -> None:
        """Put a topology in force, here or in the next process on this store."""
        if self._begins_anew:
            return  # which hears of anything newer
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
        """Have the store know what its node goes by."""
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
        """Log why nobody is served; the same again says nothing new."""
        if self._told_apart != self.why_apart:
            self._told_apart = self.why_apart
            log.error("alarm apart why=%s", self.why_apart)
