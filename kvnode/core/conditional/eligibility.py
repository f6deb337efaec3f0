"""Decides whether this replica may take part in Paxos rounds for a key.

A lost promise is never recovered. A store that may have lost promises takes a new store id
(kvnode.core.paxos.acceptor), and is no acceptor until a topology epoch names that id. The new epoch
voids every ballot that the store may have promised.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.replica.replica import Replica


class Eligibility:
    """Whether this replica may answer ACCEPT and PREPARE."""

    __slots__ = ("_replica", "_store_id")

    def __init__(self, replica: Replica, store_id: Callable[[], int]) -> None:
        """Create the checks. `store_id` returns the current id of this node's data directory."""
        self._replica = replica
        self._store_id = store_id

    def can_accept(self) -> bool:
        """Return whether this replica has kept all promises that it made in the current epoch."""
        member = self._replica.topology.by_number(self._replica.number)
        return member is not None and member.voter == self._store_id()

    def can_prepare(self, partition: Partition, key: StorageKey) -> bool:
        """Return whether this replica may answer PREPARE, and propose, for a key.

        That also requires that the replica has every version of the key that it may have accepted.
        """
        return self.can_accept() and self._replica.proofs.is_proven(partition)
