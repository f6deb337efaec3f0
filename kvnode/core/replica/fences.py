"""Tracks the partitions in which this replica may lack a conditional write that it has accepted.

Catching up after a data loss (kvnode.core.replica.proofs) finds every write that was acknowledged
before the loss. That is not enough for Paxos: a proposal that the lost store had accepted can reach
the rest of its quorum after the comparisons, and is then chosen with the lost acceptance.

A store that may have lost promises therefore takes a new store id, and a topology epoch *names*
that id. A replica that has installed this epoch accepts no earlier ballot. The partition is
*fenced* once comparisons that began in such an epoch, on both sides, are complete with enough
replicas that are fenced themselves, or with all of them. Only then does the replica answer PREPARE.
Plain reads do not wait for this. If the store id has not changed, as on a new replica, the same
comparisons both prove and fence a partition.

Until conditional writes are enabled there are no ballots, so a named store is fenced everywhere.

    key in Family.META: "fences"
    value: u64 store id | bitmap of the unfenced partitions (little-endian)

An absent key means store id 0 and no unfenced partition. If the stored id is not the store's
current one, all partitions are unfenced.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.keyspaces.comparisons import has_compared_enough, without_promotions
from kvnode.core.ring.topology import Topology

FENCES = b"fences"
"""The key in Family.META under which the unfenced partitions are stored."""
_ID_BYTES = 8


class Fences:
    """The partitions that this replica must compare with others before it answers PREPARE."""

    __slots__ = (
        "_compared", "_generation", "_number", "_store_id", "_topology", "_unfenced", "is_changed",
        "is_named",
    )  # fmt: skip

    def __init__(self, number: NodeNumber, topology: Topology, store_id: int = 0) -> None:
        self._number = number
        self._store_id = store_id
        self._topology = topology
        self._unfenced: dict[Partition, int] = {}
        """For each unfenced partition, a number that changes whenever it is unfenced again."""
        self._compared: dict[Partition, dict[NodeNumber, bool]] = {}
        """For each unfenced partition: the replicas with which a comparison that counts has
        completed, and whether each of them was fenced.
        """
        self._generation = 0
        self.is_changed = False
        """Whether there are changes that `save` has not written yet."""
        self.is_named = False
        """Whether the current topology lists this store's id."""
        self.follow(topology)

    @property
    def wanted(self) -> tuple[Partition, ...]:
        """The partitions that comparisons could fence now."""
        return tuple(self._unfenced) if self.is_named else ()

    @property
    def pending(self) -> int:
        """The number of partitions in which conditional calls wait for this replica's fence."""
        return len(self._unfenced) if self._topology.has_conditional_writes else 0

    def is_fenced(self, partition: Partition) -> bool:
        """Return whether a lost acceptance can no longer get a version chosen that this replica
        lacks.
        """
        return partition not in self._unfenced

    def generation(self, partition: Partition) -> int:
        """Return the number that a comparison which begins now must pass to `on_complete`.

        The number is 0 if the partition is fenced, or if the comparison cannot count.
        """
        return self._unfenced.get(partition, 0) if self.is_named else 0

    def unfence(self, partitions: Iterable[Partition]) -> None:
        """Record that this replica may lack accepted proposals in these partitions."""
        if self._is_exempt:
            return
        self._generation += 1
        for partition in partitions:
            self._unfenced[partition] = self._generation
            self._compared.pop(partition, None)
            self.is_changed = True
        self.follow(self._topology)

    def on_new_store_id(self, store_id: int) -> None:
        """Unfence all partitions, because the store may have lost promises."""
        self._store_id, self.is_changed = store_id, True
        self.follow(self._topology)
        self.unfence(self._owned())

    def follow(self, topology: Topology) -> None:
        """Apply a new topology, which can name this store and change the replicas to compare."""
        self._compared = without_promotions(self._compared, self._topology, topology)
        self._topology = topology
        member = topology.by_number(self._number)
        self.is_named = member is not None and member.voter == self._store_id
        owned = frozenset(self._owned() if self._unfenced and not self._is_exempt else ())
        for partition in [*self._unfenced]:
            if partition not in owned or self._has_compared_enough(partition):
                self._fence(partition)

    def on_complete(
        self, partition: Partition, peer: NodeNumber, *, generation: int, is_peer_fenced: bool
    ) -> None:
        """Record a completed comparison, during which the peer's epoch was at least the one that
        this node had at the start.

        `generation` is the result of that method when the comparison began.
        """
        if generation and self._unfenced.get(partition) == generation:
            self._compared.setdefault(partition, {})[peer] = is_peer_fenced
            if self._has_compared_enough(partition):
                self._fence(partition)

    def load(self, data: bytes | None) -> None:
        """Load the stored state at startup."""
        data = data or b""
        if int.from_bytes(data[:_ID_BYTES], "little") != self._store_id:
            self.on_new_store_id(self._store_id)
        elif bits := int.from_bytes(data[_ID_BYTES:], "little"):
            self.is_changed = True  # The current topology may have fenced them.
            self.unfence(each for each in self._owned() if bits >> each & 1)

    def save(self, batch: WriteBatch) -> None:
        """Add the state to a write batch."""
        self.is_changed = False
        bits = sum(1 << partition for partition in self._unfenced)
        bitmap = bits.to_bytes((bits.bit_length() + 7) // 8, "little")
        batch.put(Family.META, FENCES, self._store_id.to_bytes(_ID_BYTES, "little") + bitmap)

    @property
    def _is_exempt(self) -> bool:
        return self.is_named and not self._topology.has_conditional_writes

    def _owned(self) -> list[Partition]:
        return [Partition(each) for each in self._topology.partitions_of(self._number)]

    def _has_compared_enough(self, partition: Partition) -> bool:
        topology, compared = self._topology, self._compared.get(partition, {})
        return all(
            has_compared_enough(topology, self._number, partition, keyspace, compared)
            for keyspace in topology.keyspaces
        )

    def _fence(self, partition: Partition) -> None:
        del self._unfenced[partition]
        self._compared.pop(partition, None)
        self.is_changed = True
