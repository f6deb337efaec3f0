"""Mutants of topology consensus and rebalancing."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from kvnode.core.jobs.antientropy.former_replica import FormerReplica
from kvnode.core.keys import Partition
from kvnode.core.membership.paxos.acceptor import Acceptor
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.events import (
    Instant,
    NodeNumber,
)
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.requests.quorum import write_acks, write_coordinator, write_op
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.ring.ballots import NO_ROUND, Ballot
from kvnode.core.ring.quorums import Quorums, lacking
from kvnode.core.ring.topology import TransferStage
from kvnode.core.versions import resolve
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.resolve import Decision
from tests.sim.bugs.planted import Place, mutant


@mutant("writes ignore the pending replicas", breaks="1-a-slot-counts-once", seed=24)
def _pending_replicas_ignored() -> Sequence[Place]:
    """During rebalancing, a write waits only for a quorum of the replicas that serve reads."""

    def broken(rows: Quorums, slots: Collection[NodeNumber]) -> int:
        return lacking(rows[:1], slots)

    return [(module, "lacking", broken) for module in (write_acks, write_op, write_coordinator)]


@mutant("responses counted under an old topology", breaks="1-a-slot-counts-once", seed=66)
def _stale_preference_lists() -> Sequence[Place]:
    """An operation in flight ignores topology changes, and completes with the replicas that it
    started with.
    """
    return [(Operations, "has_moved", lambda self, op: False)]


@mutant("pending replicas trusted at once", breaks="1-acknowledged-kept", seed=9)
def _pending_replicas_trusted() -> Sequence[Place]:
    """A new replica counts towards read quorums before it has received the partition's data."""

    def broken(self: RecordStore, began: Iterable[tuple[Partition, int]]) -> None:
        for partition, epoch in began:
            self.node_clock.begin_term(partition, epoch)

    return [(RecordStore, "_begin_terms", broken)]


@mutant("a partition dropped as soon as reads switch", breaks="10-former-owners-keep", seed=14)
def _dropped_at_hand_over() -> Sequence[Place]:
    """A former replica drops a partition as soon as reads switch to the new replicas, although
    write quorums still include it.
    """
    search = FormerReplica.search

    def broken(self: FormerReplica, now: Instant) -> None:
        search(self, now)
        topology, number = self._holdings.topology(), self._holdings.number
        for partition, row, stage, _ in topology.transfers:
            is_read = number in topology.owner_numbers[partition]
            if stage is TransferStage.HANDING_OVER and number in row and not is_read:
                self.give_up(Partition(partition))

    return [(FormerReplica, "search", broken)]


@mutant("a former replica keeps its partition", breaks="10-only-owners-hold", seed=2)
def _partition_never_dropped() -> Sequence[Place]:
    """A former replica stops tracking a partition that it has handed over, but never deletes its
    data.
    """

    def broken(self: FormerReplica, partition: Partition) -> None:
        del self._copies[partition]

    return [(FormerReplica, "_end", broken)]


@mutant("votes of former replicas ignored", breaks="7-a-transfer-decides-nothing", seed=136)
def _former_votes_ignored() -> Sequence[Place]:
    """Conflict resolution counts only the votes of current replicas, so rebalancing can change
    which sibling wins.
    """
    majority = resolve._majority

    def broken(record: Record, owners: Sequence[int], unheard: int, now_ms: int) -> Decision:
        votes = tuple(vote for vote in record.votes if vote.owner in owners)
        return majority(record._replace(votes=votes), owners, unheard, now_ms)

    return [(resolve, "_majority", broken)]


@mutant("an acceptor forgets what it accepted", breaks="10-a-vote-is-remembered", seed=24)
def _accepted_forgotten() -> Sequence[Place]:
    """A Paxos acceptor forgets the topology that it has accepted, so its promises never
    report it.
    """
    on_ballot = Acceptor.on_ballot

    def broken(self: Acceptor, *args: Any) -> Ballot | None:
        self._accepted, self._topology = NO_ROUND, b""
        return on_ballot(self, *args)

    return [(Acceptor, "on_ballot", broken)]


@mutant("a minority decides", breaks="10-one-topology-an-epoch", seed=34)
def _minority_decides() -> Sequence[Place]:
    """A Paxos proposer treats a reply from any one acceptor as a majority."""
    return [(Proposer, "_are_most", lambda self, nodes: bool(nodes))]
