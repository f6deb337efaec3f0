"""What members have said of the next topology, and of themselves while copies move.

    10-a-vote-is-remembered  who has promised a round takes part in no earlier one, and tells of
                             what it has accepted; a store that may have forgotten has no vote
    10-proven-before-read    a row that was filled is read once each newcomer has told that it is
                             proven, in the term that it has then, or goes by that as it
                             proposes

Laws: judged is what leaves a node, by the life of the store that it goes by; what leaves for
several nodes at once has no order but that of its rounds. Source: docs/internals/testing.md. Its
tests are tests/sim/test_votes.py and tests/sim/test_broken_moves.py. Left out: recoveries; that no
two topologies have one number (tests/sim/cluster.py); who takes the place of a lost owner is read
at once, and doubts itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import merge

from kvnode.core.keys import Partition
from kvnode.core.messages import NodeNumber
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.topology import Topology, TransferStage
from tests.sim.story import Broken

_Vote = tuple[NodeNumber, int, int]
"""Of a member, by a life of its store, on what follows an epoch."""


class Votes:
    """All that members have said."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._promised: dict[_Vote, Round] = {}
        self._accepted: dict[_Vote, Round] = {}
        self._proven: dict[tuple[Partition, NodeNumber], int] = {}
        """The latest epoch in which a newcomer was, by what it has told."""

    def on_ballots(self, node: NodeNumber, told: Iterable[Iterable[Ballot]]) -> None:
        """A member tells several others at once, each of them in the order in which it voted."""
        votes = ([ballot for ballot in ballots if _is_vote(ballot)] for ballots in told)
        for ballot in merge(*votes, key=lambda vote: (vote.epoch, vote.round)):
            self.on_ballot(node, ballot)

    def on_ballot(self, node: NodeNumber, ballot: Ballot) -> None:
        """A member tells another one how it votes."""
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

    def on_standing(self, node: NodeNumber, standing: MemberStatus) -> None:
        """A member tells another one how it stands, or proposes what follows by that."""
        for partition in map(Partition, standing.proven):
            self._proven[partition, node] = standing.epoch

    def on_topology(self, before: Topology, now: Topology) -> None:
        """A topology is in force for the first time, after another one."""
        for transfer in before.transfers:
            partition = Partition(transfer.partition)
            was, reads = before.owner_numbers[partition], now.owner_numbers[partition]
            if transfer.stage is not TransferStage.FILLING or was == reads or reads != transfer.row:
                continue
            for node in before.newcomers(partition):
                term = before.term(partition, node)
                is_same = now.term(partition, node) == term
                if is_same and self._proven.get((partition, node), 0) < term:
                    told = f"epoch {now.epoch} reads partition {partition} at node {node}"
                    text = f"{told}, which is not proven in its term, {term}"
                    raise Broken("10-proven-before-read", f"seed {self._seed}: {text}")

    def _fail(self, node: NodeNumber, told: str) -> None:
        raise Broken("10-a-vote-is-remembered", f"seed {self._seed}: node {node} {told}")


def _is_vote(ballot: Ballot) -> bool:
    return not ballot.recovers and ballot.kind in (BallotKind.PROMISED, BallotKind.ACCEPTED)
