"""Mutants of topology consensus, each with a short scenario that detects it.

Random plans would need thousands of seeds. Each scenario passes on the unmodified store and fails
with its mutant.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import pytest

from kvnode.core.batch import WriteBatch
from kvnode.core.messages import NodeNumber, Outbox
from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.paxos.proposer import Proposer
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.changes import CreateKeyspace, RemoveNode
from tests.sim.bugs.planted import Mutant, Place, planted
from tests.sim.checks.story import Broken
from tests.sim.world.cluster import Cluster
from tests.sim.world.host import Host

S = 1_000_000
CARTS, VISITS = (CreateKeyspace(name, {}) for name in ("carts", "visits"))


# ---- bugs ----------------------------------------------------------------------------------------


def promises_unsynced() -> Sequence[Place]:
    """A voter answers before its promise is durable."""
    on_ballots = Proposer.on_ballots

    class Early:
        def __init__(self, out: Outbox) -> None:
            self.out = out

        def send(self, target: NodeNumber, message: Any, *, durable: bool = False) -> None:
            self.out.send(target, message)

    def broken(
        self: Proposer, sender: NodeNumber, ballots: list[Ballot], batch: WriteBatch, out: Outbox
    ) -> None:
        on_ballots(self, sender, ballots, batch, Early(out))  # type: ignore[arg-type]

    return [(Proposer, "on_ballots", broken)]


def accepted_ignored() -> Sequence[Place]:
    """Who proposes does not heed what others have accepted already."""
    on_promise = Proposer._on_promise

    def broken(self: Proposer, sender: NodeNumber, ballot: Ballot, *more: Any) -> None:
        on_promise(self, sender, ballot._replace(accepted=NO_ROUND, topology=b""), *more)

    return [(Proposer, "_on_promise", broken)]


def removed_ends_at_once() -> Sequence[Place]:
    """Who hears that it was removed ends, whoever else has heard of that epoch."""
    return [(Host, "_end_removed", lambda self, since_us: self.stop())]


# ---- plans ---------------------------------------------------------------------------------------


def a_voter_loses_power_after_it_promised(cluster: Cluster) -> None:
    requests, link = BallotKind.PREPARE, cluster.network.link(2, 3)
    link.holds = lambda message: isinstance(message, Ballot)
    cluster.inject(3, 2, Ballot(requests, 1, Round(9, 3), 0))
    assert cluster.run(S, until=lambda: bool(link.held))
    cluster.hosts[2].kill(keeps=False)
    cluster.hosts[2].start()
    cluster.run(S)
    cluster.inject(1, 2, Ballot(requests, 1, Round(5, 1), 0))
    cluster.run(S)


def who_decided_is_cut_off_before_anybody_hears_of_it(cluster: Cluster) -> None:
    cluster.change(1, b"one", CARTS)
    assert cluster.run(S, until=lambda: cluster.topology.epoch == 2)
    cluster.isolate(1)
    outcomes = cluster.change(4, b"two", VISITS)
    cluster.run(5 * S)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]


def who_decided_is_lost_and_only_the_removed_one_has_heard(cluster: Cluster) -> None:
    cluster.change(1, b"one", RemoveNode("n4"))
    assert cluster.run(60 * S, until=lambda: cluster.topology.member("n4") is None)
    decided = next(host for host in cluster.hosts.values() if is_ahead(cluster, host))
    others = [number for number in cluster.hosts if number != decided.number]
    for number in others:
        cluster.cut(decided.number, number)
        cluster.cut(4, number)
    cluster.run(S)
    decided.kill()
    decided.wipe()
    cluster.heal()
    for number in others:
        cluster.reconnect(4, number)
    decided.start()
    cluster.run(5 * S)
    outcomes = cluster.change(others[0], b"two", CARTS)
    cluster.run(12 * S)
    assert [each.result for each in outcomes] == [ProposalResult.MADE], "stuck for good"


def is_ahead(cluster: Cluster, host: Host) -> bool:
    return host.identity is not None and host.identity.topology == cluster.topology


class Case(NamedTuple):
    """A mutant and the scenario that detects it."""

    bug: Callable[[], Sequence[Place]]
    plan: Callable[[Cluster], None]
    breaks: str
    """The invariant that breaks, or "" if the scenario's own assertion fails."""
    nodes: int = 5


CASES = (
    Case(promises_unsynced, a_voter_loses_power_after_it_promised, "10-a-vote-is-remembered"),
    Case(
        accepted_ignored,
        who_decided_is_cut_off_before_anybody_hears_of_it,
        "10-one-topology-an-epoch",
    ),
    Case(removed_ends_at_once, who_decided_is_lost_and_only_the_removed_one_has_heard, "", nodes=4),
)


def linked(seed: int, nodes: int) -> Cluster:
    cluster = Cluster(seed, nodes=nodes)
    cluster.run(S)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.bug.__name__)
def test_consensus_mutant_is_detected_by_its_scenario(case: Case, seed: int) -> None:
    case.plan(linked(seed, case.nodes))
    bug = Mutant(case.bug.__name__, case.bug.__doc__ or "", case.bug)
    with planted(bug), pytest.raises(Broken if case.breaks else AssertionError) as found:
        case.plan(linked(seed, case.nodes))
    assert getattr(found.value, "invariant", "") == case.breaks, str(found.value)
