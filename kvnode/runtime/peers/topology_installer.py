"""Stores each new topology durably, and then applies it or restarts the process with it.

New topologies come from peers and from Paxos decisions. kvnode.runtime.peers.membership chooses a
node's first one.

An empty store becomes unproven if it receives a topology in which its node already votes, because
no remaining peer may know the node's earlier incarnation.

Invariants:
- A topology is durable on this node before it is used. The event loop waits at most `_SYNC_S` for
  that. After that time the node keeps its old topology until the sync ends, and accepts no frame
  of a newer epoch, whose requests it would judge by the wrong replicas.
- A topology that is older than the current one, or of another cluster, is never installed.
- A process keeps its member number and partition count. If a topology changes either, as when the
  node was removed and added again, the process restarts with that topology.
- A process in memory that learns of its expulsion restarts with that topology, and loses its data
  (kvnode.core.jobs.rebalance.expulsion). An expelled node accepts no data and serves no client.
- The topology alone determines what a node must discard when it gains a partition, also after a
  crash (kvnode.core.replica).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Protocol

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.jobs.rebalance.expulsion import must_restart
from kvnode.core.messages.events import Event, TopologyChanged
from kvnode.core.node import Node
from kvnode.core.replica.proofs import mark_all_unproven
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvnode.core.ring.topology import FIRST_EPOCH, Topology
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.known_peers import KnownPeers
from kvnode.runtime.peers.membership import Later, Membership, RestartRequired
from kvnode.runtime.peers.metadata_writer import RETRY_S
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import decode_topology, encode_topology
from kvnode.storage.port import Engine, Position, StorageFull, StorageStalled
from kvproto import kv_pb2

log = logging.getLogger(__name__)

TOPOLOGY = b"topology"
"""The key of the current topology in Family.META."""
_BEHIND_S = 1.0
"""The most seconds to wait for a newer topology that another node or a client already has."""
_SYNC_S = 1.0
"""The most seconds for which the sync of a new topology may hold up the event loop.

A longer sync costs the node its links, so the time is enough for a disk that is only slow.
"""


class Turns(Protocol):
    """The interface to the node's main loop (the pump, kvnode.runtime.pump)."""

    def submit(self, event: Event) -> None:
        """Queue an event for the next iteration of the main loop."""

    def fail(self, exc: BaseException) -> None:
        """Stop the node with an error."""


class TopologyInstaller:
    """Installs new topologies, and knows whether this node is a member of the current one.

    Args:
        node: The node's core.
        identity: This node's id and incarnation.
        peers: The known peers.
        engine: The store.
        pump: Receives the new topologies, and stops the node.
        sync: Syncs the store up to a position, and returns whether that ended within some seconds.
        on_installed: Called after a newer topology has been installed.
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
        on_installed: Callable[[], None],
        later: Later,
    ) -> None:
        self._node, self._replica = node, node.replica
        self._id, self._number, self._incarnation = identity.id, node.number, identity.incarnation
        self._peers, self._engine, self._pump = peers, engine, pump
        self._sync, self._on_installed, self._later = sync, on_installed, later
        self.membership: Membership | None = None
        """The state of a new node that waits for its first topology; None once it has one."""
        if node.topology.is_planned:
            self.membership = Membership(
                identity.id, node.topology, meant=identity.meant, install_first=self._install_first
            )
        self.ownership = OwnershipEpochs(node.topology)
        self._logged_isolation = ""
        self._is_restarting = False
        self.is_syncing = False
        """Whether a newer topology has been written, and waits for a sync that is overdue."""
        self._followed = asyncio.Event()
        """Set whenever a newer topology has been installed."""

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self._replica.topology

    @property
    def newest_epoch(self) -> int:
        """The epoch of the newest topology that was decoded, even if it is not installed yet."""
        waiting = 0 if self.membership is None else self.membership.newest_epoch
        return max(self._replica.topology.epoch, waiting)

    @property
    def why_isolated(self) -> str:
        """Why this node is not part of a live cluster and serves no requests, or "" if it is."""
        if self.membership is not None:
            return self.membership.why_isolated
        if self.is_removed:
            # The test kit recognizes this failure by the words "was removed".
            return (
                f"{self._id} was removed from the cluster in or before topology version (epoch) "
                f"{self.topology.epoch}"
            )
        if self._number in self._replica.topology.expelled:
            return (
                f"{self._id} was expelled after a long absence, and has discarded its data: it "
                "rejoins as soon as it reaches a majority of the nodes"
            )
        return ""

    @property
    def is_removed(self) -> bool:
        """Whether this node was removed from the cluster. It stops once most peers know that."""
        return self.membership is None and self.topology.member(self._id) is None

    @property
    def is_outside(self) -> bool:
        """Whether this is a new node that the running cluster does not list as a member."""
        return self.membership is not None and self.membership.is_outside

    def start_bootstrap(self) -> None:
        """Start the bootstrap timeout. Call this when the node starts connecting to its peers."""
        if self.membership is not None:
            self.membership.begin(self._later)

    def install(self, message: kv_pb2.Topology) -> None:
        """Install a newer topology: store it durably, then apply it to the core and the links.

        If the sync is overdue, this returns, and the topology is applied when the sync ends.

        Raises:
            ValueError, AssertionError: The topology is invalid, of another cluster, or not newer.
        """
        topology = decode_topology(message)
        if topology.cluster_id != self._replica.topology.cluster_id:
            raise ValueError("the topology belongs to another cluster")
        if topology.epoch <= self._replica.topology.epoch:
            raise ValueError(
                f"the received topology (epoch {topology.epoch}) is not newer than this "
                "node's topology"
            )
        if self.membership is None:
            self._apply_or_restart(topology)
            return
        self.membership.on_topology_received(topology)
        if self.is_outside:
            self._log_isolation()

    async def wait_for(self, epoch: int) -> None:
        """Wait until the topology has at least this epoch, or until `_BEHIND_S` seconds have
        passed.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_BEHIND_S):
                while self.topology.epoch < epoch:
                    await self.wait_for_change()

    async def wait_for_change(self) -> None:
        """Wait until the next topology has been installed."""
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

    def _install_first(self, topology: Topology) -> None:
        """Install the first topology, unless one has been installed in the meantime."""
        if self.membership is None:
            return
        try:
            self._apply_or_restart(topology)
        except (StorageStalled, StorageFull):
            self._later(RETRY_S, self.membership.consider)

    def _apply_or_restart(self, topology: Topology) -> None:
        """Apply a topology in this process, or store it and restart if that is not possible."""
        if self._is_restarting:
            return  # the restarted process will receive anything newer
        if self.is_syncing:
            raise StorageStalled("the previous topology is still being synced")
        if self._is_expelled_by(topology) and not self._node.limits.memory_store_bytes:
            self._stop(
                ServeError(
                    f"{self._id} was expelled as a node in memory, so the data that it has since "
                    "stored on disk is outdated: delete its data directory, and start it again"
                )
            )
            return
        self._use_when_durable(topology, self._store(topology), _SYNC_S)

    def _is_expelled_by(self, topology: Topology) -> bool:
        """Return whether a topology voids data that this process may hold."""
        before, after = self.topology.member(self._id), topology.member(self._id)
        return self.membership is None and must_restart(before, after)

    def _stop(self, why: Exception) -> None:
        self._is_restarting = True
        self._pump.fail(why)

    def _use_when_durable(self, topology: Topology, position: Position, wait_s: float) -> None:
        was_syncing, self.is_syncing = self.is_syncing, not self._sync(position, wait_s)
        if self.is_syncing:
            if not was_syncing:
                log.warning(
                    "topology_waits epoch=%d why=a disk sync does not complete", topology.epoch
                )
            self._later(RETRY_S, partial(self._use_when_durable, topology, position, 0.0))
            return
        member, partitions = topology.member(self._id), self.topology.partitions
        if self._is_expelled_by(topology):
            why = f"{self._id} was expelled after a long absence, and discards its data to rejoin"
            self._stop(RestartRequired(why))
        elif member is None or (member.number, topology.partitions) == (self._number, partitions):
            self._apply(topology)
        else:
            self._stop(RestartRequired(f"{self._id} joins {topology.name}"))

    def _store(self, topology: Topology) -> Position:
        """Write the topology without a sync, and return the position of that write.

        If this node is an existing member with an empty store, first mark the store as missing
        writes (unproven). A store that may have lost promises also takes a new store id.
        """
        if self._has_forgotten(topology):
            log.error(
                "store_is_new epoch=%d: %s was already a member, but its store is empty: its "
                "reads do not count towards quorums until anti-entropy has repaired its "
                "partitions",
                topology.epoch,
                self._id,
            )
            batch = WriteBatch()
            self._node.reset_store_id(self._incarnation, batch)
            mark_all_unproven(batch)
            self._engine.write(batch)  # synced together with the topology
        batch = WriteBatch()
        self._prepare_to_join(topology, batch)
        batch.put(Family.META, TOPOLOGY, encode_topology(topology).SerializeToString())
        return self._engine.write(batch)

    def _prepare_to_join(self, topology: Topology, batch: WriteBatch) -> None:
        """Choose the ids of store and journal, if this is a joining member's first topology.

        Its empty store is certainly its first only if this process was running before it was added.
        An earlier store may have accepted conditional writes, although a joining member has no vote
        on topologies. It can have journal entries only if the member has been given partitions.
        """
        member = topology.member(self._id)
        if self.membership is None or member is None or member.votes:
            return
        was_outside, origin = self.membership.was_outside, self._replica.journal.origin
        is_first = not origin.journal_id
        if topology.has_conditional_writes and not was_outside:
            self._node.reset_store_id(self._incarnation, batch)
        if is_first:
            may_have_entries = not was_outside and topology.partitions_of(member.number)
            witnesses = topology.next_number if may_have_entries else 0
            origin.on_first(self._node.proposer.voter.store_id, witnesses, batch)

    def _apply(self, topology: Topology) -> None:
        has_forgotten = self._has_forgotten(topology)
        self.membership = None
        self._followed.set()
        self.ownership.follow(topology)
        log.info("topology_changed epoch=%d members=%d", topology.epoch, len(topology.members))
        if topology.has_conditional_writes and not self.topology.has_conditional_writes:
            log.info("conditional_writes_enabled epoch=%d", topology.epoch)
        self._log_expulsions(topology)
        self._replica.follow(topology)
        self._peers.on_topology_changed()
        self._pump.submit(TopologyChanged(topology))
        self._on_installed()
        if has_forgotten:
            self._replica.mark_unproven(self._replica.proofs.owned())

    def _log_expulsions(self, topology: Topology) -> None:
        for member in topology.members:
            was_expelled = member.number in self.topology.expelled
            if member.is_expelled and not was_expelled:
                log.warning(
                    "member_expelled node=%s note=it runs in memory and has been away for too "
                    "long, so the others purge tombstones without it, and it will return empty",
                    member.id,
                )
            elif was_expelled and not member.is_expelled:
                log.info("member_readmitted node=%s note=it is empty and refills", member.id)

    def _has_forgotten(self, topology: Topology) -> bool:
        """Return whether this node has lost its data: it is an existing member, but its store is
        new.

        The handshake may not reveal this, because the peer may never have met the node's earlier
        run. The first epoch is exempt, since every store is new at bootstrap. All initial members
        were up by the first topology change.
        """
        member = topology.member(self._id)
        is_late = self.membership is not None and topology.epoch > FIRST_EPOCH
        return is_late and member is not None and member.votes

    def _log_isolation(self) -> None:
        """Log why this node serves no requests, unless the reason is the same as last time."""
        if self._logged_isolation != self.why_isolated:
            self._logged_isolation = self.why_isolated
            log.error("alarm apart why=%s", self.why_isolated)
