"""Which of this node's partitions are known to hold all that was ever acknowledged: proven, or not.

A doubt (a wiped disk, a restored folder, a log that may have lost its end, damage) makes partitions
unproven: reads are answered, and do not count. So is a partition that this node was no owner of for
a while, or never: there it is a *newcomer*. A partition is proven once exchanges that began after
the doubt are complete

    with all its other owners: those that reads ask and, while it is handed over, the old ones, or
    for each keyspace of which this node is an owner: with n - w + 1 proven ones of those that reads
    ask, since every acknowledged write is then at one of them.

So if all owners are unproven they exchange among themselves, and count once each has heard all.
While a keyspace's n changes, its owners are those by either n; what the others hold counts by the
one that reads go by. What a write with a smaller w than its keyspace's was promised is not covered,
as with reads.

Laws: doubt is durable with the loss of the floors; nothing but complete exchanges ends it.
Tests: tests/unit/core/replica/test_proofs.py. Source: docs/internals/anti-entropy.md.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.keys import Partition
from kvnode.core.messages import NodeNumber
from kvnode.core.ring.keyspaces.comparisons import Comparisons, has_heard_enough
from kvnode.core.ring.keyspaces.replication_change import new_to
from kvnode.core.ring.topology import Topology

UNPROVEN = b"unproven"
"""In Family.META: the partitions in doubt, as bits; no bits at all: every one of them."""


class UnprovenPartitions:
    """The partitions of one node in doubt."""

    __slots__ = (
        "_doubts", "_generation", "_heard", "_is_changed", "_is_missed", "_number", "_topology",
        "comparisons",
    )  # fmt: skip

    def __init__(self, number: NodeNumber, topology: Topology) -> None:
        self._number = number
        self._topology = topology
        self._doubts: dict[Partition, int] = {}
        """partition -> the number of its doubt."""
        self._heard: dict[Partition, dict[NodeNumber, bool]] = {}
        """partition -> owners with which an exchange is complete -> whether they were proven."""
        self._generation = 0
        self._is_changed = False
        self._is_missed: bool | None = None
        """As `is_missed` says; None: that has to be looked at."""
        self.comparisons = Comparisons(number, topology)

    @property
    def unproven(self) -> tuple[Partition, ...]:
        """The partitions in doubt."""
        return tuple(sorted(self._doubts))

    @property
    def is_whole(self) -> bool:
        """Whether no partition is in doubt."""
        return not self._doubts

    def is_proven(self, partition: Partition) -> bool:
        """Say whether this partition's answers count."""
        return partition not in self._doubts

    @property
    def is_missed(self) -> bool:
        """Whether reads ask this node for a partition in which it does not count."""
        if self._is_missed is None:
            owners = self._topology.owner_numbers
            self._is_missed = any(self._number in owners[each] for each in self._doubts)
        return self._is_missed

    def has_all(self, partition: Partition) -> bool:
        """Say whether this partition's answers count, and would by the numbers that keyspaces are
        to get."""
        return partition not in self._doubts and self.comparisons.is_done(partition)

    def may_lack_most(self, partition: Partition) -> bool:
        """Say whether this node may have hardly anything of what it is to have: whole records pay
        then."""
        return partition in self._doubts or self.comparisons.is_new_to(partition)

    def doubt_of(self, partition: Partition) -> int:
        """Return the number of the partition's doubt, which an exchange that begins now notes; 0:
        it is proven."""
        return self._doubts.get(partition, 0)

    def owned(self) -> list[Partition]:
        """Return all partitions that this node owns."""
        return [Partition(each) for each in self._topology.partitions_of(self._number)]

    def doubt(self, partitions: Iterable[Partition]) -> None:
        """These may lack what was acknowledged. Their floors must go in the same batch."""
        self._is_missed = None
        self._generation += 1
        for partition in partitions:
            self._doubts[partition] = self._generation
            self._heard.pop(partition, None)
        self._is_changed = True
        self._prove()

    def terms(self, topology: Topology) -> Iterable[tuple[Partition, int]]:
        """Yield where this node is an owner since a later epoch than the first, and since which."""
        for partition, owner, epoch in topology.terms:
            if owner == self._number:
                yield Partition(partition), epoch

    def gains(self, topology: Topology) -> Iterable[tuple[Partition, int]]:
        """Yield where this node gets to own a keyspace beside those that it has, and since when."""
        for partition, epoch in new_to(topology, self._number):
            yield Partition(partition), epoch

    def follow(self, topology: Topology) -> None:
        """Other owners may be enough, or may be needed."""
        self._topology = topology
        self.comparisons.follow(topology)
        self._is_missed = None
        owned = frozenset(self.owned())
        for partition in [each for each in self._doubts if each not in owned]:
            del self._doubts[partition]
            self._is_changed = True
        self._prove()

    def on_complete(
        self, partition: Partition, peer: NodeNumber, *, doubt: int, is_peer_proven: bool
    ) -> bool:
        """An exchange is complete that began when `doubt_of` the partition was this.

        Returns whether the partition is proven by that.
        """
        if not doubt or self._doubts.get(partition) != doubt:
            return False
        self._heard.setdefault(partition, {})[peer] = is_peer_proven
        return self._prove_one(partition)

    def waits_for(self, partition: Partition) -> tuple[NodeNumber, ...]:
        """Return the owners with which no exchange is complete since the doubt."""
        if partition not in self._doubts:
            return ()
        heard = self._heard.get(partition, {})
        others = self._topology.holders(partition, self._topology.replicas)
        return tuple(node for node in others if node not in heard and node != self._number)

    def load(self, data: bytes | None) -> None:
        """Take what META says."""
        if data is None:
            return
        bits = int.from_bytes(data, "little")
        owned = self.owned()
        self.doubt(each for each in owned if not data or bits >> each & 1)

    def save(self, batch: WriteBatch) -> None:
        """Put what changed since the last call into the batch."""
        if not self._is_changed:
            return
        self._is_changed = False
        if self._doubts:
            batch.put(Family.META, UNPROVEN, self._encode())
        else:
            batch.delete(Family.META, UNPROVEN)

    def _encode(self) -> bytes:
        bits = sum(1 << partition for partition in self._doubts)
        return bits.to_bytes((self._topology.partitions + 7) // 8, "little")

    def _prove(self) -> None:
        for partition in [*self._doubts]:
            self._prove_one(partition)

    def _prove_one(self, partition: Partition) -> bool:
        heard = self._heard.get(partition, {})
        for keyspace in self._topology.keyspaces:
            if not has_heard_enough(self._topology, self._number, partition, keyspace, heard):
                return False
        del self._doubts[partition]
        self._heard.pop(partition, None)
        self._is_changed = True
        self._is_missed = None
        return True


def note_doubt(batch: WriteBatch) -> None:
    """Have the batch say that nothing in this store is known to be complete."""
    batch.put(Family.META, UNPROVEN, b"")
