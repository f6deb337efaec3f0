"""Checks the CRDT records of a store that may have been rolled back.

An old copy of a store shows older records, and so does a store that has lost the end of its log or
an SST file. An old ordinary value does no harm, because any replica whose node clock has seen it
supersedes it. The state of a CRDT, such as a counter or the header of a typed key, is merged
instead. If the key has since been deleted, purged and written again, that merge would bring the
deleted state back, and nothing in the two records would show it.

A node that learns of a rollback therefore treats its CRDT records as *unchecked*: it neither
serves nor changes them, and does not compare their partitions. This service scans the store, and
reads each such key from the other replicas that are reachable:

- If a replica's node clock has seen every version of the record, that replica has merged or purged
  them all. Its record replaces the local one.
- So does a record to which the local one would add nothing. This needs no node clock, so two
  such replicas can finish their checks while the third is down.
- Otherwise the record is kept, because a key is purged only after every replica has seen it. That
  takes the response of one proven replica, or else of all other replicas.

Invariants:
- A record is given up only for a record that includes or supersedes it.
- The mark in the store is removed after the last partition, so a restart repeats the check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from kvnode.core.base.batch import Family
from kvnode.core.jobs.integrity.damaged import TIMEOUT_US
from kvnode.core.jobs.integrity.scrub import SLICE_KEYS_MAX
from kvnode.core.keys import Partition, StorageKey, keyspace_of, partition_bounds
from kvnode.core.messages.events import Instant, NodeNumber, ReplicaRead, Status
from kvnode.core.replica.replica import Replica
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Ask, Fetch, Responses, Sleep, Steps, Together, Until
from kvnode.core.versions.context import widen_watermark
from kvnode.core.versions.dvvset import EMPTY, Context, Record, is_same_state
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import DamagedRecord, decode, has_typed_version, verify

UNCHECKED = b"unchecked"
"""The key in Family.META that exists from the detection of a rollback until the check has ended."""
ONLY_UNPROVEN = b"unproven"
"""The value of `UNCHECKED` if only the unproven partitions may have been rolled back."""


def _replacement(key: StorageKey, data: bytes, replies: Responses) -> Record | None:
    """Return a replica's record that includes or supersedes an unchecked one, or None."""
    for reply in replies.values():
        with suppress(DamagedRecord):
            theirs = decode(key, reply.record) if reply.record else EMPTY
            if reply.covers or (reply.record and _includes(theirs, decode(key, data))):
                return theirs
    return None


def _includes(theirs: Record, ours: Record) -> bool:
    return is_same_state(sync(theirs, ours), theirs)


def _may_keep(replies: Responses, others: Sequence[NodeNumber]) -> bool:
    """Return whether replies without a replacement show that a key has not been purged."""
    is_proven = any(each.status is Status.DONE for each in replies.values())
    return is_proven or len(replies) == len(others)


def _is_crdt(key: StorageKey, data: bytes) -> bool:
    """Return whether a record is valid and has a CRDT version."""
    try:
        verify(key, data)
    except DamagedRecord:
        return False  # The record is never served, and its recovery does not merge it.
    return has_typed_version(data)


class RollbackCheck(Service):
    """Checks this node's unchecked records against the other replicas, one batch at a time."""

    job = JobName.TREE_REBUILD

    def __init__(
        self, runner: Runner, replica: Replica, is_healthy: Callable[[NodeNumber], bool]
    ) -> None:
        super().__init__(runner)
        self._replica = replica
        self._is_healthy = is_healthy
        self._retry_at: dict[Partition, int] = {}
        """When to continue with each partition whose last batch could not be checked."""

    def begin(self, partitions: Iterable[Partition] | None = None) -> None:
        """Treat the CRDT records of some or all partitions as unchecked.

        The caller must store the mark `UNCHECKED`.
        """
        if partitions is None:
            partitions = map(Partition, range(self._replica.topology.partitions))
        self._replica.unchecked.update(dict.fromkeys(partitions, b""))
        self.runner.wake()

    def on_up(self, peer: NodeNumber) -> None:
        """Retry the blocked partitions at once, because they may have waited for this peer."""
        if self._retry_at:
            self._retry_at.clear()
            self.wake()

    def run(self) -> Steps[None]:
        """Check the partitions in turn, until none is left."""
        unchecked = self._replica.unchecked
        while True:
            yield Until(lambda: unchecked)
            partition, place = next(iter(unchecked.items()))
            if self.now < self._retry_at.get(partition, 0):
                yield Sleep(self._retry_at[partition])
                continue
            began = self.now
            start, end = partition_bounds(partition, self._replica.topology.partition_bits)
            page = self.store.scan(Family.RECORDS, max(start, place), end, SLICE_KEYS_MAX)
            records = [(StorageKey(name), data) for name, data in page.pairs]
            checks = [self._check(partition, *each) for each in records if _is_crdt(*each)]
            if not all((yield Together(checks))):
                # The partition goes to the end of the queue, so that it does not hold up others.
                unchecked[partition] = unchecked.pop(partition)
                self._retry_at[partition] = began + TIMEOUT_US
            elif page.next is not None:
                unchecked[partition] = page.next
            else:
                del unchecked[partition]
                if not unchecked:
                    self._replica.batch.delete(Family.META, UNCHECKED)
            yield from self.rest(began)

    def _check(self, partition: Partition, key: StorageKey, data: bytes) -> Steps[bool]:
        """Replace or keep an unchecked record. Return False if that cannot be decided yet."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        owners = topology.current_replicas(partition, keyspace.n) if keyspace else ()
        others = [node for node in owners if node != self._replica.number]
        asked = [*filter(self._is_healthy, others)]
        dots = frozenset(version.dot for version in decode(key, data).versions)
        watermark = widen_watermark(b"", Context({}, dots))
        read = ReplicaRead(0, key, Instant(self.now + TIMEOUT_US), watermark)
        replacement = partial(_replacement, key, data)
        replies = yield Ask(
            dict.fromkeys(asked, read), TIMEOUT_US, lambda some: replacement(some) is not None
        )
        if (theirs := replacement(replies)) is not None:
            yield Fetch([key])
            return self._replica.replace_unchecked(key, data, theirs)
        if len(replies) < len(asked) or any(each.covers for each in replies.values()):
            return False
        return _may_keep(replies, others)
