"""What a turn changes of this node's records, and what goes along with each change.

What a turn changes is seen by the rest of it and collected in its one batch, together with what
must agree with the records: the index of open conflicts, that of tombstones (what may be reaped one
day), the hash trees and the floors. What is written but not yet synced is *dirty*.

Laws: records, indexes, trees and floors change in one batch; a record without versions is never
stored: what it knew as superseded, the floors know; nor is anything of a keyspace that is no more,
though whoever brings it is told that it is done, and floors take note of it: it is superseded.
Tests: tests/unit/core/replica/test_changes.py, tests/unit/core/replica/test_replica.py.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Set

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.dropped import dropped_in
from kvnode.core.replica.fetched import Fetched
from kvnode.core.replica.hash_trees import LEAVES, HashTrees
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.tombstones import ReapedRecord, Tombstones, memory_of, reaped_of
from kvnode.core.replica.unsynced import UnsyncedKeys
from kvnode.core.request_ids import RequestIdAllocator
from kvnode.core.ring.topology import Durability, Topology
from kvnode.core.versions.dvvset import Dot, Record
from kvnode.core.versions.merge import prune
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode, verify
from kvnode.core.versions.record_size import fits, measure
from kvnode.core.versions.resolve import is_open

_OF_PARTITIONS = (Family.RECORDS, Family.CONFLICTS, Family.TOMBSTONES)
"""The families in which a partition is one range of keys."""


class RecordLimitExceeded(Exception):
    """A record would hold more siblings or context entries than one may."""


class Changes(Fetched):
    """The records of one node through one turn, with all that must agree with them."""

    # A base of the replica, as its own base is: what is here runs for every write.
    __slots__ = (
        "_before",
        "_graves",
        "_known_everywhere",
        "_periodic",
        "_unsynced",
        "_wall_ms",
        "batch",
        "conflicts",
        "floors",
        "proving",
        "questions",
        "tombstones",
        "trees",
        "turn",
    )

    def __init__(
        self,
        topology: Topology,
        floors: NodeClock,
        trees: HashTrees,
        proving: UnprovenPartitions,
        conflicts: ConflictLog,
        questions: RequestIdAllocator,
    ) -> None:
        super().__init__()
        self.floors = floors
        self.trees = trees
        self.proving = proving
        self.conflicts = conflicts
        self.questions = questions
        self.turn = 0
        self.batch = WriteBatch()
        self._wall_ms = 0
        self._before: dict[StorageKey, bytes | None] = {}
        """What the turn found under the keys that it has changed."""
        self.tombstones = Tombstones(topology.partition_bits)
        self._graves: dict[StorageKey, bytes | None] = {}
        """What is known of records that were reaped."""
        self._known_everywhere: set[StorageKey] = set()
        """What this turn has reaped, and nobody brings anything older of."""
        self._unsynced = UnsyncedKeys()
        self._periodic: frozenset[str] = frozenset()
        self.follow(topology)

    def follow(self, topology: Topology) -> None:
        """Decide under this topology from here on."""
        periodic = [k.stored for k in topology.keyspaces if k.durability is Durability.PERIODIC]
        self._periodic = frozenset(periodic)
        self._dropped = dropped_in(topology)
        self.trees.follow(topology)
        self.proving.follow(topology)
        began = [
            (partition, epoch)
            for partition, epoch in self.proving.terms(topology)
            if epoch > self.floors.term(partition)
        ]
        if began:
            self._begin_terms(began)
        for partition, epoch in self.proving.gains(topology):
            # What was seen of other keyspaces says nothing of this one, whose records never came.
            if epoch > self.floors.term(partition):
                self.floors.begin_term(partition, epoch)

    def _begin_terms(self, began: Iterable[tuple[Partition, int]]) -> None:
        """This node has come to own these partitions: it counts in none before it was compared.
        Takes effect with the next turn's batch; should that get lost, the next life finds the same.

        What it still holds of an earlier term stays, and is compared, too: others may have yet to
        hear of it.
        """
        for partition, epoch in began:
            self.floors.begin_term(partition, epoch)
        self.proving.doubt(partition for partition, _ in began)

    def begin(
        self,
        records: Mapping[StorageKey, bytes | None],
        unreadable: Set[bytes],
        wall_ms: int,
        *,
        tombstones: Mapping[StorageKey, bytes | None] | None = None,
    ) -> None:
        """Start a turn with the records, and entries of tombstones, that it needs, at a physical
        instant."""
        self.turn += 1
        self._wall_ms = wall_ms
        self._graves = dict(tombstones) if tombstones else {}
        self._known_everywhere.clear()
        self.begin_records(records, unreadable)
        self.batch = WriteBatch()

    def end(self) -> WriteBatch:
        """End the turn: return all that it changed."""
        self.note_changes()
        self.save(self.batch)
        return self.batch

    def save(self, batch: WriteBatch) -> None:
        """Put what agrees with the records into their batch. Also for what was put in doubt outside
        of a turn."""
        self.floors.save(batch)
        self.trees.save(batch)
        self.proving.save(batch)

    @property
    def wall_ms(self) -> int:
        """Physical time of this turn."""
        return self._wall_ms

    def on_synced(self, turn: int) -> None:
        """The log is durable up to and with this turn."""
        self._unsynced.on_synced(turn)

    def is_dirty(self, key: StorageKey) -> bool:
        """Say whether what is held of the key could still be lost in a crash."""
        return key in self._unsynced

    def peek(self, key: StorageKey) -> Record:
        """Return what is held. Raises: Unreadable."""
        return self._load(key)

    def remove(self, key: StorageKey, record: Record, *, is_known_everywhere: bool) -> None:
        """Drop a record of which nothing but absence is left, and which all owners' floors cover.

        `record` is what is held; `is_known_everywhere`: and nobody brings anything older of it.
        """
        if is_known_everywhere:
            self._known_everywhere.add(key)
        nothing = record._replace(versions=(), votes=())
        self._store(key, nothing, was_open=is_open(record))

    def reaped(self, key: StorageKey) -> ReapedRecord | None:
        """Return what is known of a record that was reaped here. The turn must have fetched it."""
        if key in self._before:
            self.note_changes()
        return reaped_of(self._graves.get(key))

    def held(self, key: StorageKey) -> bytes | None:
        """Return the bytes of what is held, all checksums checked. Raises: Unreadable."""
        return self._read(key)

    def prune(self, key: StorageKey, losers: Container[Dot]) -> None:
        """Take versions that are in the conflict log out of what is held. Raises: Unreadable."""
        mine = self._load(key)
        self._store(key, prune(mine, losers), was_open=is_open(mine))

    def doubt(self, partitions: Iterable[Partition]) -> None:
        """Records of these partitions may have been lost: their answers do not count, and their
        floors are dropped, until exchanges prove them. Takes effect with the next turn's batch."""
        doubted = list(partitions)
        owned = frozenset(self.proving.owned())
        for partition in doubted:
            self.floors.drop(partition)
        self.proving.doubt(partition for partition in doubted if partition in owned)

    def clear(self, partition: Partition) -> None:
        """Give up all that is held of a partition: records, floors, and whatever speaks of them.
        What the turn sees and stores of it from here on is new.

        Costs as much for a million records as for one.
        """
        self.note_changes()
        start, end = self.trees.leaf_bounds(partition, 0, LEAVES - 1)
        for family in _OF_PARTITIONS:
            self.batch.delete_range(family, start, end)
        self.floors.end_term(partition)
        self.trees.clear(partition)
        self.tombstones.clear(partition)

        def is_gone(key: bytes) -> bool:
            return self.trees.partition_of(StorageKey(key)) == partition

        # Ranges go before single changes: what this turn had stored would be left.
        self.batch.changes = [
            change
            for change in self.batch.changes
            if change[0] not in _OF_PARTITIONS or not is_gone(change[1])
        ]
        self._hide(is_gone)
        self._graves = {key: None if is_gone(key) else it for key, it in self._graves.items()}

    def note_lost(self, key: StorageKey) -> None:
        """A record was damaged: what its partition has seen may be lost, and is no more known."""
        self.floors.drop(self.trees.partition_of(key))

    def replace_damaged(self, key: StorageKey, state: Record) -> None:
        """Put what other owners hold in the place of a damaged record; whatever is sound stays.

        Raises: RecordLimitExceeded, as every write.
        """
        if not self.is_damaged(key):
            return
        self.note_lost(key)
        # What the trees took in for it cannot be told any more.
        self.trees.doubt(self.trees.partition_of(key))
        if key not in self._before:
            self._before[key] = None
            self.trees.census.change(-1)  # it was counted, and is noted as one that comes
        self.batch.delete(Family.CONFLICTS, key)
        # Whether it was open nobody can tell: settling counts open conflicts anew now and then.
        self._store(key, state, was_open=is_open(state))

    def is_new(self, key: StorageKey, dot: Dot) -> bool:
        """Say whether nothing was ever here of a key, nor this version. The turn must have fetched
        what is held and remembered of it."""
        if key in self._unreadable or self._records[key] or self.reaped(key):
            return False
        return not self.floors.has_seen(self.trees.partition_of(key), dot)

    def adopt(self, key: StorageKey, record: Encoded) -> None:
        """Store a sound record of one version, of a key that is new here."""
        self._keep(key, record)

    def clean(self, key: StorageKey, data: bytes) -> None:
        """Remove what the store holds of a key that this node is not to have, and `data` is: nobody
        else changes it."""
        partition = self.trees.partition_of(key)
        try:
            verify(key, data)
            was_open = data[1] > 1 and is_open(decode(key, data))
            self.trees.note(key, data, None)
        except DamagedRecord:
            was_open = True  # perhaps
            self.trees.doubt(partition)
            self.trees.census.change(-1)
        self.tombstones.note(key, data, None, self.batch)
        self.batch.delete(Family.RECORDS, key)
        if key in self._records:
            self._records[key] = None  # for the rest of the turn
        if was_open:
            self.batch.delete(Family.CONFLICTS, key)
            self.conflicts.note_open(-1)

    def _store(self, key: StorageKey, record: Record, *, was_open: bool) -> Encoded:
        """Store a record in place of one that was an open conflict (`is_open`), or was none;
        returns its bytes, also of one without versions, which is removed. Raises:
        RecordLimitExceeded."""
        if not fits(record):
            raise RecordLimitExceeded(measure(record))
        encoded = encode(key, record)
        self._keep(key, encoded if record.versions else None)
        if self.is_dropped(key):
            return encoded
        is_now = is_open(record)
        if is_now:
            self.batch.put(Family.CONFLICTS, key, b"")
        elif was_open:
            self.batch.delete(Family.CONFLICTS, key)
        self.conflicts.note_open(is_now - was_open)
        return encoded

    def _keep(self, key: StorageKey, encoded: Encoded | None) -> None:
        """Store the bytes of a record; None: remove it."""
        if self._dropped and self.is_dropped(key):
            self._unsynced.add(key, self.turn)  # who brings it forgets it: after the floors have it
            return
        if key not in self._before:
            self._before[key] = self._records[key]
        self._records[key] = encoded
        if encoded is None:
            self.batch.delete(Family.RECORDS, key)
        else:
            self.batch.put(Family.RECORDS, key, encoded)
        if not self._periodic or keyspace_of(key) not in self._periodic:
            self._unsynced.add(key, self.turn)

    def note_changes(self) -> None:
        """Have trees and tombstones agree with the records that this turn has changed so far.

        Floors agree at once. Whoever compares both with a peer calls this first: floors that speak
        of a write which the trees do not show would pass it for superseded.
        """
        if not self._before:
            return
        records, note = self._records, self.trees.note
        for key, old in self._before.items():
            new = records[key]
            note(key, old, new)
            self.tombstones.note(key, old, new, self.batch)
            if new is None and old and key not in self._known_everywhere:
                self._remember(key, old)
        self._before = {}

    def _remember(self, key: StorageKey, gone: bytes) -> None:
        """A record went, and nothing came in its place: it was reaped, here or at another owner,
        who may know that something beside its tombstone was superseded, too."""
        before = reaped_of(self._graves.get(key))
        memory = memory_of(decode(key, gone), self.questions.last, before)
        self._graves[key] = memory
        self.batch.put(Family.TOMBSTONES, key, memory)
        self.tombstones.remembered[self.trees.partition_of(key)] = None
