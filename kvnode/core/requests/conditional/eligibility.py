"""Decides whether this replica may take part in Paxos rounds for a key.

A lost promise is never recovered. A store that may have lost promises takes a new store id
(kvnode.core.membership.paxos.acceptor), and is no acceptor until a topology epoch names that id.
The new epoch voids every ballot that the store may have promised. Before the replica answers
PREPARE, it must also have regained the versions that it may have accepted
(kvnode.core.replica.fences).

A store that was restored from a backup learns of the loss only from a peer that has met a later
run. A new process therefore takes no part until it has met all members, or has waited two seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Member


class Eligibility:
    """Whether this replica may answer ACCEPT and PREPARE."""

    __slots__ = ("_awaits_peers", "_replica", "awaiting_recovery")

    def __init__(
        self,
        replica: Replica,
        awaits_peers: Callable[[], bool],
        awaiting_recovery: Callable[[], Sequence[Member]],
    ) -> None:
        """Create the checks.

        Args:
            replica: This replica.
            awaits_peers: Returns whether the process has only just started, and a member may yet
                report that its store is outdated.
            awaiting_recovery: Returns the members that cannot be acceptors until an operator runs
                a recovery.
        """
        self._replica = replica
        self._awaits_peers = awaits_peers
        self.awaiting_recovery = awaiting_recovery

    def can_accept(self) -> bool:
        """Return whether this replica has kept all promises that it made in the current epoch."""
        return self._replica.proofs.fences.is_named and not self._awaits_peers()

    def can_prepare(self, partition: Partition, key: StorageKey) -> bool:
        """Return whether this replica may answer PREPARE, and propose, for a key.

        That also requires that the replica has every version of the key that it may have accepted.
        """
        proofs = self._replica.proofs
        is_complete = proofs.is_proven(partition) and proofs.fences.is_fenced(partition)
        return is_complete and self.can_accept()
