"""A node's identity towards its peers: its hello, its start number, and their incarnations.

Each run of a node is an *incarnation*. Its start number increases with every start, and every peer
remembers it. This detects a store that has lost writes:

- If a peer knows an incarnation of this node that the store does not, the data directory was
  restored or wiped, or a copy ran in its place. The node becomes unproven. Start numbers alone
  could not show this, because an old directory that is started often enough in isolation gets the
  higher number.
- If an empty store receives a topology in which its node already votes, the node also becomes
  unproven, because no remaining peer may know its earlier incarnation.

If a peer reports that another incarnation holds this identity (kvnode.runtime.peers.incarnations),
the node restores its previous start number and exits. A copy that is started repeatedly therefore
never overtakes the original.
"""

from __future__ import annotations

import logging
import struct
from collections import deque
from collections.abc import Callable, Collection

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.node import Node
from kvnode.core.replica.proofs import note_doubt
from kvnode.core.ring.topology import FIRST_EPOCH, PLANNED_EPOCH, NodeId, Topology
from kvnode.core.versions.hlc import Timestamp
from kvnode.runtime.clock import wall_ms as this_wall_ms
from kvnode.runtime.peers.codec import Header, new_frame
from kvnode.runtime.peers.incarnations import NOBODY, Incarnation, claim_of, unpack
from kvnode.runtime.peers.membership import Later
from kvnode.runtime.peers.topology_follower import RETRY_S, TopologyFollower, on_loop
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import digest_of_owners, encode_topology
from kvnode.storage.port import (
    Engine,
    ReadFailure,
    StorageDamaged,
    StorageError,
    StorageFull,
    StorageStalled,
)
from kvproto import peer_pb2

log = logging.getLogger(__name__)

_LIVES = 64
"""How many of its own recent incarnations a store remembers.

A peer that was away for more restarts than this makes the node unproven unnecessarily.
"""
_NUMBER = struct.Struct("<Q")
_OWN_START = b"start"
_PEER_START = b"peer-start/"


class NodeIdentity(TopologyFollower):
    """This node's id, member number, incarnation and start number, and those of its peers."""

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
        wall_ms: Callable[[], int] = this_wall_ms,
        later: Later = on_loop,
    ) -> None:
        """Make it known; `begin_life` makes it durable. `place` is as
        kvnode.runtime.peers.incarnations says, `meant` as kvnode.core.ring.bootstrap.

        With `is_restored` its operator vouches that the life known at another place is over.
        """
        super().__init__(node, node_id, engine, meant=meant, later=later)
        self._wall_ms = wall_ms
        self.number = node.number
        self.incarnation = incarnation
        self.place = place
        self.claimed_ms = self._wall_ms()
        self._is_restored = is_restored
        self.start_number = 0
        self._lives: tuple[int, ...] = (incarnation,)
        """The incarnations, newest first, whose writes this store has or knows it may lack."""
        self._peers: dict[str, Incarnation] = {}
        self._unwritten: deque[WriteBatch] = deque()
        """Batches that wait for the store to accept writes: one per incarnation seen meanwhile."""
        self._start_before: bytes | None = None
        self._opens_cursors: dict[int, bool] = {}
        """By member number, from the latest hello of each peer."""

    def begin_life(self) -> None:
        """Load the known incarnations, and durably record this one before any dot is issued."""
        batch = WriteBatch()
        found = self._engine.multi_get(Family.META, [_OWN_START])[0]
        if isinstance(found, ReadFailure):
            raise StorageDamaged(f"this node's start number cannot be read: {found.reason}")
        self._start_before = found
        previous, *lives = _unpack_start(found) if found is not None else (0,)
        self._peers = known_peers(self._engine)
        self.start_number = previous + 1
        self._lives = (self.incarnation, *lives)[:_LIVES]
        batch.put(Family.META, _OWN_START, self._packed_start())
        self._engine.write(batch)
        self._engine.flush()

    def on_linked(self, frame: peer_pb2.PeerFrame) -> None:
        """Record a peer's capabilities after a successful handshake in either direction."""
        hello, member = frame.hello, self.topology.member(frame.hello.node)
        if self._membership is not None and frame.epoch == PLANNED_EPOCH:
            self._membership.on_new(hello.node)
        if member is not None:
            self._node.agreement.on_able(member.number, is_able=hello.votes)
            self._node.coordinator.on_able_to_count(member.number, is_able=hello.counts)
            self._opens_cursors[member.number] = hello.opens_cursors

    def peers_open_cursors(self) -> bool:
        """Return whether no member is known to run a version without encrypted cursors."""
        return all(self._opens_cursors.get(each.number, True) for each in self.topology.members)

    def hello(self, to: str) -> peer_pb2.Hello:
        """Return this node's hello for the peer `to`."""
        known = self.known_life(to)
        return peer_pb2.Hello(
            node=self.id,
            incarnation=self.incarnation,
            start_number=self.start_number,
            known_start=known.start,
            known_incarnation=known.incarnation,
            wall_ms=self._wall_ms(),
            place=self.place,
            claimed_ms=self.claimed_ms,
            restored=self._is_restored,
            owners=digest_of_owners(self.topology),
            votes=True,
            counts=True,
            opens_cursors=True,
        )

    def is_news_to(self, frame: peer_pb2.PeerFrame) -> bool:
        """Return whether the next hello to this frame's sender must carry the newer topology.

        A node that missed many changes or lost its disk may know none of the current members.
        """
        return self.is_older(frame) and frame.hello.votes

    def outdated(self, hello: peer_pb2.Hello) -> str | None:
        """Return why the sender's version is too old for this cluster, or None.

        A version without topology changes cannot join a cluster that has had one. It would store
        and pass on only part of the topology, and find nothing in the keyspaces created since.
        """
        if hello.votes or self.topology.epoch <= FIRST_EPOCH:
            return None
        return (
            f"{hello.node} runs a version of kvnode that is too old for cluster "
            f"{self.topology.name}, whose topology was changed online: upgrade that node"
        )

    def dissent(self, frame: peer_pb2.PeerFrame) -> str | None:
        """Return why the sender cannot be a peer if the two disagree on ownership, or None.

        Otherwise each would trust the other's answer that a key does not exist.
        """
        if self.is_outside:
            return self.why_apart
        ours, theirs = digest_of_owners(self.topology), frame.hello.owners
        if frame.epoch != self.topology.epoch or theirs in (0, ours):
            return None
        return (
            f"{self.id} and {frame.hello.node} disagree on partition ownership: their "
            "cluster.toml must list the same nodes in the same order, with the same "
            "partitions, racks, weights and n"
        )

    def known(self, peer: str) -> tuple[int, int]:
        """Return the newest known (start number, incarnation) of a peer, or (0, 0)."""
        return self.known_life(peer)[:2]

    def known_life(self, peer: str) -> Incarnation:
        """Return the newest known incarnation of a peer."""
        return self._peers.get(peer, NOBODY)

    def on_hello(self, hello: peer_pb2.Hello, *, is_answer: bool = True) -> None:
        """Process a peer's hello: its own incarnation, and the one that it knows of this node.

        `is_answer` means that the hello is a response, in which the peer accepted this node.
        """
        known, claim = self.known_life(hello.node), claim_of(hello)
        if hello.restored and claim.start <= known.start:
            # The peer will adopt this number as soon as it learns the one known here.
            claim = claim._replace(start=known.start + 1)
        if claim.incarnation != known.incarnation and claim.start > known.start:
            self._remember(hello.node, claim)
        if hello.known_incarnation not in (0, *self._lives):
            self._admit_lost_life(hello)
        # Adopt a higher number only once the peer has accepted this node. Until then another copy
        # may be running, and knowing its number gives no right to replace it.
        knows_another = hello.known_incarnation not in (0, self.incarnation)
        if is_answer and knows_another and hello.known_start >= self.start_number:
            self.start_number = hello.known_start + 1
            self._write_start(WriteBatch())

    def on_refused_for_good(self, why: str) -> None:
        """Restore the previous start number and stop, because another incarnation has this
        identity.
        """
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
            why = f"{why} (its start number stays {self.start_number}: {exc})"
        self.pump.fail(ServeError(why))

    def header(self) -> Header:
        """Return the header for the next frame."""
        topology = self._node.topology
        return Header(topology.cluster_id, topology.epoch, self._node.clock.read(self._wall_ms()))

    def begin_frame(self, *, with_topology: bool) -> peer_pb2.PeerFrame:
        """Return a new frame for a peer. A topology that is only planned is never attached."""
        frame = new_frame(self.header())
        if with_topology and not self.topology.is_planned:
            frame.topology.CopyFrom(encode_topology(self.topology))
        return frame

    def observe(self, hlc: int) -> None:
        """Take note of a peer's clock."""
        clock = self._node.clock
        if hlc > clock.last:
            clock.observe(Timestamp(hlc), self._wall_ms())

    def _put_in_force(self, topology: Topology) -> None:
        has_forgotten = self._has_forgotten(topology)
        super()._put_in_force(topology)
        if has_forgotten:
            self._node.replica.doubt(self._node.replica.proving.owned())

    def _keep(self, topology: Topology) -> None:
        if self._has_forgotten(topology):
            log.error(
                "store_is_new epoch=%d: %s was already a member, but its store is empty: its "
                "reads do not count towards quorums until anti-entropy has repaired its "
                "partitions",
                topology.epoch,
                self.id,
            )
            batch = WriteBatch()
            self._node.agreement.begin_anew(self.incarnation, batch)
            note_doubt(batch)
            self._engine.write(batch)  # synced together with the topology
        super()._keep(topology)

    def _has_forgotten(self, topology: Topology) -> bool:
        """Return whether this store is new although its node was already a member.

        The sender of the topology may never have met the earlier incarnation, so the hello cannot
        show this. The first epoch is exempt, and all initial members were up by the first change.
        """
        member = topology.member(self.id)
        is_late = self._membership is not None and topology.epoch > FIRST_EPOCH
        return is_late and member is not None and member.votes

    def _remember(self, peer: str, life: Incarnation) -> None:
        self._peers[peer] = life
        batch = WriteBatch()
        batch.put(Family.META, _PEER_START + peer.encode(), life.pack())
        self._write(batch)

    def _admit_lost_life(self, hello: peer_pb2.Hello) -> None:
        """Mark the store unproven, because a peer knows an incarnation that the store does not."""
        log.error(
            "store_is_older peer=%s knows_start=%d own_start=%d: this node's reads do not "
            "count towards quorums until anti-entropy has repaired its partitions",
            hello.node,
            hello.known_start,
            self.start_number,
        )
        replica = self._node.replica
        batch = WriteBatch()
        # This batch marks the whole store. The next turn's batch lists the partitions.
        replica.doubt(replica.proving.owned())
        self._node.agreement.begin_anew(self.incarnation, batch)
        self._lives = (self.incarnation, hello.known_incarnation, *self._lives[1:])[:_LIVES]
        note_doubt(batch)
        self._write_start(batch)

    def _write_start(self, batch: WriteBatch) -> None:
        batch.put(Family.META, _OWN_START, self._packed_start())
        self._write(batch)

    def _packed_start(self) -> bytes:
        return b"".join(map(_NUMBER.pack, (self.start_number, *self._lives)))

    def _write(self, batch: WriteBatch) -> None:
        """Write a batch in order, retrying while the store is stalled or full. This does not
        sync.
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


def known_peers(engine: Engine) -> dict[str, Incarnation]:
    """Return the newest incarnation of each peer that this store's node has ever connected to."""
    found = engine.scan(Family.META, _PEER_START, b"peer-start0", 4_096)
    return {key[len(_PEER_START) :].decode(): unpack(value) for key, value in found}


def _unpack_start(data: bytes) -> tuple[int, ...]:
    """Return the stored start number and incarnations. Older versions stored one incarnation."""
    return tuple(number for (number,) in _NUMBER.iter_unpack(data))
