"""Builds the parts with which a running node acts as a member of its cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from kvnode.core.node import Node
from kvnode.core.ring.topology import Topology
from kvnode.runtime.clock import machine_ms as this_machine_ms
from kvnode.runtime.clock import now_us as this_now_us
from kvnode.runtime.clock import wall_ms as this_wall_ms
from kvnode.runtime.peers.frame_headers import FrameHeaders
from kvnode.runtime.peers.handshakes import Handshaker
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.known_peers import KnownPeers
from kvnode.runtime.peers.membership import Later
from kvnode.runtime.peers.metadata_writer import MetadataWriter
from kvnode.runtime.peers.topology_installer import TopologyInstaller, Turns
from kvnode.runtime.peers.version_gate import VersionGate
from kvnode.storage.port import Engine, Position, StorageError


def on_loop(delay_s: float, act: Callable[[], None]) -> object:
    """Schedule a callback on the running event loop."""
    return asyncio.get_running_loop().call_later(delay_s, act)


class LocalMember:
    """This node as a member of its cluster. All its links share these parts.

    Args:
        node: The node's core.
        identity: This node's id and incarnation, which is already durable.
        peers: The known peers, which are already loaded.
        engine: The store.
        pump: Receives the new topologies, and stops the node.
        sync: Syncs the store up to a position, and returns whether that ended within some seconds.
        on_topology: Called after a newer topology has been installed.
        wall_ms: The corrected wall clock.
        machine_ms: The machine's wall clock, which is reported to peers.
        now_us: The monotonic clock.
        later: Schedules a callback after a number of seconds.
    """

    def __init__(
        self,
        node: Node,
        identity: NodeIdentity,
        peers: KnownPeers,
        engine: Engine,
        pump: Turns,
        *,
        sync: Callable[[Position, float], bool],
        on_topology: Callable[[], None],
        wall_ms: Callable[[], int] = this_wall_ms,
        machine_ms: Callable[[], int] = this_machine_ms,
        now_us: Callable[[], int] = this_now_us,
        later: Later = on_loop,
    ) -> None:
        self.node, self.identity, self.peers = node, identity, peers
        self.id, self.number = identity.id, node.number
        self._replica, self._pump, self._call_later = node.replica, pump, later
        self._writer = MetadataWriter(engine, self._later)
        self.installer = TopologyInstaller(
            node,
            identity,
            peers,
            engine,
            pump,
            sync=sync,
            on_installed=on_topology,
            later=self._later,
        )
        self.versions = VersionGate(node, fail=pump.fail, now_us=now_us)
        self.headers = FrameHeaders(node, identity, peers.progress, self.installer, wall_ms)
        self.handshaker = Handshaker(
            node,
            identity,
            peers,
            self.installer,
            writer=self._writer,
            fail=pump.fail,
            machine_ms=machine_ms,
        )

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self._replica.topology

    def remember_address(self) -> None:
        """Store that this node's address in cluster.toml needs no further topology change."""
        self._writer.write(self.identity.remember_address())

    def _later(self, delay_s: float, act: Callable[[], None]) -> None:
        self._call_later(delay_s, partial(self._try, act))

    def _try(self, act: Callable[[], None]) -> None:
        """Run a deferred action. It has no caller, so a storage error stops the node."""
        try:
            act()
        except StorageError as exc:
            self._pump.fail(exc)
