"""Hash trees, which summarise a partition so that two owners can compare it cheaply.

There is one tree for each partition and replication factor, because keyspaces with different n have
different owners. Records of a keyspace that is not known yet go into an extra tree and are sorted
in later. A tree has 1,024 leaves, chosen by the token bits after the partition's. A leaf is the XOR
of its records' fingerprints, a group is the XOR of 32 leaves, and the root is the XOR of all.
Unlike in a Merkle tree, a change therefore costs two hashes and no walk to the root. Two owners
compare a *view*: the XOR of the trees of all keyspaces that both replicate.

The trees are stored in Family.TREES as snapshots and a ring buffer of changes:

    'd' | u32 ring position -> u8 format | u64 number | (u32 partition, u16 n, u16 leaf, u64 xor)*
    's' | u32 partition | u16 n -> u8 format | u64 number | all leaves, or the non-zero ones
    'v' -> u8 format; present if the trees cover all records in the store
    'x' | u32 partition -> empty; present if the partition's trees must be rebuilt
    'n' -> u64 epoch whose replication factors were used to sort records into trees

Each iteration of the main loop writes all its changes as one ring buffer entry, with a sequence
number. A snapshot includes every change up to its own number. A tree's snapshot is rewritten before
the ring buffer would overwrite an entry that the snapshot lacks, a few trees per iteration. The
data on disk, and the work at startup, are therefore bounded.

A tree always equals what a scan of its records would give, also after a restart. See Dynamo (SOSP
2007), section 4.7.
"""

from __future__ import annotations

import struct
from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import TREE_RING, TREE_STEP
from kvnode.core.keys import GENERATION_MARK, Partition, StorageKey, keyspace_of
from kvnode.core.replica.chunk_digests import ChunkDigests
from kvnode.core.replica.dropped import DroppedKeyspaces, dropped_in
from kvnode.core.replica.leaves import LEAF_BITS, Observer, no_leaves, pack, unpack, xor_of
from kvnode.core.replica.leaves import LEAVES as LEAVES
from kvnode.core.replica.leaves import fingerprint as fingerprint
from kvnode.core.replica.leaves import fingerprint_of_any as fingerprint_of_any
from kvnode.core.replica.record_count import RecordCount
from kvnode.core.ring.topology import Topology

FORMAT = 1
GROUPS = 32
GROUP_LEAVES = LEAVES // GROUPS

_N_BITS = 16
_N_MAX = (1 << _N_BITS) - 1
"""The largest replication factor that a hash tree's key can hold. A record whose keyspace is not in
this node's topology yet goes into the tree for this n, so that every anti-entropy comparison
includes the record.
"""
_RENEWALS_A_TURN = 2
_TOKEN = struct.Struct(">Q").unpack_from
_ENTRY = struct.Struct("<IHHQ")
_HEAD = struct.Struct("<BQ")
_SLOT = struct.Struct(">cI")
_SNAPSHOT = struct.Struct(">cIH")
_VERSION = b"v"
_SORTED = b"n"


def sizes_of(topology: Topology) -> dict[str, int]:
    """Map the name of each keyspace, as it appears in storage keys, to its replication factor.

    Dropped keyspaces are included.
    """
    gone = {each.stored: each.n for each in topology.dropped}
    return gone | {each.stored: each.copies for each in topology.keyspaces}


def trees_of(topology: Topology) -> HashTrees:
    """Return empty hash trees for the partitions and keyspaces of a topology."""
    return HashTrees(topology.partition_bits, sizes_of(topology))


class HashTrees:
    """One node's in-memory hash trees, which anti-entropy compares to find differing records.

    `save` adds the accumulated changes to a write batch.
    """

    __slots__ = (
        "_changes", "_dropped", "_due", "_is_loaded", "_is_new", "_leaves", "_n_of", "_ns",
        "_number", "_only_n", "_roots", "_shift", "_sorted_at", "_unknown", "_unwritten", "census",
        "observer", "sums",
    )  # fmt: skip

    def __init__(self, partition_bits: int, n_of: Mapping[str, int]) -> None:
        """Create empty hash trees.

        Args:
            partition_bits: The number of top bits of a token that select its partition.
            n_of: The replication factor of each keyspace, by its name in storage keys.
        """
        self._shift = 64 - partition_bits - LEAF_BITS
        self._ns: tuple[int, ...] = ()
        """The replication factors for which a partition may have a hash tree, in ascending
        order.
        """
        self._dropped: DroppedKeyspaces | None = None
        self._take_sizes(n_of)
        self._leaves: dict[int, array[int]] = {}
        """The leaves of each tree, keyed by partition << 16 | n."""
        self._roots: dict[int, int] = {}
        self._number = 0
        """The sequence number of the newest entry in the on-disk ring buffer of tree changes."""
        self._changes: list[bytes] = []
        self._due: dict[int, int] = {}
        """For each tree that has changed since its snapshot was stored: the sequence number of the
        oldest ring buffer entry with such a change. The dict is ordered by that number.
        """
        self._unknown: dict[Partition, None] = {}
        self._unwritten: list[tuple[bytes, bytes | None]] = []
        """Pending updates of the trees' status keys in the store, such as "needs a rebuild", as
        (key, value). A value of None deletes the key.
        """
        self._is_new = True
        """True until the store has the 'v' key, which states that the stored trees cover all
        records.
        """
        self._is_loaded = False
        """True from loading the trees at startup until the first topology is applied to them."""
        self._sorted_at = 0
        """The topology epoch whose replication factors determined which tree each record belongs
        to.
        """
        self.observer: Observer | None = None
        self.sums = ChunkDigests()
        self.census = RecordCount()

    def follow(self, topology: Topology) -> None:
        """Apply a topology in which keyspaces may have been created, dropped or given another n.

        If a replication factor has changed, all hash trees are marked for a rebuild. Otherwise only
        the partitions that hold records of a previously unknown keyspace are marked. Records of a
        dropped keyspace stay in the trees until the background cleanup deletes them, but are not
        listed to peers.
        """
        sizes, since = sizes_of(topology), max(keyspace.since for keyspace in topology.keyspaces)
        # A dropped keyspace's last n may be one that this node never saw.
        since, dropped = max(since, topology.discarded_at), dropped_in(topology)
        for partition in self._misplaced(sizes, dropped, since):
            self.mark_unknown(partition)
        if since > self._sorted_at:
            self._sorted_at = since
            self._unwritten.append((_SORTED, since.to_bytes(8, "little")))
        self._is_loaded = False
        self._dropped = dropped
        self._take_sizes(sizes)

    def _misplaced(
        self, sizes: Mapping[str, int], dropped: DroppedKeyspaces | None, since: int
    ) -> Iterable[Partition]:
        """Return the partitions whose trees must be rebuilt, because the new replication factors
        assign some of their records to different trees.
        """
        # Trees that were just loaded from disk may predate the stored topology, so assume a change.
        before, is_loaded = self._n_of, self._is_loaded
        is_changed = is_loaded or any(
            self._has_other_n(name, n, sizes, dropped) for name, n in before.items()
        )
        is_other = since > self._sorted_at and is_changed
        if not (is_other or is_loaded or sizes.keys() - before.keys()):
            return ()
        early = [tree for tree, root in self._roots.items() if root and tree & _N_MAX == _N_MAX]
        trees = self._roots if is_other else early
        return {Partition(tree >> _N_BITS): None for tree in trees} | self._unknown

    def _has_other_n(
        self, stored: str, n: int, sizes: Mapping[str, int], dropped: DroppedKeyspaces | None
    ) -> bool:
        """Return whether the next topology changes the replication factor of a generation."""
        if now := sizes.get(stored) or (dropped.n_of_flushed(stored) if dropped else 0):
            return now != n
        # A keyspace can also vanish from the topology without this node ever seeing it listed as
        # dropped. The keyspace's replication factor is then unknown, so treat it as changed.
        return stored not in (self._dropped or ())

    def _take_sizes(self, n_of: Mapping[str, int]) -> None:
        self._n_of = n_of
        ns = set(n_of.values())
        self._only_n = min(ns) if len(ns) == 1 else 0
        self._ns = tuple(sorted(ns.union(self._ns, (_N_MAX,))))

    # ---- changes ---------------------------------------------------------------------------

    def note(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Update the hash trees after a key's encoded record has changed from `old` to `new`.

        None or b"" means that the record is absent. The update computes at most two hashes.
        """
        self.change(key, fingerprint(key, old) if old else 0, fingerprint(key, new) if new else 0)

    def note_new(self, records: Mapping[StorageKey, bytes]) -> None:
        """Do as `note` for records of keys that were absent, with one change for each leaf."""
        if self._unknown or self.sums.are_any:  # These follow individual keys.
            for key, data in records.items():
                self.note(key, None, data)
            return
        xors: dict[tuple[int, int], int] = defaultdict(int)
        for key, data in records.items():
            xors[_TOKEN(key)[0] >> self._shift, self.n_of(key)] ^= fingerprint(key, data)
        for (place, n), xor in xors.items():
            partition, leaf = place >> LEAF_BITS, place & (LEAVES - 1)
            self._add(partition << _N_BITS | n, leaf, xor, self._number + 1)
            self._changes.append(_ENTRY.pack(partition, n, leaf, xor))
        if records:
            self.census.change(len(records))

    def change(self, key: StorageKey, before: int, after: int) -> None:
        """Update the trees after a record's hash has changed from `before` to `after`.

        A hash of 0 means that the record is absent.
        """
        if not (before and after):
            self.census.change(bool(after) - bool(before))
        if before == after:
            return  # Only the record's votes have changed, and they are not hashed.
        place = _TOKEN(key)[0] >> self._shift
        partition, leaf, xor = place >> LEAF_BITS, place & (LEAVES - 1), before ^ after
        if self._unknown and partition in self._unknown:
            if self.observer is not None:
                self.observer.on_change(key, before, after)
            return
        if self.sums.are_any:
            self.sums.on_change(key, before, after)
        n = self.n_of(key)
        self._add(partition << _N_BITS | n, leaf, xor, self._number + 1)
        self._changes.append(_ENTRY.pack(partition, n, leaf, xor))

    def save(self, batch: WriteBatch) -> None:
        """Add the hash tree changes since the last call, and the record count, to a write batch.

        The same batch must write the changed records, so that trees and records agree after a
        crash.
        """
        if self._unwritten:
            self._write_marks(batch)
        if self._changes:
            self._save_changes(batch)
        elif not self.census.is_changed:
            return
        self.census.save(batch, self._number)

    def _save_changes(self, batch: WriteBatch) -> None:
        if self._is_new:
            self._is_new = False
            batch.put(Family.TREES, _VERSION, bytes((FORMAT,)))
        first = self._number + 1
        # An entry with many changes takes several positions in the ring buffer, which bounds the
        # buffer's size in bytes.
        self._number += 1 + min(len(self._changes) // TREE_STEP, TREE_RING // 8)
        for skipped in range(first, self._number):
            batch.delete(Family.TREES, _slot(skipped))
        head = _HEAD.pack(FORMAT, self._number)
        batch.put(Family.TREES, _slot(self._number), head + b"".join(self._changes))
        self._changes = []
        self._renew(batch)

    def _renew(self, batch: WriteBatch) -> None:
        """Rewrite the stored snapshots of hash trees that have fallen behind the on-disk ring
        buffer of changes, before the buffer overwrites a change that a snapshot lacks.

        Each call rewrites a few of the snapshots that lag by half the buffer, and all that lag by
        three quarters.
        """
        ripe, late = self._number - TREE_RING // 2, self._number - TREE_RING * 3 // 4
        renewed = 0
        while self._due:
            tree, oldest = next(iter(self._due.items()))
            if oldest > ripe or (oldest > late and renewed == _RENEWALS_A_TURN):
                return
            self._snapshot(tree, batch)
            renewed += 1

    def _snapshot(self, tree: int, batch: WriteBatch) -> None:
        self._due.pop(tree, None)
        head = _HEAD.pack(FORMAT, self._number)
        batch.put(
            Family.TREES,
            _SNAPSHOT.pack(b"s", tree >> _N_BITS, tree & _N_MAX),
            head + pack(self._leaves[tree]),
        )

    def _add(self, tree: int, leaf: int, xor: int, number: int) -> None:
        leaves = self._leaves.get(tree)
        if leaves is None:
            leaves = self._leaves[tree] = no_leaves()
            self._roots[tree] = 0
        leaves[leaf] ^= xor
        self._roots[tree] ^= xor
        if tree not in self._due:
            self._due[tree] = number

    # ---- loading and invalidating ----------------------------------------------------------

    def load(self, entries: Iterable[tuple[bytes, bytes]]) -> bool:
        """Load the stored hash trees at startup, and return whether they cover all records.

        If the result is False, the caller must call `mark_unknown` for every partition that may
        have records.
        """
        ring: list[tuple[int, bytes]] = []
        taken: dict[int, int] = {}
        is_complete = False
        self._is_loaded = True
        for key, value in entries:
            if key == _VERSION:
                is_complete = value[0] == FORMAT
                self._is_new = False
                continue
            if key == _SORTED:
                self._sorted_at = int.from_bytes(value, "little")
                continue
            kind = key[:1]
            if kind == b"x":
                self._unknown[Partition(int.from_bytes(key[1:], "big"))] = None
                continue
            _, number = _HEAD.unpack_from(value)
            self._number = max(self._number, number)
            if kind == b"d":
                ring.append((number, value[_HEAD.size :]))
            else:
                self._load_snapshot(key, value, taken, number)
        for number, changes in sorted(ring):
            for partition, n, leaf, xor in _ENTRY.iter_unpack(changes):
                tree = partition << _N_BITS | n
                if number > taken.get(tree, 0) and partition not in self._unknown:
                    self._add(tree, leaf, xor, number)
        return is_complete

    def _load_snapshot(self, key: bytes, value: bytes, taken: dict[int, int], number: int) -> None:
        _, partition, n = _SNAPSHOT.unpack(key)
        tree = partition << _N_BITS | n
        taken[tree] = number
        leaves = self._leaves[tree] = unpack(value[_HEAD.size :])
        self._roots[tree] = xor_of(leaves)

    def recount(self, kept: bytes | None, *, estimate: int) -> None:
        """Load the record count that was stored with the trees. Call this after `load`."""
        self.census.load(kept, self._number, estimate=estimate)

    def mark_unknown(self, partition: Partition) -> None:
        """Mark a partition's hash trees for a rebuild, because they may not match its records.

        Anti-entropy cannot compare the partition until the rebuild is complete.
        """
        self._unknown[partition] = None
        self._unwritten.append((_mark(partition), b""))
        self.sums.forget(*self.leaf_bounds(partition, 0, LEAVES - 1))
        if self.observer is not None:
            self.observer.on_unproven(partition)
        for tree in self._of(partition):
            del self._leaves[tree], self._roots[tree]
            self._due.pop(tree, None)

    def clear(self, partition: Partition) -> None:
        """Update the record count and the hash trees after a whole partition has been deleted."""
        filled = [LEAVES - self._leaves[tree].count(0) for tree in self._of(partition)]
        if any(filled) or not self.is_known(partition):
            parts = sum(tree & _N_MAX != _N_MAX for tree in self._roots)
            self.census.strike(filled, LEAVES, parts=parts)
            self.mark_unknown(partition)

    def know(
        self, partition: Partition, leaves: Mapping[int, Sequence[int]], batch: WriteBatch
    ) -> None:
        """Install and store the rebuilt trees of a partition.

        `leaves` maps each replication factor to the 1,024 leaves of its tree.
        """
        self._unknown.pop(partition, None)
        self._unwritten = [mark for mark in self._unwritten if mark[0] != _mark(partition)]
        self._unwritten.append((_mark(partition), None))
        for n in self._ns:
            tree = partition << _N_BITS | n
            kept = self._leaves[tree] = array("Q", leaves.get(n, bytes(8 * LEAVES)))
            self._roots[tree] = xor_of(kept)
            self._snapshot(tree, batch)
        self._write_marks(batch)

    def n_of(self, key: StorageKey) -> int:
        """Return the replication factor of the key's keyspace, or `_N_MAX` if that is unknown."""
        # Fast path: all keyspaces have the same n, and this key's keyspace has existed since the
        # cluster was created, so this node must know the keyspace.
        if self._only_n and GENERATION_MARK not in key:
            return self._only_n
        stored, dropped = keyspace_of(key), self._dropped
        return self._n_of.get(stored) or (dropped.n_of_flushed(stored) if dropped else 0) or _N_MAX

    def is_shown(self, key: StorageKey, least_n: int) -> bool:
        """Return whether anti-entropy includes a key when comparing keyspaces with n >= `least_n`.

        Keys of dropped keyspaces are never included.
        """
        if self._dropped and keyspace_of(key) in self._dropped:
            return False
        return self.n_of(key) >= least_n

    @property
    def unknown(self) -> tuple[Partition, ...]:
        """The partitions whose trees must be rebuilt."""
        return tuple(self._unknown)

    @property
    def is_incomplete(self) -> bool:
        """Whether any partition's trees must be rebuilt."""
        return bool(self._unknown)

    # ---- reading hashes for a comparison ---------------------------------------------------

    def is_known(self, partition: Partition) -> bool:
        """Return whether the partition's trees are valid and can be compared."""
        return partition not in self._unknown

    def root(self, partition: Partition, least_n: int) -> int:
        """Return a partition's root hash over all keyspaces whose n is at least `least_n`."""
        root = 0
        for n in self._ns:
            if n >= least_n:
                root ^= self._roots.get(partition << _N_BITS | n, 0)
        return root

    def groups(self, partition: Partition, least_n: int) -> list[int]:
        """Return a partition's 32 hashes of leaf groups, over the keyspaces with n >= `least_n`.

        This walks all leaves and takes about 50 µs.
        """
        leaves = self.leaves(partition, least_n, 0, LEAVES)
        return [xor_of(leaves[at : at + GROUP_LEAVES]) for at in range(0, LEAVES, GROUP_LEAVES)]

    def leaves(self, partition: Partition, least_n: int, first: int, count: int) -> list[int]:
        """Return `count` leaf hashes of a partition from index `first` on, over the keyspaces with
        n >= `least_n`.
        """
        shown = [0] * count
        for n in self._ns:
            held = self._leaves.get(partition << _N_BITS | n) if n >= least_n else None
            if held is not None:
                shown = [a ^ b for a, b in zip(shown, held[first : first + count], strict=True)]
        return shown

    def leaf_at(self, token: int, n: int) -> int | None:
        """Return the leaf for a token in the tree for one n, or None if that must be rebuilt."""
        place = token >> self._shift
        if (partition := place >> LEAF_BITS) in self._unknown:
            return None
        leaves = self._leaves.get(partition << _N_BITS | n)
        return 0 if leaves is None else leaves[place & (LEAVES - 1)]

    def leaf_bounds(
        self, partition: Partition, first: int, last: int
    ) -> tuple[bytes, bytes | None]:
        """Return the key range [start, end) that the leaves `first` to `last` of a partition cover.

        `end` is None if the range reaches the end of the token ring.
        """
        start = (partition << LEAF_BITS | first) << self._shift
        end = ((partition << LEAF_BITS | last) + 1) << self._shift
        return start.to_bytes(8, "big"), end.to_bytes(8, "big") if end < 1 << 64 else None

    def partition_of(self, key: StorageKey) -> Partition:
        """Return the partition of a storage key, which the top bits of the key's token select."""
        return Partition(int.from_bytes(key[:8], "big") >> self._shift >> LEAF_BITS)

    def leaf_of(self, key: StorageKey) -> int:
        """Return the index of the leaf that covers a key, within its partition's hash tree."""
        return int.from_bytes(key[:8], "big") >> self._shift & (LEAVES - 1)

    def check(self) -> None:
        """Assert that each hash tree's root matches its leaves, and that the on-disk ring buffer
        still holds every change made since each tree's stored snapshot.
        """
        assert self._leaves.keys() == self._roots.keys()
        for tree, leaves in self._leaves.items():
            assert xor_of(leaves) == self._roots[tree]
            assert tree >> _N_BITS not in self._unknown
        oldest = list(self._due.values())
        assert oldest == sorted(oldest)
        assert not oldest or oldest[0] > self._number - TREE_RING

    def _of(self, partition: Partition) -> list[int]:
        found = (partition << _N_BITS | n for n in self._ns)
        return [tree for tree in found if tree in self._leaves]

    def _write_marks(self, batch: WriteBatch) -> None:
        for key, value in self._unwritten:
            if value is None:
                batch.delete(Family.TREES, key)
            else:
                batch.put(Family.TREES, key, value)
        self._unwritten = []


def _slot(number: int) -> bytes:
    return _SLOT.pack(b"d", number % TREE_RING)


def _mark(partition: Partition) -> bytes:
    return _SLOT.pack(b"x", partition)
