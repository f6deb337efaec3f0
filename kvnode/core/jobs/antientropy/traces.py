"""Copies the traces of purged records to a replica that is catching up.

A trace rejects hints that are older than a purged delete (kvnode.core.replica.tombstones). The hash
trees do not cover traces, because each replica deletes its own when it is ready to. Without a copy,
replacing the replicas one after another would therefore lose them all.

Invariants:
- A comparison counts towards catching up only after the peer's traces have been copied.
- A copied trace expires like that of a record which this node has just purged.
"""

from __future__ import annotations

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import LocalStore, Page
from kvnode.core.keys import Partition, StorageKey, partition_bounds
from kvnode.core.messages.background import KeysResponse
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import reaped_of
from kvnode.core.tasks.steps import Steps, for_each_record


class TraceCopier:
    """Reads this node's traces for a peer, and stores those of a peer."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def read(self, store: LocalStore, partition: Partition, start: bytes, limit: int) -> Page:
        """Return a page of a partition's traces, which lie behind its tombstone queue."""
        first, end = partition_bounds(partition, self._replica.topology.partition_bits)
        return store.scan(Family.TOMBSTONES, max(start, first + b"\x01"), end, limit)

    def store(self, response: KeysResponse) -> Steps[None]:
        """Merge a page of a peer's traces with this node's."""

        def merge(index: int, key: StorageKey) -> None:
            trace = reaped_of(response.records[index])
            if trace is not None and not self._replica.is_dropped(key):
                self._replica.keep_trace(key, trace)

        keys = dict(enumerate(response.keys[: len(response.records)]))
        yield from for_each_record(keys, merge, with_traces=True)
