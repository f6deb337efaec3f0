"""Mutants of topology consensus and rebalancing."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from kvnode.core.antientropy.former_replica import FormerReplica
from kvnode.core.keys import Partition
from kvnode.core.messages import (
    Instant,
    NodeNumber,
)
from kvnode.core.paxos.acceptor import Acceptor
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.quorum import write_quorums
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.write_quorums import JointQuorum
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.ring.ballots import NO_ROUND, Ballot
from kvnode.core.ring.topology import TransferStage
from kvnode.core.versions import resolve
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.resolve import Decision
from tests.sim.planted import Place, everywhere, mutant


@mutant("a write that the old row alone took is ok", breaks="1-a-slot-counts-once", seed=24)
def _old_row_alone() -> Sequence[Place]:
    """While copies move, a write waits for those that reads ask, and for nobody else."""
    lacking = write_quorums.lacking

    def broken(rows: JointQuorum, slots: Collection[NodeNumber], w: int) -> int:
        return lacking(rows[:1], slots, w)

    return everywhere(lacking, broken)


@mutant("answers counted by the rows of the question", breaks="1-a-slot-counts-once", seed=66)
def _old_rows_count() -> Sequence[Place]:
    """An operation under way ends by the topology by which it began."""
    return [(Operations, "has_moved", lambda self, op: False)]


@mutant("newcomers believed at once", breaks="1-acknowledged-kept", seed=9)
def _newcomers_believed() -> Sequence[Place]:
    """Who gets a partition counts there before it was compared."""

    def broken(self: RecordStore, began: Iterable[tuple[Partition, int]]) -> None:
        for partition, epoch in began:
            self.floors.begin_term(partition, epoch)

    return [(RecordStore, "_begin_terms", broken)]


@mutant("a copy goes as it is handed over", breaks="10-former-owners-keep", seed=14)
def _gone_at_hand_over() -> Sequence[Place]:
    """Who is read no more gives its copy up, though writes still need it."""
    look = FormerReplica.search

    def broken(self: FormerReplica, now: Instant) -> None:
        look(self, now)
        topology, number = self._holdings.topology(), self._holdings.number
        for partition, row, stage, _ in topology.transfers:
            is_read = number in topology.owner_numbers[partition]
            if stage is TransferStage.HANDING_OVER and number in row and not is_read:
                self.give_up(Partition(partition))

    return [(FormerReplica, "search", broken)]


@mutant("a former owner keeps its copy", breaks="10-only-owners-hold", seed=2)
def _kept_for_ever() -> Sequence[Place]:
    """What was handed on, and compared, is no longer thought of, and stays where it was."""

    def broken(self: FormerReplica, partition: Partition) -> None:
        del self._copies[partition]

    return [(FormerReplica, "_end", broken)]


@mutant("present owners' votes alone", breaks="7-a-transfer-decides-nothing", seed=43)
def _present_votes_alone() -> Sequence[Place]:
    """Who has handed its copy on has no vote any more."""
    majority = resolve._majority

    def broken(record: Record, owners: Sequence[int], unheard: int, now_ms: int) -> Decision:
        votes = tuple(vote for vote in record.votes if vote.owner in owners)
        return majority(record._replace(votes=votes), owners, unheard, now_ms)

    return [(resolve, "_majority", broken)]


@mutant("a voter forgets what it accepted", breaks="10-a-vote-is-remembered", seed=13)
def _accepted_forgotten() -> Sequence[Place]:
    """Each promise is given as if it were the first."""
    on_ballot = Acceptor.on_ballot

    def broken(self: Acceptor, *args: Any) -> Ballot | None:
        self._accepted, self._topology = NO_ROUND, b""
        return on_ballot(self, *args)

    return [(Acceptor, "on_ballot", broken)]


@mutant("a minority decides", breaks="10-one-topology-an-epoch", seed=34)
def _minority_decides() -> Sequence[Place]:
    """Who proposes goes by the first voter that answers."""
    return [(Proposer, "_are_most", lambda self, nodes: bool(nodes))]
