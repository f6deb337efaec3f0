"""Mutants of changing a keyspace's n, r or w that need a scripted history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from kvnode.core import node as core
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.requests.quorum import routes
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.quorums import Quorum
from kvnode.core.ring.topology import Keyspace, Topology, TransferStage
from tests.sim.bugs.planted import Place, mutant


@mutant("a new replica of a keyspace keeps its node clock", breaks="1-nothing-vanishes")
def _what_others_saw_is_believed() -> Sequence[Place]:
    """A node that gains a keyspace treats the records that it never held as superseded."""
    return [(UnprovenPartitions, "gains", lambda self, topology: ())]


@mutant("remaining replicas do not catch up", breaks="5-read-is-current")
def _who_stays_is_not_compared() -> Sequence[Place]:
    """Reads use a smaller r before the replicas have all acknowledged writes."""
    return [(replication_change, "_existing_owners_must_catch_up", lambda old, new: False)]


@mutant("old quorum sizes dropped without waiting", breaks="5-read-is-current")
def _hand_over_waits_for_nobody() -> Sequence[Place]:
    """The old n, r and w are dropped before most replicas know the new ones."""
    return [(replication_change, "late", lambda topology, keyspace, view: ())]


@mutant("replicas dropped while the rest are unproven", breaks="5-read-is-current")
def _copies_go_while_who_stays_is_in_doubt() -> Sequence[Place]:
    """Replicas are dropped although a remaining one has just lost its disk."""
    unready = replication_change.unready

    def broken(topology: Topology, keyspace: Keyspace, view: ClusterView) -> Counter[int]:
        is_filling = keyspace.stage is TransferStage.FILLING
        return unready(topology, keyspace, view) if is_filling else Counter()

    return [(replication_change, "unready", broken)]


@mutant("writes use only the old quorum sizes", breaks="1-a-slot-counts-once")
def _writes_go_by_one_set_of_numbers() -> Sequence[Place]:
    """While n changes, a write waits only for the old quorum."""

    def broken(topology, partition, keyspace, scope):
        return (Quorum(topology.holders(partition, keyspace.copies), scope.needed or keyspace.w),)

    return [(routes, "write_quorums", broken)]


@mutant("a misrouted write stored", breaks="10-only-owners-hold")
def _what_waited_is_stored() -> Sequence[Place]:
    """A queued write is stored after the node has stopped replicating its key."""
    return [(core, "reject_misrouted", lambda replica, event, out: event)]
