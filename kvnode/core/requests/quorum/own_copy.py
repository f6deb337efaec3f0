"""Decides when this node's copy of a key is what a command's quorum read would return.

A command takes its latches at a majority of each key's replicas. A peer sends with its grant the
leaf of its hash tree that covers the key. If that leaf equals this node's, the two replicas hold
the same records, and the command can read them here without a message.

Invariants:
- A replica's leaf is compared only if a quorum read would count its response, its tree is valid,
  and the key's records are durable.
- A record is read here only if it has not changed since the latch was requested. That includes a
  write which this node has coordinated without storing it.
- The two replicas meet all quorums of the read.

See docs/internals/redis.md.
"""

from __future__ import annotations

from kvnode.core.base.leaf_match import PREFIX_BYTES, PREFIX_SHIFT, ChangeLog, LeafMatch
from kvnode.core.keys import Partition, StorageKey, partition_of_key
from kvnode.core.messages.events import ClientGet
from kvnode.core.messages.scans import ClientList
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.direct import DirectReader
from kvnode.core.ring.quorums import are_met, read_quorums
from kvnode.core.ring.topology import Keyspace

_N_BITS = 16
_FIRST, _BEHIND = bytes(4), b"\xff" * 5
"""Appended to a prefix, these give the bounds of its storage keys."""


class OwnCopy:
    """Compares this node's records with a peer's, and follows their changes as a RecordObserver."""

    key_mark = b""

    def __init__(self, replica: Replica, direct: DirectReader) -> None:
        self._replica, self._direct = replica, direct
        self._logs: dict[bytes, ChangeLog] = {}
        self._unsynced: set[bytes] = set()
        self._unsynced_after = -1
        """The durable turn for which `_unsynced` was computed, or -1 if it is out of date."""
        replica.observers.append(self)

    # ---- comparing -------------------------------------------------------------------------

    def leaf(self, name: str, prefix: int) -> int:
        """Return the leaf for a prefix in a keyspace, or 0 if its records here must not count.

        The epoch and n are mixed in, so that only the leaves of corresponding trees are equal.
        """
        topology, head = self._replica.topology, prefix.to_bytes(PREFIX_BYTES)
        keyspace, epoch = topology.keyspace(name), topology.epoch
        if keyspace is None or not self._counts(head + _FIRST, head + _BEHIND, keyspace, epoch):
            return 0
        leaf = self._replica.trees.leaf_at(prefix << PREFIX_SHIFT, keyspace.copies)
        if leaf is None or not self._is_durable(head):
            return 0
        return leaf ^ (epoch << _N_BITS | keyspace.copies)

    def is_equal(self, keyspace: str, prefix: int, leaf: int | None) -> bool:
        """Return whether a peer's leaf, if it has sent one, is the same as this replica's."""
        return bool(leaf) and leaf == self.leaf(keyspace, prefix)

    def _is_durable(self, head: bytes) -> bool:
        """Return whether all records with a prefix are durable."""
        replica = self._replica
        if self._unsynced_after != replica.durable_turn:
            self._unsynced = replica.unsynced_prefixes(PREFIX_BYTES)
            self._unsynced_after = replica.durable_turn
        return head not in self._unsynced

    def _counts(self, start: bytes, end: bytes, keyspace: Keyspace, epoch: int) -> bool:
        """Return whether a quorum read would count this replica's records in a range."""
        replica, first = self._replica, StorageKey(start)
        if replica.unchecked and replica.trees.partition_of(first) in replica.unchecked:
            return False
        return self._direct.is_authoritative(first, keyspace, epoch, end)

    # ---- reading ---------------------------------------------------------------------------

    def serves(self, request: ClientGet | ClientList, start: bytes, end: bytes) -> bool:
        """Return whether the local records in [start, end) can stand for a request's quorum."""
        match = request.match
        return (
            match is not None
            and not match.log.has_changed(match.since, start, end)
            and self._is_quorum(match.peer, request, StorageKey(start))
            and self._counts(start, end, request.keyspace, match.epoch)
        )

    def _is_quorum(self, peer: int, request: ClientGet | ClientList, key: StorageKey) -> bool:
        """Return whether this replica and one other are enough for a request."""
        if request.scope is None:
            return request.r <= 2
        topology, pair = self._replica.topology, (self._replica.number, peer)
        partition = partition_of_key(key, topology.partition_bits)
        return are_met(read_quorums(topology, partition, request.keyspace, request.scope), pair)

    # ---- following changes -----------------------------------------------------------------

    def watch(self, prefix: int, peer: int) -> LeafMatch:
        """Begin to follow a prefix. Return the match that holds if a peer's leaf is equal."""
        if (log := self._logs.get(name := prefix.to_bytes(PREFIX_BYTES))) is None:
            log = self._logs[name] = ChangeLog()
        log.watchers += 1
        return LeafMatch(peer, self._replica.topology.epoch, log, log.position)

    def unwatch(self, prefix: int) -> None:
        """End a `watch`."""
        log = self._logs[name := prefix.to_bytes(PREFIX_BYTES)]
        log.watchers -= 1
        if not log.watchers:
            self._logs.pop(name).add_all()

    def on_written(self, key: bytes) -> None:
        """Note that a record may have changed, here or at other replicas."""
        if self._logs and (log := self._logs.get(key[:PREFIX_BYTES])) is not None:
            log.add(key)

    def on_commit(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Note that a local record has changed."""
        self._unsynced_after = -1
        if self._logs:
            self.on_written(key)

    def on_discarded(self, key: StorageKey) -> None:
        """Note that a local record has been removed."""
        self.on_written(key)

    def on_cleared(self, partition: Partition) -> None:
        """Note that a partition's records have been removed."""
        self.invalidate_all()

    def invalidate(self, token: int) -> None:
        """End the matches of a key that another node may have changed for this one."""
        if log := self._logs.get((token >> PREFIX_SHIFT).to_bytes(PREFIX_BYTES)):
            log.add_all()

    def invalidate_all(self) -> None:
        """End all matches."""
        for log in self._logs.values():
            log.add_all()
