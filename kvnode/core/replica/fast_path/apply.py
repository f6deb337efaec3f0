"""The common writes: this owner's part in them.

What becomes of the record is told by kvnode.core.replica.fast_path.encoded. Here is what goes
along with it: floors, hash trees, the clock, the batch. All of it is done at once for a write that
is so simple; the general way (kvnode.core.replica.replica) comes to the same.

Laws: those of the replica. Tests: tests/unit/core/replica/fast_path/test_apply.py.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.batch import Family
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.messages import ClientPut, Instant, NodeNumber, ReplicaWrite, Status
from kvnode.core.replica.changes import Changes
from kvnode.core.replica.dots import DotIssuer
from kvnode.core.replica.fast_path.encoded import FastWrite, apply_at_coordinator, apply_at_replica
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import DamagedRecord, decode

_RECORDS = Family.RECORDS  # looked up once: an enum's members are slow to reach


class FastPath(Changes):
    """An owner's records, as far as common writes go."""

    # A base of the replica, as its own base is: this runs for every write.
    __slots__ = ("_issuer", "_partition_bits", "clock", "number", "refuses")

    _issuer: DotIssuer
    _partition_bits: int
    clock: HybridClock
    number: NodeNumber
    refuses: Status | None
    """Why writes are refused at present, if they are (no space)."""

    def renew(self, put: ClientPut, now: Instant) -> FastWrite | None:
        """Apply a client's write under the next dot, if it is a common one. None: it is not, and
        nothing was changed."""
        if now >= put.deadline_us or not self._may_be_common(put.key):
            return None
        partition = self._partition(put.key)
        dot, held = self._issuer.next(partition), self._records[put.key]
        if self.ahead.done:  # seldom
            kept = self.ahead.call(apply_at_coordinator, put, held, dot, self.number)
        else:
            kept = apply_at_coordinator(put, held, dot, self.number)
        if kept is not None:
            self.floors.add(partition, dot)
            self._issuer.spend(partition, dot)
            self._put(put.key, kept)
        return kept

    def take(self, write: ReplicaWrite) -> bool:
        """Take a write straight from its coordinator, if it is a common one. False: it is not, and
        nothing was changed."""
        key = write.key
        if write.kind or write.version or not self._may_be_common(key):
            return False
        if self.ahead.done:
            kept = self.ahead.call(
                apply_at_replica, key, self._records[key], write.record, self.number
            )
        else:
            kept = apply_at_replica(key, self._records[key], write.record, self.number)
        if kept is None or self.clock.is_too_far(kept.timestamp, self._wall_ms):
            return False
        if not self.floors.add_new(self._partition(key), kept.dot):
            return False
        self._put(key, kept)
        return True

    def foresee_put(self, put: ClientPut, held: bytes | None) -> None:
        """Work out what `renew` will come to, if this is held and no other write of the partition
        comes first. For any thread."""
        if not (put.is_increment or put.is_touch):
            dot = self._issuer.next(self._partition(put.key))
            self.ahead.work(apply_at_coordinator, put, held, dot, self.number)

    def foresee_write(self, write: ReplicaWrite, held: bytes | None) -> None:
        """Work out what taking it, or keeping it for another owner, will ask for, if this is held.
        For any thread."""
        if not (write.kind or write.version or write.stand_in_for) and self.ahead.work(
            apply_at_replica, write.key, held, write.record, self.number
        ):
            return
        with suppress(DamagedRecord):  # the turn will find that, too
            for data in filter(None, (write.record, held)):
                self.ahead.work(decode, write.key, data)

    def _may_be_common(self, key: StorageKey) -> bool:
        """Say whether the general way has nothing to look at first."""
        if self.refuses is not None or key in self._before or key not in self._records:
            return False
        if not (self._unreadable or self._dropped):
            return True  # nearly always
        return not (key in self._unreadable or self.is_dropped(key))

    def _put(self, key: StorageKey, kept: FastWrite) -> None:
        record, _, timestamp, before, after, is_lasting = kept
        self.trees.change(key, before, after)
        if not is_lasting:
            self.tombstones.note(key, self._records[key], record, self.batch)
        self._records[key] = record
        self.batch.changes.append((_RECORDS, key, record))
        if not self._periodic or keyspace_of(key) not in self._periodic:
            self._unsynced.add(key, self.turn)
        self.clock.observe(timestamp, self._wall_ms)

    def _partition(self, key: StorageKey) -> Partition:
        # Not called a Partition: that would take as long again.
        return int.from_bytes(key[:8]) >> 64 - self._partition_bits  # type: ignore[return-value]
