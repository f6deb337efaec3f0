"""Restores entries of the conflict log from a backup.

A node stores only the entries for keys that it owns, and either all of those or none. It responds
once they are durable. An entry that is already in the log is not duplicated.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
from kvnode.core.messages.events import ConflictsRestored, Outbox
from kvnode.core.replica.conflict_log import key_of
from kvnode.core.replica.replica import Replica


def restore(replica: Replica, event: ConflictsRestored, out: Outbox) -> None:
    """Add the backup's conflict log entries for the keys that this node owns, and report whether
    there was space for them.
    """
    own = [entry for entry in event.entries if _owns(replica, key_of(entry[0]))]
    has_room = replica.refuses is None and replica.conflicts.add_encoded(replica.batch, own)
    out.held_restored.append((event.id, has_room))


def _owns(replica: Replica, key: StorageKey) -> bool:
    topology = replica.topology
    keyspace = topology.stored(keyspace_of(key))
    partition = partition_of_key(key, topology.partition_bits)
    return keyspace is not None and replica.number in topology.current_replicas(
        partition, keyspace.n
    )
