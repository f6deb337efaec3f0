"""The fallback role: handles writes and reads for a key that this node does not own.

A fallback node merges writes as the unreachable owner would, and stores them as hints. It answers
reads from those hints. If no owner is reachable, it also coordinates a client's write, and issues
the version id (dot) itself. Unlike an owner, it casts no votes for conflict resolution and does not
update its node clock (its summary of seen writes).

Invariants:
- A write is acknowledged or returned only once it is durable.
- If a hint is damaged, the node replies that it cannot answer for the key (it abstains).
- The absence of a hint is never reported as the absence of the key.

See Dynamo (SOSP 2007), section 4.6, and docs/internals/hinted-handoff.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.constants import OWN_WRITES_MAX
from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
from kvnode.core.messages.events import (
    ClientWrite,
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.hints import Hints, HintsFull, UnreadableHint, hint_key
from kvnode.core.replica.replica import AppliedWrite, RecordLimitExceeded, Replica, UnreadableRecord
from kvnode.core.replica.sibling_limit import check_share
from kvnode.core.replica.unsynced import UnsyncedKeys
from kvnode.core.ring.counting import holders_before_drop
from kvnode.core.ring.quorums import Quorum
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import Dot, Record, Version, clashes
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.merge import accept, sync
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode, metadata_of
from kvnode.core.versions.record_size import fits, measure
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import type_of

_NOTHING = Encoded(b"")


class Fallback:
    """Acts for unreachable replicas in a sloppy quorum: stores their writes as hints, and answers
    reads from those hints.
    """

    __slots__ = ("_forgotten", "_hints", "_last_own", "_replica", "_unsynced", "is_syncing")

    def __init__(self, replica: Replica, hints: Hints) -> None:
        self._replica = replica
        self._hints = hints
        self._unsynced = UnsyncedKeys()
        self._last_own: dict[StorageKey, tuple[Timestamp, Dot]] = {}
        """For each key: the newest timestamp and the last dot of the writes that this process
        has coordinated as a fallback node. Delivered hints are deleted, so without this map a later
        write could accidentally supersede one of those earlier writes.
        """
        self._forgotten = Timestamp(0)
        """The newest timestamp of the writes that no longer fit into `_last_own`, or 0."""
        self.is_syncing = False
        """Whether some hint has been written but is not durable yet. While this is False,
        `on_synced` need not be called.
        """

    def owners_of(self, key: StorageKey) -> Sequence[NodeNumber]:
        """Return the nodes that replicate a key, including pending replicas.

        If the key's keyspace was dropped, return all owners of the partition. If the keyspace is
        unknown, return no nodes.
        """
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None and not self._replica.is_dropped(key):
            return ()
        partition = partition_of_key(key, topology.partition_bits)
        width = len(topology.owner_numbers[partition])
        return topology.holders(partition, keyspace.copies if keyspace else width)

    def active(self, nodes: Sequence[NodeNumber]) -> Sequence[NodeNumber]:
        """Return these nodes without the expelled ones."""
        return self._replica.topology.active(nodes)

    def is_dropped(self, key: StorageKey) -> bool:
        """Return whether a key's keyspace has been dropped."""
        return self._replica.is_dropped(key)

    def is_moving(self, key: StorageKey) -> bool:
        """Return whether a key's partition is moving or its keyspace's n, r or w is changing."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key)) if topology.altering else None
        if keyspace is not None and keyspace.other is not None:
            return True
        return topology.transfer(partition_of_key(key, topology.partition_bits)) is not None

    def regional_holders(self, key: StorageKey, owner: NodeNumber) -> tuple[Quorum, ...]:
        """Return the further quorums that must have a hint's record if there are regions.

        They include the global quorum, because the hint's own w may be that of one region.
        """
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None or not topology.is_multi_region:
            return ()
        owners = tuple(self.owners_of(key))
        return (Quorum(owners, keyspace.w), *holders_before_drop(topology, owners, owner))

    def names_of(self, key: StorageKey) -> list[bytes]:
        """Return the keys in the hint store under which this node may hold hints for a record's
        key.
        """
        return [hint_key(owner, key) for owner in self.owners_of(key)]

    def names_for_write(self, write: ReplicaWrite) -> list[bytes]:
        """Return the keys in the hint store that `on_write` needs."""
        others = filter(self._hints.pending_for, self.owners_of(write.key))
        return [hint_key(owner, write.key) for owner in (write.fallback_for, *others)]

    def on_synced(self, turn: int) -> None:
        """Record that the write-ahead log is durable up to and including `turn`, the number of an
        iteration of the node's main loop.
        """
        self._unsynced.on_synced(turn)
        self.is_syncing = bool(self._unsynced)

    def is_dirty(self, key: StorageKey) -> bool:
        """Return whether the hints for a key could still be lost in a crash."""
        return key in self._unsynced

    def can_coordinate(self, owner: NodeNumber, key: StorageKey) -> bool:
        """Return whether the hint for this owner and key was read from the store for the current
        iteration of the main loop. `coordinate` does no I/O, so it requires that.
        """
        return self._hints.has_fetched(owner, key)

    def coordinate(self, request: ClientWrite, owner: NodeNumber) -> AppliedWrite:
        """Coordinate a client's write by storing it in the hint for an unreachable owner.

        If the write is a retry that is already stored, return the existing version.

        Raises:
            HintsFull, InvalidWrite, RecordLimitExceeded, UnreadableRecord: Nothing was stored.
        """
        key = request.key
        mine = self._held(key, (owner,))
        earlier = request.operation.earlier_attempt(request, mine)
        # Only a replica may conclude that an earlier attempt of this write was superseded, because
        # a hint holds only some of the key's versions.
        if earlier is not None and not earlier.is_superseded:
            return AppliedWrite.of(earlier, self._keep(owner, key, mine, w=request.w))
        site = self._replica.site(
            key, holds_all=self._covers_own(mine, request), at_ms=request.moment.at_ms
        )
        change = request.operation.apply(request, mine, site)
        assert change is not None, "only an operation that requires a read can ask for another"
        check_share(change.record, change.version, request.keyspace)
        encoded = self._keep(owner, key, change.record, w=request.w)
        self._replica.note_hint(key, change.version)
        self._note_own(key, change.version)
        return AppliedWrite.of(change, encoded)

    def on_write(self, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        """Store a write as a hint. The caller holds the reply until the write is durable."""
        if now > request.deadline_us:
            return ReplicaWriteReply(request.id, Status.REFUSED_LATE, _NOTHING)
        try:
            return self._take(request)
        except UnreadableRecord:
            return ReplicaWriteReply(request.id, Status.ABSTAINED, _NOTHING)
        except HintsFull:
            return ReplicaWriteReply(request.id, Status.REFUSED_FULL, _NOTHING)
        except (DamagedRecord, RecordLimitExceeded) as exc:
            self._replica.alarms.append(f"refused to store a hint from another node: {exc}")
            return ReplicaWriteReply(request.id, Status.REFUSED_INVALID, _NOTHING)

    def on_read(self, request: ReplicaRead, now: Instant) -> ReplicaReadReply:
        """Answer a read by merging the hints that this node holds for the key, for any of its
        owners.

        The record in the reply is empty if there are no such hints.
        """
        if now > request.deadline_us:
            return ReplicaReadReply(request.id, Status.REFUSED_LATE, _NOTHING, False)
        if self._replica.is_dropped(request.key):
            return ReplicaReadReply(request.id, Status.DONE, _NOTHING, False)
        if (data := self._merged_hints(request.key)) is None:
            return ReplicaReadReply(request.id, Status.ABSTAINED, _NOTHING, False)
        return ReplicaReadReply(request.id, Status.DONE, data, False)

    def _take(self, request: ReplicaWrite) -> ReplicaWriteReply:
        key, owner = request.key, request.fallback_for
        if self._replica.is_dropped(key):
            # The keyspace is dropped, so acknowledge the write without storing it.
            return ReplicaWriteReply(request.id, Status.DONE, _NOTHING)
        if owner not in self.owners_of(key):
            # The sender has an older or a newer topology than this node.
            return ReplicaWriteReply(request.id, Status.REFUSED_EPOCH, _NOTHING)
        theirs = decode(key, request.record)
        refusal = self._replica.refusal_of(request, theirs)
        if refusal is not None:
            return ReplicaWriteReply(request.id, refusal, _NOTHING)
        mine = self._held(key, (owner,))
        if clashing := clashes(mine, theirs):
            raise DamagedRecord(
                f"two copies of the same write (version {clashing[0]}) have different contents"
            )
        if request.kind is WriteKind.WRITE:
            merged = accept(mine, theirs, theirs.versions[request.version].dot)
        else:
            merged = sync(mine, theirs)
        keyspace = self._replica.topology.stored(keyspace_of(key))
        assert keyspace is not None, "a key with owners has a keyspace"
        merged = drop_duplicates(merged, mine, theirs)
        encoded = self._keep(owner, key, merged, w=keyspace.w)
        for version in theirs.versions:
            self._replica.note_hint(key, version)
        if request.kind is WriteKind.WRITE and type_of(merged) is COUNTER:
            # An increment's result must include the increments in the hints for other owners.
            encoded = self._merged_hints(key) or encoded
        is_same = metadata_of(encoded) == metadata_of(request.record)
        return ReplicaWriteReply(request.id, Status.DONE, _NOTHING if is_same else encoded)

    def _merged_hints(self, key: StorageKey) -> Encoded | None:
        """Merge a key's hints for all owners. Return None if one of them is damaged."""
        try:
            held = self._held(key, self.owners_of(key))
        except UnreadableRecord:
            return None
        return encode(key, held) if held.versions and fits(held) else _NOTHING

    def _covers_own(self, mine: Record, request: ClientWrite) -> bool:
        """Return whether a write supersedes all earlier writes that this process has coordinated
        for the same key.

        A write does so if it has a later timestamp, or if its client has seen all the earlier
        writes. Otherwise the write's version id (dot) must be listed separately in the causal
        context, and many such dots would fill the context.
        """
        last = self._last_own.get(request.key)
        if last is None:
            return not self._forgotten
        newest, (actor, counter) = last
        if not request.operation.is_explicit and newest < request.timestamp:
            return True
        seen = max(each.vector.get(actor, 0) for each in (mine.context, request.seen))
        return seen >= counter

    def _note_own(self, key: StorageKey, version: Version) -> None:
        newest, _ = self._last_own.pop(key, (self._forgotten, version.dot))
        self._last_own[key] = max(version.timestamp, newest), version.dot
        if len(self._last_own) > OWN_WRITES_MAX:
            evicted, _ = self._last_own.pop(next(iter(self._last_own)))
            self._forgotten = max(self._forgotten, evicted)

    def _keep(self, owner: NodeNumber, key: StorageKey, record: Record, *, w: int) -> Encoded:
        if not fits(record):
            raise RecordLimitExceeded(measure(record))
        encoded = self._hints.keep(owner, key, record, w=w)
        self._unsynced.add(key, self._replica.turn)
        self.is_syncing = True
        return encoded

    def _held(self, key: StorageKey, owners: Sequence[NodeNumber]) -> Record:
        try:
            return self._hints.held(key, owners)
        except UnreadableHint as exc:
            raise UnreadableRecord from exc
