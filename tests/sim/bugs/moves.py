"""Mutants of rebalancing that need a scripted history (histories/moves.py)."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.jobs.antientropy.former_replica import FormerReplica
from kvnode.core.jobs.reaping.reap_proof import ReapBlocker, ReapProof
from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring import preference_lists
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.preference_lists import PreferenceLists
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, PreferenceList, Transfer
from kvnode.core.versions.dvvset import Record
from tests.sim.bugs.planted import Place, mutant


@mutant("no handover", breaks="5-read-is-current")
def _no_hand_over() -> Sequence[Place]:
    """The old preference list is dropped as soon as the pending replicas are proven."""

    def broken(self: PreferenceLists, partition: int) -> None:
        self.read[partition] = self.moving.pop(partition).owners

    return [(PreferenceLists, "hand_over", broken)]


@mutant("handover without waiting", breaks="5-read-is-current")
def _hand_over_waits_for_nobody() -> Sequence[Place]:
    """The old preference list is dropped before most of its nodes know the new one."""
    return [(ClusterView, "late", lambda self, topology, partition: ())]


@mutant("a proof from an earlier term accepted", breaks="10-proven-before-read")
def _terms_ignored() -> Sequence[Place]:
    """A pending replica counts as proven because of a report from an earlier term."""

    def broken(self: ClusterView, topology: Topology, partition: int, number: int) -> bool:
        return partition in self.statuses[number].proven

    return [(ClusterView, "_is_proven", broken)]


@mutant("a reordered replica trusted", breaks="10-former-owners-keep")
def _who_moves_forward_is_believed() -> Sequence[Place]:
    """A replica moves forward in its list, although it lacks the keyspaces with a smaller n."""
    return [(PreferenceLists, "is_free", True), *_gains_begin_no_term.places()]


@mutant("a gained keyspace begins no term", breaks="1-nothing-vanishes")
def _gains_begin_no_term() -> Sequence[Place]:
    """A replica that moves into an earlier position keeps its node clock."""
    replicas = preference_lists._all_replicas

    def broken(read: PreferenceList, transfer: Transfer | None, n: int | None = None) -> object:
        return replicas(read, transfer) if n is None else {}

    return [(preference_lists, "_all_replicas", broken)]


@mutant("reaping ignores the pending replicas", breaks="2-reaped-with-proof")
def _reaped_by_the_row_that_is_read() -> Sequence[Place]:
    """During rebalancing, a tombstone is reaped without proof from the pending replicas."""
    obstacle, is_proven = ReapProof._obstacle, ReapProof._is_proven

    def is_read(self: ReapProof, node: NodeNumber, partition: Partition) -> bool:
        return node in self._replica.topology.owner_numbers[partition]

    def obstacle_of_read(
        self: ReapProof, node: NodeNumber, partition: Partition, held: Record
    ) -> ReapBlocker | None:
        return obstacle(self, node, partition, held) if is_read(self, node, partition) else None

    def is_proven_if_read(self: ReapProof, node: NodeNumber, partition: Partition) -> bool:
        return is_proven(self, node, partition) or not is_read(self, node, partition)

    return [
        (ReapProof, "_obstacle", obstacle_of_read),
        (ReapProof, "_is_proven", is_proven_if_read),
    ]


@mutant("a former replica deletes at once", breaks="10-former-owners-keep")
def _former_owner_deletes_at_once() -> Sequence[Place]:
    """A former replica deletes its partition before the new replicas have all its records."""
    return [(FormerReplica, "_is_empty", lambda self, partition: True)]


@mutant("a partition copied from any replica", breaks="7-a-transfer-decides-nothing")
def _copied_from_anybody() -> Sequence[Place]:
    """A pending replica copies from a node that may lack the leaving replica's votes."""
    return [(Topology, "predecessor", lambda self, partition, newcomer: VACANT)]
