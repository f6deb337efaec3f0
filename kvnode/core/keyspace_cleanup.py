"""Cleanup: what a store still holds of keyspaces that are no more goes, in the background; and of
those that have fewer copies than before, where this node owns none of them any more.

    a keyspace was dropped, or has another n; or partitions came to a node that may have had them
        -> is all cleaned up to that epoch? -> if not, the store is walked:
        records        -> with what trees, queues and indexes know of them
        tombstones     -> what is remembered of reaped ones
        conflict log   -> versions that had lost, of dropped keyspaces
    Family.META   "cleaned"   u64 epoch up to which all was cleaned | u64 the one that is under way
                              | u8 which family, and 128 if some was left | where in it

Nobody can read any of this, and nothing is added to it (kvnode.core.replica.changes,
kvnode.core.turns.misrouted_writes): it only takes room, and sets owners apart of whom one is
further than another. While clients are served it rests after each slice in proportion to the time
that it took (kvnode.core.pacing).

Laws: nothing goes that is owned here, or that others may lack: of partitions that are others' as a
whole (kvnode.core.antientropy.former_replica), before a new n is settled, or while copies move: who
owns it now may have lost it, and that is looked at again; a record goes in one batch with all that
speaks of it; after a restart the walk goes on where it was, and begins anew where the
store may have lost something, which may have brought back what had gone; nothing is read where
there is nothing to remove. Tests: tests/unit/core/test_keyspace_cleanup.py; as whole clusters:
tests/sim/test_dropped_keyspaces.py. Left out: hints, which go to an owner that drops them
(kvnode.core.handoff.delivery).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.core.batch import Family, is_end
from kvnode.core.keys import Partition, StorageKey, is_storage_key
from kvnode.core.messages import Instant, NodeNumber, Outbox, Scan, Scanned
from kvnode.core.pacing import rests_until
from kvnode.core.replica.conflict_log import key_of
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import key_in
from kvnode.core.ring.topology import Topology

CLEAN_ID = 0b0110 << 60
"""The top four bits of the ids of scans that belong to the cleanup."""
CLEANED = b"cleaned"
_KEY_IN: dict[Family, Callable[[bytes], StorageKey]] = {
    Family.RECORDS: StorageKey,
    Family.TOMBSTONES: key_in,
    Family.CONFLICT_LOG: key_of,
}
"""What is walked, in this order, and how to tell which key an entry is about."""
_FAMILIES = tuple(_KEY_IN)
_SLICE, _SLICE_BUSY = 512, 128
"""Entries that are read at a time; and while clients are served."""
_RETRY_US = 60_000_000
"""After a slice that cannot be read: the store will be rebuilt."""
_ROW = struct.Struct("<QQB")
_LEFT = 0x80


class CleanupProgress(NamedTuple):
    """How far a store is cleaned."""

    cleaned: int = 0
    """Of keyspaces that this epoch or an earlier one dropped nothing is left."""
    aim: int = 0
    """What the walk is for that is under way; 0: none is."""
    family: int = 0
    """By its place in the order in which they are walked."""
    place: bytes = b""
    has_left: bool = False
    """Whether something is still here since its partition moved."""

    def encode(self) -> bytes:
        """Return the value of the row."""
        cleaned, aim, family, place, has_left = self
        return _ROW.pack(cleaned, aim, family | _LEFT * has_left) + place

    @classmethod
    def decode(cls, data: bytes) -> CleanupProgress:
        """Return what `encode` was given."""
        cleaned, aim, family = _ROW.unpack_from(data)
        return cls(cleaned, aim, family & ~_LEFT, data[_ROW.size :], family >= _LEFT)


def _latest(topology: Topology, number: NodeNumber) -> int:
    """Return the last epoch that left something to remove, or may have; 0: none ever did."""
    # Whoever owns anything of a partition owns what has most copies. As that gets more of them, he
    # owns some again that were others' as a whole, with what is left there of all else.
    settled = 0
    if any(each.n < topology.replicas for each in topology.keyspaces):
        settled = max((each.since for each in topology.keyspaces if each.other is None), default=0)
        if not (topology.transfers or topology.goals):
            # So he does who comes back at another place in the row, before what he held had gone.
            began = (each.epoch for each in topology.terms if each.owner == number)
            settled = max([settled, *began])
    return max(settled, topology.dropped[-1].epoch if topology.dropped else 0)


class KeyspaceCleanup:
    """The walk of one node through its store."""

    __slots__ = (
        "_began", "_is_busy", "_latest", "_limit", "_progress", "_replica", "_scan", "_state",
        "_topology", "_wakes_at",
        "cleaned", "given_up",
    )  # fmt: skip

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._progress: CleanupProgress | None = None
        """None: nobody has looked yet."""
        self._topology: Topology | None = None
        self._latest = 0
        """What `_latest` says of that."""
        self._scan = 0
        """The slice that is awaited; 0: none."""
        self._limit = _SLICE
        self._state = (0, 0, 0, 0)
        """The epoch when it was asked for, and what others had removed and added: it may show
        something else."""
        self._began = self._wakes_at = Instant(0)
        self._is_busy = False
        self.cleaned = 0
        """Records that were removed, in this life."""
        self.given_up = 0
        """Partitions that went as a whole."""

    def next_wake(self) -> Instant | None:
        """Return when `on_time` has something to do; None: nothing is left, or it waits."""
        return self._wakes_at if self._is_due and not self._scan else None

    def on_time(self, now: Instant, out: Outbox, *, is_busy: bool) -> None:
        """Read on, if it is time. Costs two comparisons where nothing was dropped."""
        if not self._is_due or self._scan or now < self._wakes_at:
            return
        self._began, self._is_busy = now, is_busy
        self._scan = self._replica.questions.next(CLEAN_ID)
        if self._progress is None:
            out.scans.append(Scan(self._scan, Family.META, CLEANED, CLEANED + b"\x00", 1))
            return
        if not self._progress.aim:
            self._progress = CleanupProgress(self._progress.cleaned, self._latest)
        self._limit = _SLICE_BUSY if is_busy else _SLICE
        self._state = self._now()
        family, place = _FAMILIES[self._progress.family], self._progress.place
        out.scans.append(Scan(self._scan, family, place, None, self._limit))

    def on_scanned(self, event: Scanned, now: Instant) -> None:
        """A slice was read."""
        if event.id != self._scan:
            return
        self._scan = 0
        self._wakes_at = rests_until(self._began, now) if self._is_busy else now
        if event.pairs is None:
            self._wakes_at = Instant(now + _RETRY_US)
        elif self._progress is None:
            # A table that was lost may have held what had removed some.
            is_known = bool(event.pairs) and self._replica.is_proven
            self._progress = (
                CleanupProgress.decode(event.pairs[0][1]) if is_known else CleanupProgress()
            )
        elif self._state == self._now():  # else it is read again
            is_last = not event.is_cut and is_end(event.pairs, self._limit)
            self._take(self._progress, event.pairs, is_last=is_last)

    def give_up(self, partition: Partition) -> None:
        """This node has no part in a partition any more, and others have all that it held."""
        self._replica.clear(partition)
        self.given_up += 1

    @property
    def _is_due(self) -> bool:
        topology = self._replica.topology
        if topology is not self._topology:  # asked twice a turn, and seldom another one
            self._topology = topology
            self._latest = _latest(topology, self._replica.number)
        latest, progress = self._latest, self._progress
        if not latest or progress is None:
            return latest > 0
        is_again = bool(progress.has_left or progress.aim) and not topology.transfers
        return progress.cleaned < latest or is_again

    def _now(self) -> tuple[int, int, int, int]:
        replica, removed = self._replica, self._replica.conflicts.removed
        return replica.topology.epoch, replica.floors.drops, removed, replica.early

    def _take(
        self, progress: CleanupProgress, pairs: Sequence[tuple[bytes, bytes]], *, is_last: bool
    ) -> None:
        family = _FAMILIES[progress.family]
        for name, data in pairs:
            key = _KEY_IN[family](name)
            if not is_storage_key(key) or not self._is_left(family, key):
                continue
            if self._may_go(key):
                self._remove(family, name, key, data)
            else:
                progress = progress._replace(has_left=True)
        if not is_last:
            progress = progress._replace(place=pairs[-1][0] + b"\x00")
        elif progress.family + 1 < len(_FAMILIES):
            progress = progress._replace(family=progress.family + 1, place=b"")
        else:
            progress = CleanupProgress(cleaned=progress.aim, has_left=progress.has_left)
        self._progress = progress
        self._replica.batch.put(Family.META, CLEANED, progress.encode())

    def _is_left(self, family: Family, key: StorageKey) -> bool:
        """Say whether something is here that this node is not to have."""
        replica = self._replica
        if replica.is_dropped(key) or family is Family.CONFLICT_LOG:
            return replica.is_dropped(key)
        return replica.is_stray(key)

    def _may_go(self, key: StorageKey) -> bool:
        """Say whether others have it, or nobody is to."""
        replica = self._replica
        partition = replica.trees.partition_of(key)
        return replica.is_dropped(key) or replica.topology.transfer(partition) is None

    def _remove(self, family: Family, name: bytes, key: StorageKey, data: bytes) -> None:
        replica = self._replica
        if family is Family.RECORDS:
            replica.clean(key, data)
            self.cleaned += 1
        elif family is Family.CONFLICT_LOG:
            replica.conflicts.remove(replica.batch, name, data)
        else:
            replica.batch.delete(family, name)
