"""Remembers the newest incarnation of each peer, also across restarts of this node.

Every hello reports it back to the peer, which can then detect that its store has lost writes
(kvnode.runtime.peers.rollbacks). The core also needs the feature level of a peer that is down, and
whether that peer runs in memory.
"""

from __future__ import annotations

import json
import struct

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.node import Node
from kvnode.core.ring.features import FeatureLevel
from kvnode.core.ring.topology import NodeId
from kvnode.runtime.peers.incarnations import (
    NOBODY,
    Incarnation,
    Origin,
    claim_of,
    is_returning,
    origins_after,
    unpack,
)
from kvnode.runtime.peers.remembered_levels import LEVELS, decode_levels, encode_levels
from kvnode.runtime.peers.rollbacks import EARLIER_MAX, PeerProgress
from kvnode.runtime.peers.version_gate import level_of
from kvnode.storage.port import Engine, scan_all
from kvproto import peer_pb2

_NUMBER = struct.Struct("<Q")
_PEER_START = b"peer-start/"
_ORIGINS = b"peer-origins/"
"""The prefix in Family.META of each peer's `Incarnation.origins`."""
_IN_MEMORY = b"peers-in-memory"
"""The key in Family.META of the peers' newest incarnations that run in memory."""


class KnownPeers:
    """The facts that this node has learned from its peers' hellos."""

    def __init__(self, node: Node, own_id: NodeId, engine: Engine) -> None:
        self._node, self._own_id, self._engine = node, own_id, engine
        self.progress = PeerProgress(engine)
        self._peers: dict[str, Incarnation] = {}
        self._earlier: dict[str, tuple[int, ...]] = {}
        """The incarnations that preceded each one in `_peers`, if it has sent a hello to this run.

        They are not stored. Without them, a restored peer at worst takes a new store id twice.
        """
        self._levels: dict[int, FeatureLevel] = {}
        """The feature level of each incarnation in `_peers`, if it is known."""
        self._in_memory: frozenset[int] = frozenset()
        """The incarnations in `_peers` that run in memory."""

    def load(self) -> None:
        """Load the stored facts at startup, and pass them to the core."""
        levels, in_memory = self._engine.multi_get(Family.META, [LEVELS, _IN_MEMORY])
        self._peers = known_peers(self._engine)
        self.confirm_journal()
        for member in self._node.replica.topology.members:
            if member.id in self._peers:
                self._node.proposer.on_remembered(member.number)
        if isinstance(levels, bytes):  # Unreadable levels are announced again in the handshakes.
            self._load_levels(levels)
        if isinstance(in_memory, bytes):
            self._set_in_memory(frozenset(each for (each,) in _NUMBER.iter_unpack(in_memory)))
        self.progress.load()

    def newest(self, peer: str) -> Incarnation:
        """Return the newest known incarnation of a peer."""
        return self._peers.get(peer, NOBODY)

    def earlier(self, peer: str) -> tuple[int, ...]:
        """Return the incarnations that are known to have preceded a peer's newest one."""
        return self._earlier.get(peer, ())

    def record(self, hello: peer_pb2.Hello) -> WriteBatch:
        """Record the sender of an accepted hello, and return the changes to store."""
        batch = WriteBatch()
        known, claim = self.newest(hello.node), claim_of(hello)
        if (hello.restored or is_returning(known, hello)) and claim.start <= known.start:
            # A restored or returning peer will raise its start count to this value once it learns
            # the count that we have recorded.
            claim = claim._replace(start=known.start + 1)
        if claim.incarnation != known.incarnation and claim.start > known.start:
            self._peers[hello.node] = claim = claim._replace(origins=origins_after(known, hello))
            if claim.origins != known.origins:
                origins = json.dumps(claim.origins).encode()
                batch.put(Family.META, _ORIGINS + hello.node.encode(), origins)
            batch.put(Family.META, _PEER_START + hello.node.encode(), claim.pack())
        if claim.incarnation == self.newest(hello.node).incarnation:
            self._earlier[hello.node] = tuple(hello.earlier[:EARLIER_MAX])
        self.progress.track(hello.node, hello.incarnation)
        self._remember_level(hello, batch)
        self._remember_store(hello, batch)
        return batch

    def on_topology_changed(self) -> None:
        """Pass the facts to the core again, because a peer may be a member only now."""
        self._set_in_memory(self._in_memory)
        self.confirm_journal()

    def confirm_journal(self) -> None:
        """Let the journal be served if this store has met every peer that it waits for."""
        origin = self._node.replica.journal.origin
        if not origin.is_confirmed and not self._node.replica.topology.is_planned:
            origin.on_met(self._node.replica.topology, {self._own_id, *self._peers})

    def _load_levels(self, data: bytes) -> None:
        self._levels = decode_levels(data)
        for member in self._node.replica.topology.members:
            if level := self._levels.get(self.newest(member.id).incarnation):
                self._node.peer_levels.record(member.number, level)

    def _set_in_memory(self, incarnations: frozenset[int]) -> None:
        self._in_memory = incarnations
        self._node.background.expeller.in_memory = frozenset(
            member.number
            for member in self._node.replica.topology.members
            if self.newest(member.id).incarnation in incarnations
        )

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


def is_known_peers_key(key: bytes) -> bool:
    """Return whether a key of Family.META holds peers' incarnations, levels or kinds of store."""
    return key in (LEVELS, _IN_MEMORY) or key.startswith((_PEER_START, _ORIGINS))


def known_peers(engine: Engine) -> dict[str, Incarnation]:
    """Return the newest recorded incarnation of every peer that this node has connected to."""
    found = scan_all(engine, Family.META, _PEER_START, b"peer-start0")
    peers = {key[len(_PEER_START) :].decode(): unpack(value) for key, value in found}
    for key, value in scan_all(engine, Family.META, _ORIGINS, b"peer-origins0"):
        if (peer := key[len(_ORIGINS) :].decode()) in peers:
            origins = tuple(Origin(*each) for each in json.loads(value))
            peers[peer] = peers[peer]._replace(origins=origins)
    return peers
