"""Invariants of topology consensus (Paxos), and of the handover of a partition.

- 10-a-vote-is-remembered: an acceptor that has promised a round takes part in no earlier one, and
  reports what it has accepted. A store that may have forgotten its promises has no vote.
- 10-proven-before-read: a new preference list serves reads only after each pending replica has
  reported that it is proven in its current term, or has proposed the change on that basis.

The checks apply to the messages that a node sends, per voter id of its store. Votes sent to several
nodes at once are ordered only by their rounds.

Recoveries are not checked, nor is the replacement of a lost replica, which serves reads at once but
is unproven. tests/sim/world/cluster.py checks that each epoch has one topology.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import merge

from kvnode.core.keys import Partition
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import Topology, TransferStage
from tests.sim.checks.story import Broken

_Vote = tuple[NodeNumber, int, int]
"""A member, the voter id of its store, and the epoch whose successor is voted on."""


class Votes:
    """Records and checks the votes and status reports of all members."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._promised: dict[_Vote, Round] = {}
        self._accepted: dict[_Vote, Round] = {}
        self._proven: dict[tuple[Partition, NodeNumber], int] = {}
        """The latest epoch in which each node reported being proven in each partition."""

    def on_ballots(self, node: NodeNumber, reported: Iterable[Iterable[Ballot]]) -> None:
        """Check the ballots that a member sends to several nodes at once, each list in order."""
        votes = ([ballot for ballot in ballots if _is_vote(ballot)] for ballots in reported)
        for ballot in merge(*votes, key=lambda vote: (vote.epoch, vote.round)):
            self.on_ballot(node, ballot)

    def on_ballot(self, node: NodeNumber, ballot: Ballot) -> None:
        """Check one vote that a member sends."""
        vote = node, ballot.voter, ballot.epoch
        promised = self._promised.get(vote, NO_ROUND)
        if ballot.round < promised:
            self._fail(node, f"takes part in {ballot.round}, and had promised {promised}")
        self._promised[vote] = ballot.round
        accepted = self._accepted.get(vote, NO_ROUND)
        if ballot.kind is BallotKind.ACCEPTED:
            self._accepted[vote] = ballot.round
        elif ballot.accepted < accepted:
            self._fail(node, f"tells of {ballot.accepted}, and had accepted {accepted}")

    def on_status(self, node: NodeNumber, status: MemberStatus) -> None:
        """Record a status that a member reports to a peer or bases a proposal on."""
        for partition in map(Partition, status.proven):
            self._proven[partition, node] = status.epoch

    def on_topology(self, before: Topology, now: Topology) -> None:
        """Check a topology that is applied for the first time against its predecessor."""
        for transfer in before.transfers:
            partition = Partition(transfer.partition)
            was, reads = before.owner_numbers[partition], now.owner_numbers[partition]
            if (
                transfer.stage is not TransferStage.FILLING
                or was == reads
                or reads != transfer.owners
            ):
                continue
            for node in before.pending_replicas(partition):
                term = before.term(partition, node)
                is_same = now.term(partition, node) == term
                if is_same and self._proven.get((partition, node), 0) < term:
                    message = f"epoch {now.epoch} reads partition {partition} at node {node}"
                    text = f"{message}, which is not proven in its term, {term}"
                    raise Broken("10-proven-before-read", f"seed {self._seed}: {text}")

    def _fail(self, node: NodeNumber, message: str) -> None:
        raise Broken("10-a-vote-is-remembered", f"seed {self._seed}: node {node} {message}")


def _is_vote(ballot: Ballot) -> bool:
    return not ballot.recovers and ballot.kind in (BallotKind.PROMISED, BallotKind.ACCEPTED)
