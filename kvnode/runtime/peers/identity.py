"""Who this node is to others, in this life: its hello, its start number, what it knows of theirs.

A start number rises with every start and is remembered by every peer. A node that is told of a life
of its own that this store knows nothing of stands on a restored or wiped folder, or a copy was let
in in its place while it was down: it is unproven. So is one whose empty store first hears of a
topology in which it has a vote: its earlier life may be known to nobody who is left. Numbers alone
do not tell: an older folder that is started often enough before it meets anybody has the higher
one. One that is told that another life holds its identity (kvnode.runtime.peers.incarnations) gives
its start number back and ends the node, so that a copy that is started again and again never
outnumbers the life that it was copied from.
Tests: tests/unit/runtime/peers/test_identity.py. Source: docs/cli.md; failures 7 and 9.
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
"""Lives of its own that a store knows by name, the newest. A peer that was away for longer has it
doubt itself in vain."""
_NUMBER = struct.Struct("<Q")
_OWN_START = b"start"
_PEER_START = b"peer-start/"


class NodeIdentity(TopologyFollower):
    """This node's name, number, incarnation and start number."""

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
        """Incarnations, newest first, whose writes this store has, or knows that it may lack."""
        self._peers: dict[str, Incarnation] = {}
        self._unwritten: deque[WriteBatch] = deque()
        """Waits for room: one for each life that began meanwhile."""
        self._start_before: bytes | None = None
        self._opens_cursors: dict[int, bool] = {}
        """By member number, from the latest hello of each peer."""

    def begin_life(self) -> None:
        """Load what is known of starts, and make this one durable before anything is issued."""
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
        """A peer whose hello this is has been let in, or has let us in."""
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
        """Return what this node says first to `to`."""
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
        """Say whether the next hello to who sent this one brings our topology: theirs is older. Who
        slept through many changes, or lost its disk, may know none of those who are members now."""
        return self.is_older(frame) and frame.hello.votes

    def outdated(self, hello: peer_pb2.Hello) -> str | None:
        """Return why who says this cannot be a peer, if it is of a version that knows of no changes
        and the cluster was changed: it would keep and tell a part of the topology, and find nothing
        in keyspaces that were made since."""
        if hello.votes or self.topology.epoch <= FIRST_EPOCH:
            return None
        return (
            f"{hello.node} runs a version of kvnode that is too old for cluster "
            f"{self.topology.name}, which was changed while it served: start it with a newer one"
        )

    def dissent(self, frame: peer_pb2.PeerFrame) -> str | None:
        """Return why who sent a hello cannot be a peer, if it takes others for owners than we do.

        Each would believe the other when it says that there is nothing under a key.
        """
        if self.is_outside:
            return self.why_apart
        ours, theirs = digest_of_owners(self.topology), frame.hello.owners
        if frame.epoch != self.topology.epoch or theirs in (0, ours):
            return None
        return (
            f"{self.id} and {frame.hello.node} disagree on who owns what: their cluster.toml must "
            "name the same nodes in the same order, and the same partitions, racks, weights and n"
        )

    def known(self, peer: str) -> tuple[int, int]:
        """Return the newest (start number, incarnation) that is known of a peer; (0, 0) if none."""
        return self.known_life(peer)[:2]

    def known_life(self, peer: str) -> Incarnation:
        """Return the newest life that is known of a peer."""
        return self._peers.get(peer, NOBODY)

    def on_hello(self, hello: peer_pb2.Hello, *, is_answer: bool = True) -> None:
        """A peer says who it is, and what it knows of us. `is_answer`: it has let us in."""
        known, claim = self.known_life(hello.node), claim_of(hello)
        if hello.restored and claim.start <= known.start:
            # The number that it will go by as soon as it hears of the one that we know.
            claim = claim._replace(start=known.start + 1)
        if claim.incarnation != known.incarnation and claim.start > known.start:
            self._remember(hello.node, claim)
        if hello.known_incarnation not in (0, *self._lives):
            self._admit_lost_life(hello)
        # Not before we are let in: a copy may live, and a number that was only heard of is no claim
        # to its place.
        knows_another = hello.known_incarnation not in (0, self.incarnation)
        if is_answer and knows_another and hello.known_start >= self.start_number:
            self.start_number = hello.known_start + 1
            self._write_start(WriteBatch())

    def on_refused_for_good(self, why: str) -> None:
        """Another life holds this identity: give the start number back, and end the node."""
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
        """Return what the next frame says of this node."""
        topology = self._node.topology
        return Header(topology.cluster_id, topology.epoch, self._node.clock.read(self._wall_ms()))

    def begin_frame(self, *, with_topology: bool) -> peer_pb2.PeerFrame:
        """Return a frame to another node. No topology is told that nobody goes by."""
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
                "store_is_new epoch=%d: %s was a member, and its store knows nothing of that: its "
                "reads do not count until its partitions have been compared with its peers'",
                topology.epoch,
                self.id,
            )
            batch = WriteBatch()
            self._node.agreement.begin_anew(self.incarnation, batch)
            note_doubt(batch)
            self._engine.write(batch)  # durable with the topology
        super()._keep(topology)

    def _has_forgotten(self, topology: Topology) -> bool:
        """Say whether this store is new, and its node was a member before: who tells it of the
        topology may never have met that life. Founders were all up at the first change."""
        member = topology.member(self.id)
        is_late = self._membership is not None and topology.epoch > FIRST_EPOCH
        return is_late and member is not None and member.votes

    def _remember(self, peer: str, life: Incarnation) -> None:
        self._peers[peer] = life
        batch = WriteBatch()
        batch.put(Family.META, _PEER_START + peer.encode(), life.pack())
        self._write(batch)

    def _admit_lost_life(self, hello: peer_pb2.Hello) -> None:
        """A peer knows a life of this node that this store does not: it is not all there was."""
        log.error(
            "store_is_older peer=%s knows_start=%d own_start=%d: this node's reads do not count "
            "until its partitions have been compared with its peers'",
            hello.node,
            hello.known_start,
            self.start_number,
        )
        replica = self._node.replica
        batch = WriteBatch()
        # Durable with this batch as a whole; the next turn's says which partitions.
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
        """Write as soon as there is room, after what waits for it; durable with whatever is synced
        next."""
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
    """Return the newest life of each peer that this store's node has ever been linked with."""
    found = engine.scan(Family.META, _PEER_START, b"peer-start0", 4_096)
    return {key[len(_PEER_START) :].decode(): unpack(value) for key, value in found}


def _unpack_start(data: bytes) -> tuple[int, ...]:
    """Return the start number and the lives that were stored; an older version kept one life."""
    return tuple(number for (number,) in _NUMBER.iter_unpack(data))
