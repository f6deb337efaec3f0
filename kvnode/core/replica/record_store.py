"""This node's records, as read and changed during one iteration of the main loop (a *turn*).

A turn starts with the records that the runtime has fetched for it. Every change goes through
`commit` or `commit_copies`. Later reads in the same turn see the change, and the turn's write batch
receives the record with the matching updates of the hash trees, the tombstone index and the index
of unresolved (open) conflicts. A record that is written but not yet synced to disk is *dirty*.

Invariants:
- A record that cannot be read, or fails its checksums, is never treated as absent. It is reported
  for repair (kvnode.core.jobs.integrity.damaged).
- A CRDT record that may have been rolled back is unreadable too, until it has been checked
  (kvnode.core.jobs.integrity.rollback).
- Records, indexes, hash trees, the journal and the node clock change in one batch.
- Every change is reported to the `observers` (kvnode.core.replica.observers).
- A record without versions is never stored. The node clock still covers the superseded versions, so
  they are not accepted again.
- A dropped keyspace is treated as empty, whatever the store still holds. A write to such a keyspace
  is acknowledged and added to the node clock, but is not stored.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable, Mapping, Set

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.request_ids import RequestIdAllocator
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.dropped import DroppedKeyspaces, dropped_in
from kvnode.core.replica.hash_trees import LEAVES, HashTrees
from kvnode.core.replica.journal import Journal
from kvnode.core.replica.live_bytes import LiveBytes
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.observers import RecordObserver
from kvnode.core.replica.paxos_marks import PaxosMarks
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.replaced_values import ReplacedValues, may_hold_manifest
from kvnode.core.replica.tombstones import ReapedRecord, Tombstones, memory_of, reaped_of
from kvnode.core.replica.unsynced import UnsyncedKeys
from kvnode.core.ring.topology import Durability, Topology
from kvnode.core.versions.dvvset import EMPTY, Dot, Record, Version
from kvnode.core.versions.merge import prune
from kvnode.core.versions.paxos_note import ballot_of, is_proposal, latest_stamp
from kvnode.core.versions.record import (
    DamagedRecord,
    Encoded,
    VisibleValue,
    decode,
    digest_of,
    encode,
    has_typed_version,
    metadata_of,
    verified_metadata,
    verify,
    visible_value,
)
from kvnode.core.versions.record_size import fits, measure
from kvnode.core.versions.resolve import is_open

PROGRESS = b"progress"
"""The key in Family.META of the incarnation and the turn that wrote the latest batch."""
PROGRESS_FORMAT = struct.Struct("<QQ")
_RECORDS, _META = Family.RECORDS, Family.META  # Access to enum members is slow.
_PARTITIONED = (Family.RECORDS, Family.CONFLICTS, Family.TOMBSTONES)
"""The column families in which a partition is one range of keys."""


class UnreadableRecord(Exception):
    """The key's local record is damaged or could not be read from disk.

    This node must then decline to respond for the key (abstain), rather than report it as absent.
    """


class UncheckedRecord(UnreadableRecord):
    """The key's local record is intact, but may hold a CRDT state that was deleted and purged."""


class RecordLimitExceeded(Exception):
    """A record would have more siblings or context entries than the format allows."""


class RecordStore:
    """Reads and changes this node's records during one iteration of the main loop (a turn), and
    keeps the hash trees and indexes consistent with them.
    """

    __slots__ = (
        "_dropped",
        "_periodic",
        "_reaped",
        "_records",
        "_unreadable",
        "_unsynced",
        "alarms",
        "batch",
        "conflicts",
        "damaged",
        "disputed",
        "durable_turn",
        "heads",
        "journal",
        "live_bytes",
        "marks",
        "node_clock",
        "observers",
        "progress_id",
        "proofs",
        "replaced",
        "request_ids",
        "synced_turn",
        "tombstones",
        "trees",
        "turn",
        "unchecked",
        "wall_ms",
    )  # fmt: skip

    def __init__(
        self,
        topology: Topology,
        node_clock: NodeClock,
        trees: HashTrees,
        proofs: UnprovenPartitions,
        conflicts: ConflictLog,
        request_ids: RequestIdAllocator,
        journal: Journal,
        marks: PaxosMarks | None = None,
    ) -> None:
        self.node_clock = node_clock
        self.trees = trees
        self.proofs = proofs
        self.conflicts = conflicts
        self.request_ids = request_ids
        self.journal = journal
        self.live_bytes = LiveBytes()
        self.replaced = ReplacedValues()
        self.tombstones = Tombstones(topology.partition_bits)
        self.marks = marks or PaxosMarks()
        self.observers: list[RecordObserver] = []
        self.turn = 0
        self.synced_turn = 0
        """The last turn whose batch is known to be durable."""
        self.durable_turn = 0
        """Like `synced_turn`, but the runtime sets it between turns, and announces it to peers."""
        self.progress_id = 0
        """The incarnation to store under `PROGRESS`, or 0 if the store does not outlive it."""
        self.wall_ms = 0
        """The wall-clock time of this iteration of the main loop, in ms since 1970."""
        self.batch = WriteBatch()
        self.alarms: list[str] = []
        """Warnings for the operator. The runtime collects them after each main loop iteration."""
        self.damaged: dict[StorageKey, None] = {}
        """The keys whose records failed their checksums in this iteration of the main loop."""
        self.disputed: dict[StorageKey, None] = {}
        """The keys for which another node has sent a version with the same id (dot) as a local
        version, but with different contents. This indicates corruption on one of the two nodes.
        """
        self.unchecked: dict[Partition, bytes] = {}
        """For each partition that may have been rolled back, the key from which its CRDT records
        have not been checked yet (kvnode.core.jobs.integrity.rollback).
        """
        self.heads: dict[StorageKey, bytes] = {}
        """The metadata of large records, which digest reads need not fetch in this turn."""
        self._records: dict[StorageKey, bytes | None] = {}
        self._reaped: dict[StorageKey, bytes | None] = {}
        """For each fetched key, the timestamp and write ids that were kept when its tombstone was
        purged, or None. See kvnode.core.replica.tombstones.
        """
        self._unreadable: Set[bytes] = frozenset()
        self._unsynced = UnsyncedKeys()
        self._dropped: DroppedKeyspaces | None = None
        self._periodic: frozenset[str] = frozenset()
        """The keyspaces that acknowledge writes before syncing them, by their names in storage
        keys.
        """
        self.follow(topology)

    def follow(self, topology: Topology) -> None:
        """Apply a new topology, and reset the node clock of each partition in which this node has
        become a replica of more data.
        """
        periodic = [k.stored for k in topology.keyspaces if k.durability is Durability.PERIODIC]
        self._periodic = frozenset(periodic)
        self._dropped = dropped_in(topology)
        self.marks.follow(topology.epoch)
        self.journal.follow(topology)
        self.live_bytes.follow(topology)
        self.trees.follow(topology)
        self.proofs.follow(topology)
        began = [
            (partition, epoch)
            for partition, epoch in self.proofs.terms(topology)
            if epoch > self.node_clock.term(partition)
        ]
        if began:
            self._begin_terms(began)
        for partition, epoch in self.proofs.gains(topology):
            # The node now replicates another keyspace in this partition. The partition's node clock
            # would wrongly claim that keyspace's earlier writes as seen, so it is reset.
            if epoch > self.node_clock.term(partition):
                self.node_clock.begin_term(partition, epoch)
                self.marks.drop_closed(partition)

    def _begin_terms(self, began: Iterable[tuple[Partition, int]]) -> None:
        """Reset the node clocks of partitions of which this node has just become a replica, and
        mark those partitions as possibly lacking acknowledged writes (unproven).

        The change is saved with the next write batch. If a crash loses that batch, the node repeats
        the change after its restart. Records left from an earlier period as a replica are kept,
        because other replicas may still lack them.
        """
        for partition, epoch in began:
            self.node_clock.begin_term(partition, epoch)
            self.marks.drop_closed(partition)
        self.proofs.mark_unproven(partition for partition, _ in began)

    # ---- turns ---------------------------------------------------------------------------

    def begin(
        self,
        records: Mapping[StorageKey, bytes | None],
        unreadable: Set[bytes],
        wall_ms: int,
        *,
        tombstones: Mapping[StorageKey, bytes | None] | None = None,
    ) -> None:
        """Start an iteration of the main loop (a turn), with the records and tombstone index
        entries that the runtime has fetched for it.
        """
        self.turn += 1
        self.wall_ms = wall_ms
        self._records = dict(records)
        self._reaped = dict(tombstones) if tombstones else {}
        self._unreadable = unreadable
        self.damaged, self.disputed = {}, {}
        self.batch = WriteBatch()

    def end(self) -> WriteBatch:
        """End this iteration of the main loop, and return the write batch with all its changes."""
        batch = self.batch
        self.save(batch)
        if self.heads:
            self.heads.clear()
        if self.progress_id and (batch.changes or batch.ranges):
            progress = PROGRESS_FORMAT.pack(self.progress_id, self.turn)
            batch.changes.append((_META, PROGRESS, progress))
        return batch

    def save(self, batch: WriteBatch) -> None:
        """Add to a write batch the changes to the node clock, the hash trees, the Paxos state,
        the journal, the live bytes and the set of partitions that are still catching up.
        """
        self.node_clock.save(batch)
        self.trees.save(batch)
        self.proofs.save(batch)
        if self.marks.changed:
            self.marks.save(batch)
        if self.live_bytes.is_changed:
            self.live_bytes.save(batch)
        if self.journal.pending:
            self.journal.save(batch, self.turn, self.wall_ms)

    def on_synced(self, turn: int) -> None:
        """Record that the write-ahead log is durable up to and including main loop iteration
        `turn`.
        """
        self.synced_turn = turn
        self._unsynced.on_synced(turn)

    # ---- reading -------------------------------------------------------------------------

    def is_dirty(self, key: StorageKey) -> bool:
        """Return whether the key's record could still be lost in a crash."""
        return key in self._unsynced

    def may_be_unsynced(self, key: StorageKey) -> bool:
        """Like `is_dirty`, but also true in a keyspace whose writes are acknowledged before they
        are synced. Such writes are not tracked.
        """
        return key in self._unsynced or (
            bool(self._periodic) and keyspace_of(key) in self._periodic
        )

    def has_dirty(self, keys: Iterable[StorageKey]) -> bool:
        """Return whether `is_dirty` holds for any of the keys, without a Python call for each."""
        return not self._unsynced.keys().isdisjoint(keys)

    def has_dirty_in(self, start: bytes, end: bytes) -> bool:
        """Return whether `is_dirty` holds for a key in a range. An empty `end` means no bound."""
        return any(start <= key and (key < end or not end) for key in self._unsynced)

    def unsynced_prefixes(self, size: int) -> set[bytes]:
        """Return the first `size` bytes of the dirty keys. This is exact even between turns."""
        durable = self.durable_turn
        return {key[:size] for key, turn in self._unsynced.items() if turn > durable}

    def is_dropped(self, key: StorageKey) -> bool:
        """Return whether the key's keyspace has been dropped."""
        return self._dropped is not None and keyspace_of(key) in self._dropped

    def is_dropped_name(self, stored: bytes) -> bool:
        """Return whether the keyspace with this stored name has been dropped or flushed."""
        return self._dropped is not None and stored.decode() in self._dropped

    def has_fetched(self, key: StorageKey) -> bool:
        """Return whether the runtime tried to read the key's record for this main loop
        iteration.
        """
        return key in self._records or key in self._unreadable

    def note_absent(self, keys: Iterable[StorageKey]) -> None:
        """Treat keys as fetched, because scans in this turn have found no record and no trace."""
        absent = dict.fromkeys(keys)
        self._records.update(absent)
        self._reaped.update(absent)

    def has_fetched_reaped(self, key: StorageKey) -> bool:
        """Return whether the runtime has looked up the key in the index of purged tombstones.

        A repair needs that lookup to reject versions that are older than a purged tombstone.
        """
        return key in self._reaped

    def size_of(self, key: StorageKey) -> int:
        """Return the size of the key's record in bytes, or 0 if it was not fetched."""
        return len(self._records.get(key) or b"")

    def is_damaged(self, key: StorageKey) -> bool:
        """Return whether the key's fetched record fails its checksums."""
        data = self._records.get(key)
        if not data or self.is_dropped(key):
            return False
        try:
            verify(key, data)
        except DamagedRecord:
            return True
        return False

    def absent(self, keys: Iterable[StorageKey]) -> list[StorageKey]:
        """Return the fetched keys of existing keyspaces that have neither a record nor a trace."""
        unreadable, records, reaped = self._unreadable, self._records, self._reaped
        found = [key for key in keys if not (key in unreadable or records[key] or reaped.get(key))]
        return [key for key in found if not self.is_dropped(key)] if self._dropped else found

    def peek(self, key: StorageKey) -> Record:
        """Return the key's record, which is empty if the key is absent.

        Raises:
            UnreadableRecord: The record is damaged, or the disk failed to read it.
        """
        data = self._read_raw(key)
        if not data:
            return EMPTY
        try:
            return decode(key, data)
        except DamagedRecord as exc:
            raise self._note_damage(key, exc) from exc

    def held(self, key: StorageKey) -> bytes | None:
        """Return the key's encoded record after verifying it. Raises as `peek` does."""
        data = self._read_raw(key)
        if data:
            try:
                verify(key, data)
            except DamagedRecord as exc:
                raise self._note_damage(key, exc) from exc
        return data

    def offer_heads(self, heads: Mapping[bytes, bytes]) -> None:
        """Accept the first bytes of large records for the turn that is about to begin."""
        for name, head in heads.items():
            key = StorageKey(name)
            # A CRDT state may turn out to be unchecked, which only the fetched record shows.
            if (metadata := verified_metadata(key, head)) and not has_typed_version(metadata):
                self.heads[key] = metadata

    def metadata(self, key: StorageKey) -> bytes | None:
        """Return the verified metadata of the key's record. Raises as `peek` does."""
        if key in self.heads and not (self.has_fetched(key) or self.is_dropped(key)):
            return self.heads[key]
        data = self.held(key)
        return data and metadata_of(data)

    def visible_value(self, key: StorageKey) -> VisibleValue | None:
        """Return the key's value without decoding the whole record.

        Returns None if the record is absent or corrupt, or needs full decoding, for example because
        it has siblings or holds a counter.

        Raises:
            UnreadableRecord: The disk failed to read the record.
        """
        data = self._read_raw(key)
        return visible_value(key, data) if data else None

    def digest(self, key: StorageKey) -> int | None:
        """Return a hash of the key's record for comparing replicas, or None if the key is absent.

        Raises:
            UnreadableRecord: The record is damaged, or the disk failed to read it.
        """
        metadata = self.metadata(key)
        return digest_of(metadata) if metadata else None

    def reaped(self, key: StorageKey) -> ReapedRecord | None:
        """Return the timestamp and write ids that were kept when the key's tombstone was purged.

        Returns None if there are none, or if the runtime has not fetched them.
        """
        return reaped_of(self._reaped.get(key))

    def _read_raw(self, key: StorageKey) -> bytes | None:
        if self._dropped and self.is_dropped(key):
            return None
        if key in self._unreadable:
            raise UnreadableRecord
        if self.unchecked and self._is_unchecked(key):
            raise UncheckedRecord
        return self._records[key]

    def _is_unchecked(self, key: StorageKey) -> bool:
        place, data = self.unchecked.get(self.trees.partition_of(key)), self._records[key]
        if place is None or key < place or not data:
            return False
        return not self.is_damaged(key) and has_typed_version(data)

    def take_damage(self) -> tuple[Iterable[StorageKey], Iterable[StorageKey]]:
        """Return `damaged` and `disputed`, and empty them."""
        found, self.damaged, self.disputed = (self.damaged, self.disputed), {}, {}
        return found

    def _note_damage(self, key: StorageKey, why: DamagedRecord) -> UnreadableRecord:
        self.alarms.append(f"a local record is damaged: {why}")
        self.damaged[key] = None
        return UnreadableRecord()

    # ---- writing -------------------------------------------------------------------------

    def commit(
        self,
        key: StorageKey,
        new: Encoded | None,
        *,
        was_open: bool = False,
        is_open: bool = False,
        fingerprints: tuple[int, int] | None = None,
        is_permanent: bool = False,
    ) -> None:
        """Store or remove a fetched key's record, and update the hash trees, the tombstone index,
        the journal, the live bytes, the replaced large values and the index of open conflicts.

        Args:
            key: The record's storage key.
            new: The new record, or None to remove the old one.
            was_open: Whether the old record had an unresolved conflict.
            is_open: Whether the new record has an unresolved conflict.
            fingerprints: The hashes of the old and the new record for the hash trees, if known.
            is_permanent: True if the caller knows that neither record is a tombstone or has an
                expiry. The tombstone index then needs no update.
        """
        if self._dropped and self.is_dropped(key):
            # The record is not stored, but the acknowledgement must still wait until the node clock
            # is durable, because the sender forgets an acknowledged write.
            self._unsynced.add(key, self.turn)
            return
        old, batch = self._records[key], self.batch
        self._records[key] = new
        batch.changes.append((_RECORDS, key, new))
        if old:
            batch.freed += len(old)
            if may_hold_manifest(old) and not self.live_bytes.is_in_cache(key):
                self.replaced.on_commit(key, old, new, self.wall_ms, batch)
        for observer in self.observers:
            if key.find(observer.key_mark) >= 0:
                observer.on_commit(key, old, new)
        if fingerprints is None:
            self.trees.note(key, old, new)
        else:
            self.trees.change(key, fingerprints[0], fingerprints[1])
        if not is_permanent:
            self.tombstones.note(key, old, new, batch)
        if self.journal.keyspaces:
            if is_permanent and fingerprints:
                self.journal.add(key, fingerprints[1])
            elif new:
                self.journal.on_stored(key, old, new, self.wall_ms, is_open=is_open)
            elif old:
                self.journal.on_removed(key, old)
        if (counts := self.live_bytes.keyspaces) and (name := key[8 : key.index(0, 8)]) in counts:
            counts[name].on_commit(key, old, new)
            self.live_bytes.is_changed = True
        if is_open or was_open:
            batch.changes.append((Family.CONFLICTS, key, b"" if is_open else None))
            self.conflicts.note_open(is_open - was_open, key)
        if not self._periodic or keyspace_of(key) not in self._periodic:
            self._unsynced.add(key, self.turn)

    def commit_copies(
        self, copies: Mapping[StorageKey, Encoded], impermanent: Iterable[StorageKey]
    ) -> None:
        """Do as `commit` for streamed single-version records, whose keys must be `absent`.

        `impermanent` has the keys of the tombstones, the expiring values and the typed values.
        """
        self._records.update(copies)
        self.batch.changes += [(_RECORDS, key, data) for key, data in copies.items()]
        for observer in self.observers:
            for key in [key for key in copies if key.find(observer.key_mark) >= 0]:
                observer.on_commit(key, None, copies[key])
        self.trees.note_new(copies)
        for key in impermanent:
            self.tombstones.note(key, None, copies[key], self.batch)
        for key, data in copies.items():
            if self.journal.keyspaces:
                self.journal.on_copied(key, data)
            if self.live_bytes.keyspaces and (count := self.live_bytes.of(key)):
                count.on_commit(key, None, data)
                self.live_bytes.is_changed = True
            if not self._periodic or keyspace_of(key) not in self._periodic:
                self._unsynced.add(key, self.turn)

    def journal_unchanged(self, key: StorageKey, record: Record) -> None:
        """Journal a client's write that this node acknowledges although it already has `record`.

        The record may have arrived as a streamed copy, without an entry, and the change feed relies
        on an entry at each of the w replicas that acknowledge a write.
        """
        if self.journal.keyspace_for(key) and (data := self._records[key]):
            self.journal.on_stored(key, data, data, self.wall_ms, is_open=is_open(record))
            if keyspace_of(key) not in self._periodic:
                self._unsynced.add(key, self.turn)

    def store(
        self, key: StorageKey, record: Record, *, was_open: bool, leaves_trace: bool = True
    ) -> Encoded:
        """Encode and commit a record, and return its bytes.

        A record without versions removes the key. With `leaves_trace`, the old record's timestamp
        and write ids are then kept, so that older versions that arrive later are not stored again.

        Raises:
            RecordLimitExceeded: The record exceeds the size limits. Nothing was changed.
        """
        if not fits(record):
            raise RecordLimitExceeded(measure(record))
        encoded = encode(key, record)
        if record.versions:
            self._note_proposals(key, record.versions)
        elif self._records.get(key) and not self.is_dropped(key):
            self._note_purged(key, leaves_trace=leaves_trace)
        new = encoded if record.versions else None
        self.commit(key, new, was_open=was_open, is_open=is_open(record))
        return encoded

    def _note_proposals(self, key: StorageKey, versions: Iterable[Version]) -> None:
        """Raise the partition's promise to the ballot of any conditional write that is stored."""
        for version in versions:
            if version.extension and is_proposal(version.extension):
                partition = self.trees.partition_of(key)
                self.marks.raise_promise(partition, ballot_of(version), self.turn)

    def _note_purged(self, key: StorageKey, *, leaves_trace: bool) -> None:
        """Keep what must outlive a record that is about to be removed."""
        old = decode(key, self._records[key] or b"")
        latest = max(map(latest_stamp, old.versions), default=0)
        self.marks.raise_reaped(self.trees.partition_of(key), latest)
        if leaves_trace:
            self._store_trace(key, memory_of(old, self.request_ids.last, self.reaped(key)))

    def keep_trace(self, key: StorageKey, theirs: ReapedRecord) -> None:
        """Merge another replica's trace of a key into the fetched one, as of this turn."""
        trace = theirs.merged(self.reaped(key))._replace(request_id=self.request_ids.last)
        self._store_trace(key, trace.encode())

    def _store_trace(self, key: StorageKey, trace: bytes) -> None:
        self._reaped[key] = trace
        self.batch.put(Family.TOMBSTONES, key, trace)
        self.tombstones.remembered[self.trees.partition_of(key)] = None

    def remove(self, key: StorageKey, record: Record, *, is_known_everywhere: bool) -> None:
        """Permanently remove (reap) a deleted or expired record that all replicas have seen.

        The record's timestamp and write ids are kept, to reject older versions that arrive late.
        `is_known_everywhere` means that no such version can arrive, so nothing is kept.
        """
        empty = Record(record.context, (), ())
        self.store(key, empty, was_open=is_open(record), leaves_trace=not is_known_everywhere)

    def prune(self, key: StorageKey, losers: Container[Dot]) -> None:
        """Remove the losing siblings from the key's record. They must already be in the conflict
        log.

        Raises:
            UnreadableRecord: The record is damaged, or the disk failed to read it.
        """
        mine = self.peek(key)
        self.store(key, prune(mine, losers), was_open=is_open(mine))

    def clean(self, key: StorageKey, data: bytes) -> None:
        """Delete a record that this node no longer replicates, together with its index entries.

        `data` is the record as a background scan read it. Nothing else writes such a key, so `data`
        is still current and the record need not be fetched again.
        """
        try:
            verify(key, data)
            was_open = data[1] > 1 and is_open(decode(key, data))
            self.trees.note(key, data, None)
            if count := self.live_bytes.of(key):
                count.on_commit(key, data, None)
        except DamagedRecord:
            was_open = True  # The damaged record may have had an unresolved conflict.
            self._uncount_damaged(key)
        self.tombstones.note(key, data, None, self.batch)
        self.batch.delete(Family.RECORDS, key, len(data))
        self._report_discarded(key)
        if key in self._records:
            self._records[key] = None
        if was_open:
            self.batch.delete(Family.CONFLICTS, key)
            self.conflicts.note_open(-1, key)

    def _uncount_damaged(self, key: StorageKey) -> None:
        """Account for the removal of a damaged record, whose fingerprint and size are unknown."""
        self.trees.mark_unknown(self.trees.partition_of(key))
        self.trees.census.change(-1)
        if count := self.live_bytes.of(key):
            count.restart()

    def _report_discarded(self, key: StorageKey) -> None:
        for observer in self.observers:
            if key.find(observer.key_mark) >= 0:
                observer.on_discarded(key)

    def clear(self, partition: Partition) -> None:
        """Delete a partition's records, node clock and indexes, in constant time."""
        start, end = self.trees.leaf_bounds(partition, 0, LEAVES - 1)
        for family in _PARTITIONED:
            self.batch.delete_range(family, start, end)
        self.node_clock.end_term(partition)
        self.marks.drop_closed(partition)
        self.trees.clear(partition)
        self.tombstones.clear(partition)
        for count in self.live_bytes.keyspaces.values():
            count.on_cleared(partition)
        for observer in self.observers:
            observer.on_cleared(partition)

        def is_gone(key: bytes) -> bool:
            return self.trees.partition_of(StorageKey(key)) == partition

        # A write batch applies its range deletes first, so writes to this partition that are
        # already in the batch would survive the deletion. Remove those writes.
        self.batch.changes = [
            change
            for change in self.batch.changes
            if change[0] not in _PARTITIONED or not is_gone(change[1])
        ]
        fetched = (*self._records, *map(StorageKey, self._unreadable))
        self._records.update((key, None) for key in fetched if is_gone(key))
        self._unreadable = {key for key in self._unreadable if not is_gone(key)}
        self._reaped = {key: None if is_gone(key) else it for key, it in self._reaped.items()}

    # ---- damage --------------------------------------------------------------------------

    def note_lost(self, key: StorageKey) -> None:
        """Discard the node clock of a damaged record's partition, because the clock may list writes
        as seen that were lost with the record.
        """
        partition = self.trees.partition_of(key)
        self.node_clock.drop(partition)
        self.marks.drop_closed(partition)

    def replace_unchecked(self, key: StorageKey, old: bytes, state: Record) -> bool:
        """Replace the unchecked record `old` with the state of a replica that has seen all of it.

        Returns False, and changes nothing, unless `old` has been fetched as the key's record.
        """
        if self._records.get(key) != old:
            return False
        mine = decode(key, old)
        if (mine.context, mine.versions) != (state.context, state.versions):
            self.store(key, state, was_open=is_open(mine))
        return True

    def replace_damaged(self, key: StorageKey, state: Record) -> None:
        """Replace a damaged record with the other replicas' state. A valid record is left alone.

        Raises:
            RecordLimitExceeded: `state` exceeds the size limits of a record. Nothing was changed.
        """
        if not self.is_damaged(key):
            return
        if not fits(state):
            raise RecordLimitExceeded(measure(state))
        self.note_lost(key)
        self._report_discarded(key)
        self._uncount_damaged(key)
        self._records[key] = None
        # Whether the damaged record had an unresolved conflict is unknown too. If the count of such
        # conflicts is now wrong, the periodic recount corrects it.
        self.batch.delete(Family.CONFLICTS, key)
        self.store(key, state, was_open=is_open(state))
