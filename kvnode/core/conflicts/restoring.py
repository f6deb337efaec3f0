"""Entries of the conflict log that come back, out of a backup.

Laws: only what this node owns is kept, all of it or nothing; whoever asks is told once that is
durable; what is in the log already is there once.
Tests: tests/unit/core/conflicts/test_restoring.py, tests/sim/test_settling.py. Source:
docs/internals/conflicts.md. Left out: what makes an entry of what a client sends
(kvnode.runtime.admin).
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
from kvnode.core.messages import ConflictsRestored, Outbox
from kvnode.core.replica.conflict_log import key_of
from kvnode.core.replica.replica import Replica


def restore(replica: Replica, event: ConflictsRestored, out: Outbox) -> None:
    """Put entries into the log, if there is room."""
    own = [entry for entry in event.entries if _owns(replica, key_of(entry[0]))]
    has_room = replica.refuses is None and replica.conflicts.add_encoded(replica.batch, own)
    out.held_restored.append((event.id, has_room))


def _owns(replica: Replica, key: StorageKey) -> bool:
    topology = replica.topology
    keyspace = topology.stored(keyspace_of(key))
    partition = partition_of_key(key, topology.partition_bits)
    return keyspace is not None and replica.number in topology.row(partition, keyspace.n)
