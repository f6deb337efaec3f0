"""A node's identity in its cluster: its incarnation, its topology, and its hello to peers.

Each run of a node is an *incarnation*. Its start number increases with every start, and every peer
remembers it. A store that has lost writes becomes unproven in two cases:

- A peer's hello reveals the loss (kvnode.runtime.peers.rollbacks).
- An empty store receives a topology in which its node already votes. No remaining peer may know its
  earlier incarnation.

If a peer reports that another incarnation holds this identity (kvnode.runtime.peers.incarnations),
the node restores its previous start number and exits. A copy that is started repeatedly therefore
never overtakes the original.

New topologies come from peers and from Paxos decisions. kvnode.runtime.peers.membership chooses a
node's first one.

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
import struct
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.jobs.rebalance.expulsion import must_restart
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
from kvnode.core.messages.events import Event, TopologyChanged
from kvnode.core.messages.journal import JournalCopy, JournalRequest
from kvnode.core.node import Node
from kvnode.core.replica.proofs import mark_all_unproven
from kvnode.core.ring.features import CURRENT_LEVEL, FeatureLevel
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvnode.core.ring.topology import FIRST_EPOCH, PLANNED_EPOCH, NodeId, Topology
from kvnode.core.versions.hlc import Timestamp
from kvnode.runtime.clock import wall_ms as this_wall_ms
from kvnode.runtime.peers.addresses import AddressBook
from kvnode.runtime.peers.codec import FORMAT, BadFrame
from kvnode.runtime.peers.incarnations import NOBODY, Incarnation, claim_of, unpack
from kvnode.runtime.peers.membership import Later, Membership, RestartRequired
from kvnode.runtime.peers.remembered_levels import LEVELS, decode_levels, encode_levels
from kvnode.runtime.peers.rollbacks import COVERED, EARLIER_MAX, PeerProgress, RollbackDetector
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import decode_topology, digest_of_owners, encode_topology
from kvnode.storage.port import (
    Engine,
    Position,
    ReadFailure,
    StorageDamaged,
    StorageError,
    StorageFull,
    StorageStalled,
    scan_all,
)
from kvproto import kv_pb2, peer_pb2

log = logging.getLogger(__name__)

_NUMBER = struct.Struct("<Q")
_OWN_START = b"start"
_PEER_START = b"peer-start/"
TOPOLOGY = b"topology"
"""The key of the current topology in Family.META."""
_IN_MEMORY = b"peers-in-memory"
"""The key in Family.META of the peers' newest incarnations that run in memory."""
_ADDRESS = b"configured-address"
"""The key in Family.META of `AddressBook.previous`."""
RETRY_S = 0.05
_BEHIND_S = 1.0
"""The most seconds to wait for a newer topology that another node or a client already has."""
_SYNC_S = 1.0
"""The most seconds for which the sync of a new topology may hold up the event loop.

A longer sync costs the node its links, so the time is enough for a disk that is only slow.
"""


class TopologyNotDurable(BadFrame):
    """A frame came too early: this node has not been able to store or sync its topology yet.

    The node must not serve the frame. In its older topology, it could count as proven for data that
    it has yet to receive, or take such data for superseded.
    """


def on_loop(delay_s: float, act: Callable[[], None]) -> object:
    """Schedule a callback on the running event loop."""
    return asyncio.get_running_loop().call_later(delay_s, act)


def new_hello(**fields: Any) -> peer_pb2.Hello:
    """Return a handshake message that announces this node's feature level to every release."""
    return peer_pb2.Hello(feature_level=CURRENT_LEVEL, votes=True, counts=True, **fields)


def level_of(hello: peer_pb2.Hello) -> FeatureLevel:
    """Return the feature level of a handshake's sender. A newer release counts as this one."""
    if hello.feature_level:
        return FeatureLevel(min(hello.feature_level, CURRENT_LEVEL))
    return FeatureLevel.V0_2 if hello.votes else FeatureLevel.V0_1


class Turns(Protocol):
    """The interface to the node's main loop (the pump, kvnode.runtime.pump)."""

    def submit(self, event: Event) -> None:
        """Queue an event for the next iteration of the main loop."""

    def fail(self, exc: BaseException) -> None:
        """Stop the node with an error."""


class NodeIdentity:
    """This node's id, current run (incarnation) and topology, and the last known run of each
    peer.
    """

    def __init__(
        self,
        node: Node,
        node_id: NodeId,
        engine: Engine,
        incarnation: int,
        *,
        place: str = "",
        is_restored: bool = False,
        meant: Collection[str] = (),
        addresses: Mapping[str, str] | None = None,
        wall_ms: Callable[[], int] = this_wall_ms,
        later: Later = on_loop,
    ) -> None:
        """Create the identity. `start_incarnation` then makes it durable.

        Args:
            node: The node's core state machine.
            node_id: This node's id.
            engine: The store.
            incarnation: A fresh number that identifies this run of the node.
            place: Identifies the machine and data directory (kvnode.runtime.peers.incarnations).
            is_restored: The operator confirms that the node's instance at another location is gone.
            meant: The initial nodes listed in cluster.key (kvnode.core.ring.bootstrap).
            addresses: The initial contents of the `AddressBook`.
            wall_ms: The wall clock.
            later: Schedules a callback after a number of seconds.
        """
        self.id = node_id
        self.follow: Callable[[], None] = lambda: None
        """Called after a newer topology has been installed."""
        self.sync: Callable[[Position, float], bool] = lambda at, _: engine.flush() >= at
        """Syncs the store up to a position, and returns whether that ended within some seconds. A
        running node replaces this with a call to its storage thread.
        """
        self.pump: Turns | None = None
        self._node = node
        self._replica = node.replica
        self.skews = node.skews
        self.propose = node.propose
        self.addresses = AddressBook(node_id, addresses or {})
        self._engine = engine
        self._call_later = later
        self._membership: Membership | None = None
        """The state of a new node that waits for its first topology; None once it has one."""
        if node.topology.is_planned:
            self._membership = Membership(
                node_id, node.topology, meant=meant, install_first=self._install_first
            )
        self._ownership = OwnershipEpochs(node.topology)
        self._logged_isolation = ""
        self._is_restarting = False
        self._is_syncing = False
        """Whether a newer topology has been written, and waits for a sync that is overdue."""
        self._followed = asyncio.Event()
        """Set whenever a newer topology has been installed."""
        self._wall_ms = wall_ms
        self.number = node.number
        self.incarnation = incarnation
        self.place = place
        self.claimed_ms = self._wall_ms()
        self._is_restored = is_restored
        self.start_number = 0
        self._rollbacks = RollbackDetector(node, incarnation)
        self.peer_progress = PeerProgress(engine)
        self._peers: dict[str, Incarnation] = {}
        self._earlier: dict[str, tuple[int, ...]] = {}
        """The incarnations that preceded each one in `_peers`, if it has sent a hello to this run.

        They are not stored. Without them, a restored peer at worst takes a new store id twice.
        """
        self._levels: dict[int, FeatureLevel] = {}
        """The feature level of each incarnation in `_peers`, if it is known."""
        self._in_memory: frozenset[int] = frozenset()
        """The incarnations in `_peers` that run in memory."""
        self._unwritten: deque[WriteBatch] = deque()
        """Metadata writes that wait for a stalled or full store to accept writes again.

        There is one for each incarnation (run of a node) that was seen in the meantime.
        """
        self._start_before: bytes | None = None
        self._is_rejected = False

    # ---- runs of a node (incarnations) and the peer handshake ----------------------------

    def start_incarnation(self) -> None:
        """Load the known runs (incarnations) of this node and its peers, and durably record this
        run.

        This must happen before the node coordinates any write.
        """
        batch = WriteBatch()
        found, levels, in_memory, address = self._engine.multi_get(
            Family.META, [_OWN_START, LEVELS, _IN_MEMORY, _ADDRESS]
        )
        if isinstance(found, ReadFailure):
            raise StorageDamaged(
                f"this node's restart counter cannot be read from its store: {found.reason}"
            )
        self._start_before = found
        previous, *incarnations = _unpack_start(found) if found is not None else (0,)
        self._peers = known_peers(self._engine)
        self._confirm_journal()
        if isinstance(levels, bytes):  # Unreadable levels are announced again in the handshakes.
            self._load_levels(levels)
        if isinstance(in_memory, bytes):
            self._set_in_memory(frozenset(each for (each,) in _NUMBER.iter_unpack(in_memory)))
        if isinstance(address, bytes):
            self.addresses.previous = address.decode()
        self.start_number = previous + 1
        self._rollbacks.start(self._engine, incarnations, batch)
        self.peer_progress.load()
        batch.put(Family.META, _OWN_START, self._packed_start())
        self._engine.write(batch)
        self._engine.flush()

    def remember_address(self) -> None:
        """Record that this node's address in cluster.toml needs no further topology change."""
        self.addresses.previous = self.addresses.own
        batch = WriteBatch()
        batch.put(Family.META, _ADDRESS, self.addresses.own.encode())
        self._write(batch)

    def _load_levels(self, data: bytes) -> None:
        self._levels = decode_levels(data)
        for member in self.topology.members:
            if level := self._levels.get(self.known_incarnation(member.id).incarnation):
                self._node.peer_levels.remember(member.number, level)

    def _set_in_memory(self, incarnations: frozenset[int]) -> None:
        self._in_memory = incarnations
        self._node.background.expeller.in_memory = frozenset(
            member.number
            for member in self.topology.members
            if self.known_incarnation(member.id).incarnation in incarnations
        )

    def on_linked(self, frame: peer_pb2.PeerFrame) -> None:
        """Record a peer's feature level and address after a handshake in either direction."""
        hello, member = frame.hello, self.topology.member(frame.hello.node)
        if self._membership is not None and frame.epoch == PLANNED_EPOCH:
            self._membership.on_new(hello.node)
        if member is not None:
            self._node.peer_levels.record(member.number, level_of(hello))
            self.addresses.on_hello(hello)

    def hello(self, to: str) -> peer_pb2.Hello:
        """Return the handshake message (hello) that this node sends to the peer `to`."""
        known, receiver = self.known_incarnation(to), self.topology.member(to)
        progress = self.peer_progress.latest(to)
        return new_hello(
            node=self.id,
            address=self.addresses.own,
            receiver=to,
            receiver_address="" if receiver is None else receiver.address,
            incarnation=self.incarnation,
            start_number=self.start_number,
            known_start=known.start,
            known_incarnation=known.incarnation,
            progress_incarnation=progress.incarnation,
            progress_turn=progress.turn,
            earlier=self._rollbacks.incarnations[1 : 1 + EARLIER_MAX],
            known_earlier=self._earlier.get(to, ()),
            wall_ms=self._wall_ms(),
            place=self.place,
            claimed_ms=self.claimed_ms,
            restored=self._is_restored,
            owners=digest_of_owners(self.topology),
            in_memory=self._node.limits.memory_store_bytes > 0,
        )

    def receiver_of(self, hello: peer_pb2.Hello) -> str:
        """Return the id of the node that a handshake is meant for.

        A release before 0.6.0 reveals that only by the incarnation that it expects.
        """
        if hello.receiver:
            return hello.receiver
        for peer, known in self._peers.items():
            if hello.known_incarnation in (known.incarnation, *self._earlier.get(peer, ())):
                return peer
        return self.id

    def needs_topology(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether this frame's sender has an older topology and needs ours in the handshake.

        A node that missed many changes or lost its disk may know none of the current members.
        """
        is_understood = level_of(frame.hello) >= FeatureLevel.TOPOLOGY_CHANGES
        return self.is_older(frame) and is_understood and not self.outdated(frame.hello)

    def outdated(self, hello: peer_pb2.Hello) -> str | None:
        """Return why the sender's kvnode version is too old for this cluster, or None if it is not.

        A version that does not support online topology changes cannot join a cluster that has had
        one. It would store and forward only part of the topology, and find nothing in the keyspaces
        created since. A version without conditional writes cannot join a cluster that uses them,
        because it would treat two Paxos proposals as siblings. A version without flushes would keep
        the flushed data forever, and one before 0.4.0 would drop the newer keyspace settings.
        """
        if level_of(hello) < FeatureLevel.V0_5 and (why := self._needs_v0_5(hello.node)):
            return why
        if level_of(hello) < FeatureLevel.V0_4 and (why := self._needs_v0_4(hello.node)):
            return why
        if level_of(hello) < FeatureLevel.V0_3 and (why := self._needs_v0_3(hello.node)):
            return why
        if level_of(hello) >= FeatureLevel.TOPOLOGY_CHANGES or self.topology.epoch <= FIRST_EPOCH:
            return None
        return (
            f"{hello.node} runs a version of kvnode that is too old for cluster "
            f"{self.topology.name}, whose topology was changed online: upgrade that node"
        )

    def outdated_since_handshake(self, number: int) -> str | None:
        """Return why a connected peer's version has become too old for this cluster, or None."""
        levels = self._node.peer_levels
        if levels.supports(number, FeatureLevel.V0_5):
            return None
        member = self.topology.by_number(number)
        peer = f"#{number}" if member is None else member.id
        if why := self._needs_v0_5(peer):
            return why
        if not levels.supports(number, FeatureLevel.V0_4) and (why := self._needs_v0_4(peer)):
            return why
        return None if levels.supports(number, FeatureLevel.V0_3) else self._needs_v0_3(peer)

    def _needs_v0_5(self, peer: str) -> str | None:
        """Return why a peer of an earlier version than 0.5.0 is turned away, or None."""
        if self.topology.expelled:
            return self._too_old(peer, "which has expelled a node in memory", "0.5.0")
        return None

    def _needs_v0_4(self, peer: str) -> str | None:
        """Return why a peer of an earlier version than 0.4.0 is turned away, or None."""
        if self.topology.regions:
            return self._too_old(peer, "which has regions", "0.4.0")
        if (setting := self.topology.v0_4_setting) is None:
            return None
        return self._too_old(peer, f"in which a keyspace has {setting}", "0.4.0")

    def _needs_v0_3(self, peer: str) -> str | None:
        """Return why a peer of an earlier version than 0.3.0 is turned away, or None."""
        if self.topology.has_conditional_writes:
            reason = "which uses conditional writes"
        elif self.topology.has_flushes:
            reason = "in which a keyspace was flushed"
        else:
            return None
        return self._too_old(peer, reason, "0.3.0")

    def _too_old(self, peer: str, reason: str, version: str) -> str:
        return (
            f"{peer} runs a version of kvnode that is too old for cluster {self.topology.name}, "
            f"{reason}: start that node with version {version} or later"
        )

    def dissent(self, frame: peer_pb2.PeerFrame) -> str | None:
        """Return a reason to reject a peer that disagrees on partition ownership, or None.

        If such nodes were connected, each would wrongly trust the other's answer that a key does
        not exist.
        """
        if self.is_outside:
            return self.why_isolated
        ours, theirs = digest_of_owners(self.topology), frame.hello.owners
        if frame.epoch != self.topology.epoch or theirs in (0, ours):
            return None
        return (
            f"{self.id} and {frame.hello.node} disagree on partition ownership: their "
            "cluster.toml must list the same nodes in the same order, with the same "
            "partitions, racks, weights and n, and a new cluster of more than five nodes must "
            "start with one version of kvnode"
        )

    def known(self, peer: str) -> tuple[int, int]:
        """Return the start count and the id of a peer's newest known run, or (0, 0)."""
        return self.known_incarnation(peer)[:2]

    def known_incarnation(self, peer: str) -> Incarnation:
        """Return the newest known incarnation of a peer."""
        return self._peers.get(peer, NOBODY)

    def on_hello(self, hello: peer_pb2.Hello, *, is_answer: bool = True) -> None:
        """Process a peer's handshake, which names its own run and the last run that it knows of
        ours.

        `is_answer` means that the handshake message is a response, in which the peer accepted this
        node.
        """
        if self._is_rejected:
            return  # The process is exiting, and its start count must stay rolled back.
        known, claim = self.known_incarnation(hello.node), claim_of(hello)
        if hello.restored and claim.start <= known.start:
            # A peer restored from backup will raise its start count to this value once it learns
            # the count that we have recorded.
            claim = claim._replace(start=known.start + 1)
        batch = WriteBatch()
        if claim.incarnation != known.incarnation and claim.start > known.start:
            self._peers[hello.node] = claim
            batch.put(Family.META, _PEER_START + hello.node.encode(), claim.pack())
        if claim.incarnation == self.known_incarnation(hello.node).incarnation:
            self._earlier[hello.node] = tuple(hello.earlier[:EARLIER_MAX])
        self.peer_progress.track(hello.node, hello.incarnation)
        self._remember_level(hello, batch)
        self._remember_store(hello, batch)
        if batch:
            self._write(batch)
        if hello.known_incarnation == self.incarnation and hello.known_start > self.start_number:
            # The peer has accepted this run in place of a later one, but its response was lost.
            self.start_number = hello.known_start
            self._on_rollback(hello)
        elif self._rollbacks.is_revealed_by(hello):
            self._on_rollback(hello)
        self._confirm_journal()
        # Raise our start count above the peer's record only after the peer has accepted this node.
        # Until then, another copy of this node may be running, which we must not displace.
        knows_another = hello.known_incarnation not in (0, self.incarnation)
        if is_answer and knows_another and hello.known_start >= self.start_number:
            self.start_number = hello.known_start + 1
            self._write_start(WriteBatch())

    def on_rejected_permanently(self, why: str) -> None:
        """Stop this node, because another process holds its identity.

        The stored start count is rolled back first, so that repeated starts never overtake that
        process.
        """
        self._is_rejected = True
        batch = WriteBatch()
        if self._start_before is None:
            batch.delete(Family.META, _OWN_START)
        else:
            batch.put(Family.META, _OWN_START, self._start_before)
        assert self.pump is not None
        try:
            self._engine.write(batch)
            self._engine.flush()
        except StorageError as exc:
            why = (
                f"{why} (its restart counter could not be set back, and stays "
                f"{self.start_number}: {exc})"
            )
        self.pump.fail(ServeError(why))

    def begin_frame(self, *, with_topology: bool) -> peer_pb2.PeerFrame:
        """Return a new frame for a peer. The topology is never attached before the cluster's
        bootstrap.
        """
        topology, hlc = self._replica.topology, self._node.clock.read(self._wall_ms())
        frame = peer_pb2.PeerFrame()  # Assigning fields is faster than passing them.
        frame.format, frame.cluster = FORMAT, topology.cluster_id
        frame.epoch, frame.hlc = topology.epoch, hlc
        if self._replica.durable_turn > self._rollbacks.detected_turn:
            frame.incarnation, frame.durable_turn = self.incarnation, self._replica.durable_turn
        if with_topology and not topology.is_planned:
            frame.topology.CopyFrom(encode_topology(topology))
        return frame

    def observe(self, hlc: int) -> None:
        """Advance this node's hybrid logical clock to a peer's timestamp, if that is later."""
        clock = self._node.clock
        if hlc > clock.last:
            clock.observe(Timestamp(hlc), self._wall_ms())

    def _remember_level(self, hello: peer_pb2.Hello, batch: WriteBatch) -> None:
        """Add the feature levels of the peers' newest incarnations to `batch`, if they changed."""
        known = self._levels | {hello.incarnation: level_of(hello)}
        newest = (each.incarnation for each in self._peers.values())
        if (levels := {each: known[each] for each in newest if each in known}) != self._levels:
            self._levels = levels
            batch.put(Family.META, LEVELS, encode_levels(levels))

    def _remember_store(self, hello: peer_pb2.Hello, batch: WriteBatch) -> None:
        """Add the peers' newest incarnations that run in memory to `batch`, if they changed."""
        known = self._in_memory | ({hello.incarnation} if hello.in_memory else set())
        in_memory = known & {each.incarnation for each in self._peers.values()}
        if in_memory != self._in_memory:
            self._set_in_memory(in_memory)
            batch.put(Family.META, _IN_MEMORY, b"".join(map(_NUMBER.pack, sorted(in_memory))))

    def _on_rollback(self, hello: peer_pb2.Hello) -> None:
        """Record that a peer has revealed the store to be an older copy, or wiped."""
        log.error(
            "store_is_older peer=%s knows_start=%d own_start=%d: this node's reads do not "
            "count towards quorums until anti-entropy has repaired its partitions",
            hello.node,
            hello.known_start,
            self.start_number,
        )
        batch = WriteBatch()
        self._rollbacks.on_rollback(hello, batch)
        self._write_start(batch)

    def _write_start(self, batch: WriteBatch) -> None:
        batch.put(Family.META, _OWN_START, self._packed_start())
        self._write(batch)

    def _packed_start(self) -> bytes:
        return b"".join(map(_NUMBER.pack, (self.start_number, *self._rollbacks.incarnations)))

    def _write(self, batch: WriteBatch) -> None:
        """Write a batch after any queued ones, retrying while the store is stalled or full.

        This does not sync.
        """
        self._unwritten.append(batch)
        if len(self._unwritten) == 1:
            self._write_on()

    def _write_on(self) -> None:
        while self._unwritten:
            try:
                self._engine.write(self._unwritten[0])
            except (StorageStalled, StorageFull):
                self._later(RETRY_S, self._write_on)
                return
            self._unwritten.popleft()

    # ---- topology ------------------------------------------------------------------------

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self._replica.topology

    @property
    def why_isolated(self) -> str:
        """Why this node is not part of a live cluster and serves no requests, or "" if it is."""
        if self._membership is not None:
            return self._membership.why_isolated
        if self.is_removed:
            return (
                f"{self.id} was removed from the cluster in or before topology version (epoch) "
                f"{self.topology.epoch}"
            )
        if self.number in self._replica.topology.expelled:
            return (
                f"{self.id} was expelled after a long absence, and has discarded its data: it "
                "rejoins as soon as it reaches a majority of the nodes"
            )
        return ""

    @property
    def is_removed(self) -> bool:
        """Whether this node has been removed from the cluster. It stops once most peers know
        that.
        """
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
        """Connect to the main loop (pump), in order to submit events."""
        self.pump = pump

    def start_bootstrap(self) -> None:
        """Start the bootstrap timeout. Call this when the node starts connecting to its peers."""
        if self._membership is not None:
            self._membership.begin(self._later)

    def take(self, frame: peer_pb2.PeerFrame) -> None:
        """Process the hybrid clock, the progress and the topology that a frame carries.

        Raises:
            BadFrame: The topology is invalid for this cluster.
            TopologyNotDurable: This node cannot use the frame's topology yet.
        """
        self.observe(frame.hlc)
        turns, sender = self.peer_progress.turns, frame.incarnation
        # The sender of a hello may not have received the report about its previous run yet.
        if sender in turns and frame.durable_turn > turns[sender] and "hello" not in frame:
            turns[sender] = frame.durable_turn
        is_refused = False
        if "topology" in frame and frame.topology.epoch > self._newest_epoch:
            try:
                self.install(frame.topology)
            except (ValueError, AssertionError) as exc:
                raise BadFrame("the topology is not valid for this cluster") from exc
            except (StorageStalled, StorageFull) as exc:
                is_refused = True  # Peers resend the topology when they see our older epoch.
                if not self._is_syncing:
                    log.info("topology_waits epoch=%d why=%s", frame.topology.epoch, exc)
        if (is_refused or self._is_syncing) and frame.epoch > self.topology.epoch:
            raise TopologyNotDurable(f"{self.id} is waiting for its disk to store a new topology")
        if self._membership is not None and "hello" in frame:
            self._membership.on_hello(frame.hello.node, frame.epoch)

    @property
    def _newest_epoch(self) -> int:
        """The epoch of the newest topology that was decoded, even if it is not installed yet."""
        waiting = 0 if self._membership is None else self._membership.newest_epoch
        return max(self._replica.topology.epoch, waiting)

    def is_older(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether a frame's epoch is older than this node's."""
        return frame.epoch < self._replica.topology.epoch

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
        if self._membership is not None or self.number in self.topology.expelled:
            return True
        if isinstance(request, SETTLE_REQUESTS):
            # Conflict resolution requests carry their own epoch, or are valid in any epoch.
            return False
        if isinstance(request, JournalRequest | JournalCopy):
            return False  # A journal belongs to its node, whichever partitions the node has.
        if isinstance(request, KeysUsed | EvictKeys | SpaceReport | ContactRequest):
            return False
        lines = request.lines if isinstance(request, RootsRequest) else (request,)
        return any(self._ownership.since(line.partition) > epoch for line in lines)

    def refuses(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether the reads and writes of a frame must be rejected.

        That is so if the sender uses an older topology, or if this node has none yet and would
        wrongly answer that keys do not exist, or is expelled.
        """
        is_expelled = self.number in self._replica.topology.expelled
        return self._membership is not None or is_expelled or self.is_older(frame)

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
        if self._membership is None:
            self._apply_or_restart(topology)
            return
        self._membership.on_topology_received(topology)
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
        if self._membership is None:
            return
        try:
            self._apply_or_restart(topology)
        except (StorageStalled, StorageFull):
            self._later(RETRY_S, self._membership.consider)

    def _apply_or_restart(self, topology: Topology) -> None:
        """Apply a topology in this process, or store it and restart if that is not possible."""
        if self._is_restarting:
            return  # the restarted process will receive anything newer
        if self._is_syncing:
            raise StorageStalled("the previous topology is still being synced")
        if self._is_expelled_by(topology) and not self._node.limits.memory_store_bytes:
            self._stop(
                ServeError(
                    f"{self.id} was expelled as a node in memory, so the data that it has since "
                    "stored on disk is outdated: delete its data directory, and start it again"
                )
            )
            return
        self._use_when_durable(topology, self._store(topology), _SYNC_S)

    def _is_expelled_by(self, topology: Topology) -> bool:
        """Return whether a topology voids data that this process may hold."""
        before, after = self.topology.member(self.id), topology.member(self.id)
        return self._membership is None and must_restart(before, after)

    def _stop(self, why: Exception) -> None:
        self._is_restarting = True
        assert self.pump is not None
        self.pump.fail(why)

    def _use_when_durable(self, topology: Topology, position: Position, wait_s: float) -> None:
        was_syncing, self._is_syncing = self._is_syncing, not self.sync(position, wait_s)
        if self._is_syncing:
            if not was_syncing:
                log.warning(
                    "topology_waits epoch=%d why=a disk sync does not complete", topology.epoch
                )
            self._later(RETRY_S, partial(self._use_when_durable, topology, position, 0.0))
            return
        member, partitions = topology.member(self.id), self.topology.partitions
        if self._is_expelled_by(topology):
            why = f"{self.id} was expelled after a long absence, and discards its data to rejoin"
            self._stop(RestartRequired(why))
        elif member is None or (member.number, topology.partitions) == (self.number, partitions):
            self._apply(topology)
        else:
            self._stop(RestartRequired(f"{self.id} joins {topology.name}"))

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
                self.id,
            )
            batch = WriteBatch()
            self._node.reset_store_id(self.incarnation, batch)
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
        member = topology.member(self.id)
        if self._membership is None or member is None or member.votes:
            return
        was_outside, origin = self._membership.was_outside, self._replica.journal.origin
        is_first = not origin.journal_id
        if topology.has_conditional_writes and not was_outside:
            self._node.reset_store_id(self.incarnation, batch)
        if is_first:
            may_have_entries = not was_outside and topology.partitions_of(member.number)
            witnesses = topology.next_number if may_have_entries else 0
            origin.on_first(self._node.proposer.voter.store_id, witnesses, batch)

    def _apply(self, topology: Topology) -> None:
        has_forgotten = self._has_forgotten(topology)
        self._membership = None
        self._followed.set()
        self._ownership.follow(topology)
        log.info("topology_changed epoch=%d members=%d", topology.epoch, len(topology.members))
        if topology.has_conditional_writes and not self.topology.has_conditional_writes:
            log.info("conditional_writes_enabled epoch=%d", topology.epoch)
        self._log_expulsions(topology)
        self._replica.follow(topology)
        self._set_in_memory(self._in_memory)  # A peer may be a member only now.
        self._confirm_journal()
        if self.pump is not None:
            self.pump.submit(TopologyChanged(topology))
        self.follow()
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
        member = topology.member(self.id)
        is_late = self._membership is not None and topology.epoch > FIRST_EPOCH
        return is_late and member is not None and member.votes

    def _confirm_journal(self) -> None:
        """Let the journal be served if this store has met every peer that it waits for."""
        origin = self._replica.journal.origin
        if not origin.is_confirmed and not self.topology.is_planned:
            origin.on_met(self.topology, {self.id, *self._peers})

    def _log_isolation(self) -> None:
        """Log why this node serves no requests, unless the reason is the same as last time."""
        if self._logged_isolation != self.why_isolated:
            self._logged_isolation = self.why_isolated
            log.error("alarm apart why=%s", self.why_isolated)


def is_identity_key(key: bytes) -> bool:
    """Return whether a key of Family.META holds a part of a `NodeIdentity`."""
    is_fixed = key in (_OWN_START, TOPOLOGY, LEVELS, _IN_MEMORY, COVERED, _ADDRESS)
    return is_fixed or key.startswith(_PEER_START)


def known_peers(engine: Engine) -> dict[str, Incarnation]:
    """Return the newest recorded run (incarnation) of every peer that this node has connected
    to.
    """
    found = scan_all(engine, Family.META, _PEER_START, b"peer-start0")
    return {key[len(_PEER_START) :].decode(): unpack(value) for key, value in found}


def _unpack_start(data: bytes) -> tuple[int, ...]:
    """Decode this node's stored start count and run ids. Older versions stored only one run id."""
    return tuple(number for (number,) in _NUMBER.iter_unpack(data))
