"""Tracks which of this node's partitions are unproven: they may lack acknowledged writes.

A partition becomes unproven after a wiped disk, a restored data directory, a truncated write-ahead
log or corruption, and when the node newly becomes its replica. The node still responds to reads of
the partition, but its responses do not count towards r. The unproven state is stored in the same
batch that discards the partition's node clock.

The partition becomes proven again through anti-entropy comparisons that began after it became
unproven. For each keyspace, the node must have completed a comparison with either:

- n - w + 1 proven owners, which together hold every acknowledged write, or
- all other owners that are not expelled, including the old ones during a handover. This lets owners
  that are all unproven recover among themselves.

While a keyspace's n changes, the owners under both values of n take part. As with reads, a write
with a smaller w than its keyspace's is not guaranteed to be found. Conditional writes need a
stricter proof, which kvnode.core.replica.fences tracks. A proof among damaged replicas can leave
ranges that none of them has (kvnode.core.replica.lost_ranges).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.spans import Spans
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.fences import Fences
from kvnode.core.replica.lost_ranges import LostRanges
from kvnode.core.ring.keyspaces.comparisons import (
    Comparisons,
    has_compared_enough,
    without_promotions,
)
from kvnode.core.ring.keyspaces.replication_change import new_to
from kvnode.core.ring.topology import Topology

UNPROVEN = b"unproven"
"""The key in Family.META of a bitmap of the partitions that may lack acknowledged writes (are
unproven). An empty value means that all partitions are unproven.
"""


class UnprovenPartitions:
    """Tracks the partitions in which this node may lack acknowledged writes (is unproven), and
    their progress in catching up.
    """

    __slots__ = (
        "_compared",
        "_generation",
        "_is_changed",
        "_number",
        "_owned",
        "_topology",
        "_unproven",
        "comparisons",
        "fences",
        "is_missed",
        "lost",
        "on_marked",
    )  # fmt: skip

    def __init__(self, number: NodeNumber, topology: Topology, store_id: int = 0) -> None:
        self._number = number
        self._topology = topology
        self._owned = frozenset(self.owned())
        self._unproven: dict[Partition, int] = {}
        """For each partition that is catching up (unproven), a generation number. It changes
        whenever the partition is marked unproven again.
        """
        self._compared: dict[Partition, dict[NodeNumber, bool]] = {}
        """For each partition that is catching up: the replicas with which an anti-entropy
        comparison has completed, and whether each of those replicas had itself caught up.
        """
        self._generation = 0
        self._is_changed = False
        self.is_missed = False
        """Whether this node is still catching up in a partition for which it already serves reads.

        Partitions in which this node is only a pending replica are ignored.
        """
        self.comparisons = Comparisons(number, topology)
        self.fences = Fences(number, topology, store_id)
        self.lost = LostRanges(number, topology, self.is_proven)
        self.on_marked: Callable[[], None] = lambda: None
        """Called when partitions have become unproven."""

    @property
    def unproven(self) -> tuple[Partition, ...]:
        """The partitions in which this node may lack acknowledged writes (is unproven), in
        order.
        """
        return tuple(sorted(self._unproven))

    @property
    def is_whole(self) -> bool:
        """Whether this node has caught up (is proven) in all its partitions."""
        return not self._unproven

    def is_proven(self, partition: Partition) -> bool:
        """Return whether this node has caught up with all acknowledged writes in the partition, so
        that its responses count towards the read quorum.

        A node receives no writes of a partition that it does not own, so it is never proven there.
        """
        return partition in self._owned and partition not in self._unproven

    def is_fit(self, partition: Partition) -> bool:
        """Return whether this node has every conditional write that it may have accepted in a
        partition: its store is named, and the partition is both proven and fenced.
        """
        fences = self.fences
        return fences.is_named and partition not in self._unproven and fences.is_fenced(partition)

    def served(self) -> list[Partition]:
        """Return the partitions of which this node is a current replica, and not a pending one."""
        lists = enumerate(self._topology.owner_numbers)
        return [Partition(each) for each, owners in lists if self._number in owners]

    def has_all(self, partition: Partition) -> bool:
        """Return whether this node has caught up on a partition, and has also completed the
        anti-entropy comparisons required by its promotion or a change of a keyspace's n, r or w.

        Once conditional writes are enabled, the partition must also be fenced.
        """
        if self._topology.has_conditional_writes and not self.is_fit(partition):
            return False
        return partition not in self._unproven and self.comparisons.is_done(partition)

    def may_lack_most(self, partition: Partition) -> bool:
        """Return whether this node may lack most of a partition, so that streaming is
        worthwhile.
        """
        return partition in self._unproven or self.comparisons.is_pending_replica(partition)

    def unproven_generation(self, partition: Partition) -> int:
        """Return the generation number of a partition that is catching up (unproven), or else 0.

        An anti-entropy comparison records this number at its start and passes it to `on_complete`.
        If the number has changed by then, the partition may have lost writes again, and the
        comparison does not count.
        """
        return self._unproven.get(partition, 0)

    def owned(self) -> list[Partition]:
        """Return all partitions that this node owns."""
        return [Partition(each) for each in self._topology.partitions_of(self._number)]

    def mark_unproven(self, partitions: Iterable[Partition], missing: Spans | None = None) -> None:
        """Mark partitions as possibly lacking acknowledged writes (unproven).

        The caller must discard their node clocks in the same write batch. `missing` has the ranges
        that the store has lost. It is empty for an intact store, and None if they are not known.
        """
        self._generation += 1
        partitions = list(partitions)
        self.fences.unfence(partitions)
        for partition in partitions:
            was_proven = self.is_proven(partition)
            self._unproven[partition] = self._generation
            self._compared.pop(partition, None)
            self.lost.on_unproven(partition, missing, was_proven=was_proven)
        self._is_changed = True
        self._prove()
        if partitions:
            self.on_marked()

    def terms(self, topology: Topology) -> Iterable[tuple[Partition, int]]:
        """Yield (partition, epoch) for each partition of which this node became a replica after the
        cluster was created. The epoch is that of the topology which made the change.

        A running promotion is left to `gains`, so that the node stays proven for its keyspaces.
        """
        for partition, owner, epoch in topology.terms:
            if owner == self._number and owner not in topology.promoted(partition):
                yield Partition(partition), epoch

    def gains(self, topology: Topology) -> Iterable[tuple[Partition, int]]:
        """Yield (partition, epoch) for each partition in which this node starts to replicate
        another keyspace. The epoch is that of the topology which made the change.
        """
        for partition, epoch in new_to(topology, self._number):
            yield Partition(partition), epoch
        for partition in (transfer.partition for transfer in topology.transfers):
            if self._number in topology.promoted(partition):
                yield Partition(partition), topology.term(partition, self._number)

    def follow(self, topology: Topology) -> None:
        """Apply a new topology, which can change the owners that this node must catch up with."""
        self._compared = without_promotions(self._compared, self._topology, topology)
        self._topology = topology
        self.comparisons.follow(topology)
        self.fences.follow(topology)
        self._owned = frozenset(self.owned())
        for partition in [each for each in self._unproven if each not in self._owned]:
            del self._unproven[partition]
            self._is_changed = True
        self.lost.follow(topology)
        self._prove()

    def on_complete(
        self,
        partition: Partition,
        peer: NodeNumber,
        *,
        unproven_generation: int,
        is_peer_proven: bool,
    ) -> bool:
        """Record a completed anti-entropy comparison of a partition with a peer.

        `unproven_generation` is the result of that method when the comparison began. Returns True
        if this comparison was the last one that this node needed to catch up on the partition.
        """
        if not unproven_generation or self._unproven.get(partition) != unproven_generation:
            return False
        self._compared.setdefault(partition, {})[peer] = is_peer_proven
        if is_proven := self._prove_one(partition):
            self._update_missed()
        return is_proven

    def waits_for(self, partition: Partition) -> tuple[NodeNumber, ...]:
        """Return the replicas with which this node has not yet completed an anti-entropy comparison
        of a partition that is catching up. The result is empty if the partition has caught up.
        """
        if partition not in self._unproven:
            return ()
        compared = self._compared.get(partition, {})
        others = self._topology.active(self._topology.holders(partition, self._topology.replicas))
        return tuple(node for node in others if node not in compared and node != self._number)

    def load(self, bitmap: bytes | None, reports: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """Load the stored bitmap of unproven partitions and the lost ranges at startup.

        The caller must handle the empty bitmap, which may be newer than the stored ranges.
        """
        bits = int.from_bytes(bitmap or b"", "little")
        unproven = [each for each in self.owned() if bits >> each & 1]
        self._unproven.update(dict.fromkeys(unproven, 0))
        self.lost.load(reports)
        self.lost.follow(self._topology)
        if bitmap:
            self.mark_unproven(unproven, ())

    def save(self, batch: WriteBatch) -> None:
        """Add the bitmap of unproven partitions (those still catching up) to a write batch, unless
        the bitmap is unchanged. The same goes for the unfenced partitions.
        """
        if self.fences.is_changed:
            self.fences.save(batch)
        if self.lost.unsaved:
            self.lost.save(batch)
        if not self._is_changed:
            return
        self._is_changed = False
        if self._unproven:
            batch.put(Family.META, UNPROVEN, self._encode())
        else:
            batch.delete(Family.META, UNPROVEN)

    def _encode(self) -> bytes:
        bits = sum(1 << partition for partition in self._unproven)
        return bits.to_bytes((self._topology.partitions + 7) // 8, "little")

    def _prove(self) -> None:
        for partition in [*self._unproven]:
            self._prove_one(partition)
        self._update_missed()

    def _update_missed(self) -> None:
        owners = self._topology.owner_numbers
        self.is_missed = any(self._number in owners[each] for each in self._unproven)

    def _prove_one(self, partition: Partition) -> bool:
        compared = self._compared.get(partition, {})
        if partition in self.lost.damaged and self._topology.has_conditional_writes:
            # The store keeps its id, so no fence excludes a proposal that it had accepted. Only the
            # proposer may hold that proposal so far, and so every other replica must be compared.
            compared = dict.fromkeys(compared, False)
        for keyspace in self._topology.keyspaces:
            if not has_compared_enough(self._topology, self._number, partition, keyspace, compared):
                return False
        del self._unproven[partition]
        self._compared.pop(partition, None)
        self.lost.on_proven(partition)
        self._is_changed = True
        return True


def mark_all_unproven(batch: WriteBatch) -> None:
    """Add a write to the batch that marks all partitions as possibly lacking writes (unproven)."""
    batch.put(Family.META, UNPROVEN, b"")
