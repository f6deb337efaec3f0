"""Builds this node's hellos, and processes those of its peers.

Two nodes exchange hellos whenever one opens a stream to the other. A hello names the sender's
incarnation, and the newest incarnation of the receiver that the sender knows.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvnode.core.node import Node
from kvnode.core.ring.features import CURRENT_LEVEL
from kvnode.core.ring.topology import PLANNED_EPOCH
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.known_peers import KnownPeers
from kvnode.runtime.peers.metadata_writer import MetadataWriter
from kvnode.runtime.peers.rollbacks import EARLIER_MAX
from kvnode.runtime.peers.topology_installer import TopologyInstaller
from kvnode.runtime.peers.version_gate import is_supported, level_of
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import digest_of_owners
from kvnode.storage.port import StorageError
from kvproto import peer_pb2


def new_hello(**fields: Any) -> peer_pb2.Hello:
    """Return a handshake message that announces this node's feature level."""
    return peer_pb2.Hello(feature_level=CURRENT_LEVEL, **fields)


class Handshaker:
    """This node's side of the handshakes on incoming and outgoing streams.

    Args:
        node: The node's core.
        identity: This node's id and incarnation.
        peers: Records the senders of hellos.
        installer: Knows whether this node is a member.
        writer: Stores the changes that a hello causes.
        fail: Stops the node with an error.
        machine_ms: The machine's wall clock, without the correction.
    """

    def __init__(
        self,
        node: Node,
        identity: NodeIdentity,
        peers: KnownPeers,
        installer: TopologyInstaller,
        *,
        writer: MetadataWriter,
        fail: Callable[[BaseException], None],
        machine_ms: Callable[[], int],
    ) -> None:
        self._node, self._replica = node, node.replica
        self._identity, self._peers = identity, peers
        self._installer = installer
        self._writer, self._fail, self._machine_ms = writer, fail, machine_ms
        self._is_rejected = False

    def hello(self, to: str) -> peer_pb2.Hello:
        """Return the handshake message (hello) that this node sends to the peer `to`."""
        known, receiver = self._peers.newest(to), self._replica.topology.member(to)
        progress = self._peers.progress.latest(to)
        return new_hello(
            node=self._identity.id,
            address=self._identity.addresses.own,
            receiver=to,
            receiver_address="" if receiver is None else receiver.address,
            incarnation=self._identity.incarnation,
            start_number=self._identity.start_number,
            known_start=known.start,
            known_incarnation=known.incarnation,
            progress_incarnation=progress.incarnation,
            progress_turn=progress.turn,
            earlier=self._identity.rollbacks.incarnations[1 : 1 + EARLIER_MAX],
            known_earlier=self._peers.earlier(to),
            wall_ms=self._machine_ms(),
            place=self._identity.place,
            claimed_ms=self._identity.claimed_ms,
            restored=self._identity.is_restored,
            owners=digest_of_owners(self._replica.topology),
            in_memory=self._node.limits.memory_store_bytes > 0,
        )

    def needs_topology(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether this frame's sender has an older topology and needs ours in the handshake.

        A node that missed many changes or lost its disk may know none of the current members.
        """
        return frame.epoch < self._replica.topology.epoch and is_supported(frame.hello)

    def dissent(self, frame: peer_pb2.PeerFrame) -> str | None:
        """Return a reason to reject a peer that disagrees on partition ownership, or None.

        If such nodes were connected, each would wrongly trust the other's answer that a key does
        not exist.
        """
        if self._installer.is_outside:
            return self._installer.why_isolated
        ours, theirs = digest_of_owners(self._replica.topology), frame.hello.owners
        if frame.epoch != self._replica.topology.epoch or theirs in (0, ours):
            return None
        return (
            f"{self._identity.id} and {frame.hello.node} disagree on partition ownership: their "
            "cluster.toml must list the same nodes in the same order, with the same "
            "partitions, racks, weights and n"
        )

    def on_hello(self, hello: peer_pb2.Hello, *, is_answer: bool = True) -> None:
        """Record a peer's incarnation, and compare its knowledge of this node with the store.

        Args:
            hello: The peer's hello, which this node has accepted.
            is_answer: Whether the hello is a response, in which the peer has accepted this node.
        """
        if self._is_rejected:
            return  # The process is exiting, and its start count must stay rolled back.
        self._writer.write(self._peers.record(hello))
        self._writer.write(self._identity.detect_rollback(hello))
        self._peers.confirm_journal()
        if is_answer:
            self._writer.write(self._identity.on_accepted(hello))

    def on_linked(self, frame: peer_pb2.PeerFrame) -> None:
        """Record a peer's feature level and address after a handshake in either direction."""
        hello, member = frame.hello, self._replica.topology.member(frame.hello.node)
        if self._installer.membership is not None and frame.epoch == PLANNED_EPOCH:
            self._installer.membership.on_new(hello.node)
        if member is not None:
            self._node.peer_levels.record(member.number, level_of(hello))
            self._node.proposer.on_handshake(member.number)
            self._identity.addresses.on_hello(hello)

    def on_rejected_permanently(self, why: str) -> None:
        """Stop this node, because another process holds its identity.

        The stored start count is rolled back first, so that repeated starts never overtake that
        process.
        """
        self._is_rejected = True
        try:
            self._identity.undo_start()
        except StorageError as exc:
            why = (
                f"{why} (its restart counter could not be set back, and stays "
                f"{self._identity.start_number}: {exc})"
            )
        self._fail(ServeError(why))
