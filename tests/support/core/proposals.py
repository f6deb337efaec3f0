"""Functions that change the topology of the in-memory cluster through Paxos."""

from __future__ import annotations

from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome
from kvnode.core.messages.events import Instant
from kvnode.core.ring.ballots import Ballot, BallotKind
from kvnode.core.ring.changes import Change
from kvnode.core.ring.topology import Keyspace, Topology
from tests.support.core.cluster import Cluster, nothing
from tests.unit.core.builders import SECOND_US, topology


def initial_topology(nodes: int) -> Topology:
    """Return a topology whose one keyspace stays available with a single replica."""
    return topology(nodes, keyspaces=[Keyspace(name="default", n=min(3, nodes), r=1, w=1)])


def voting_cluster(nodes: int) -> Cluster:
    """Return a cluster without background jobs, so that no rebalancer proposes changes."""
    return Cluster(initial_topology(nodes), jobs=())


def propose(
    cluster: Cluster,
    number: int,
    change_id: bytes,
    *changes: Change,
    epoch: int = 0,
    absent_in: int = 0,
    s: float = 5,
) -> list[ProposalOutcome]:
    """Propose changes with a timeout of `s` seconds. Return a list that receives the outcome."""
    outcomes: list[ProposalOutcome] = []
    ends_at = Instant(cluster.now + int(s * SECOND_US))
    proposal = Proposal(change_id, changes, ends_at, outcomes.append, epoch, absent_in=absent_in)
    cluster[number].node.propose(proposal)
    return outcomes


def advance_undecided(cluster: Cluster, seconds: float) -> None:
    """Let time pass while the nodes accept proposals, but no proposer learns of that."""
    cluster.drops = lambda _sender, _receiver, sent: (
        isinstance(sent, Ballot) and sent.kind is BallotKind.ACCEPTED
    )
    cluster.advance(seconds)
    cluster.drops = nothing
