"""Histories that find the mutants of topology consensus.

Random plans would need thousands of seeds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.ring.ballots import Ballot, BallotKind, Round
from kvnode.core.ring.changes import CreateKeyspace, RemoveNode
from tests.sim.bugs.planted import history
from tests.sim.checks.story import Broken
from tests.sim.world.cluster import Cluster
from tests.sim.world.host import Host

S = 1_000_000
CARTS, VISITS = (CreateKeyspace(name, {}) for name in ("carts", "visits"))


def _play(script: Callable[[Cluster], None], seed: int, nodes: int = 5) -> None:
    cluster = Cluster(seed, nodes=nodes)
    cluster.run(S)
    script(cluster)


finds = partial(history, _play)


@finds("a promise sent before it is durable")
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


@finds("accepted proposals ignored")
def who_decided_is_cut_off_before_anybody_hears_of_it(cluster: Cluster) -> None:
    cluster.change(1, b"one", CARTS)
    assert cluster.run(S, until=lambda: cluster.topology.epoch == 2)
    cluster.isolate(1)
    outcomes = cluster.change(4, b"two", VISITS)
    cluster.run(5 * S)
    assert [each.result for each in outcomes] == [ProposalResult.MADE]


@finds("a removed node exits at once", nodes=4)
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
    if [each.result for each in outcomes] != [ProposalResult.MADE]:
        raise Broken("liveness-core-serves", f"the topology can no longer change: {outcomes}")


def is_ahead(cluster: Cluster, host: Host) -> bool:
    return host.local is not None and host.local.topology == cluster.topology
