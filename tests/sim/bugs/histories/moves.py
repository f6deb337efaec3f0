"""Histories that find the mutants of rebalancing.

Random plans would need thousands of seeds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.messages.background import KeysResponse
from kvnode.core.messages.events import NodeNumber, ReplicaReadReply, ReplicaWrite, WriteKind
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.ring.membership import RemoveNode, SetNode, SteerTransfers, TransferAction
from kvnode.core.ring.topology import Keyspace, Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.versions.resolve import counted_votes
from tests.sim.bugs.planted import history
from tests.sim.checks.handing_on import check_drain
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import OK
from tests.sim.checks.invariants import states_of
from tests.sim.scenarios.clusters import CONVERGE_US, REAP_US, conflicted, is_still
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

S = 1_000_000
KEY = b"k"
NAME = encode_key("default", KEY)
ONE = Keyspace(name="one", n=1, r=1, w=1, sloppy=False)
BRING_RECORDS = (ReplicaWrite, ReplicaReadReply, KeysResponse)


def _play(script: Callable[[Cluster], None], seed: int) -> None:
    cluster = Cluster(seed, keyspaces=(Keyspace(name="default", sloppy=False), ONE))
    cluster.run(S)
    script(cluster)


finds = partial(history, _play)


def transfer(cluster: Cluster) -> Transfer | None:
    return cluster.topology.transfer(cluster.partition_of(NAME))


def filled(cluster: Cluster) -> tuple[NodeNumber, NodeNumber]:
    """Drain a replica of the key until its replacement is just proven, and return both nodes."""
    partition, (*_, leaving) = cluster.partition_of(NAME), cluster.owners(NAME)
    assert Client(cluster, 0).put(KEY, b"old").outcome == OK
    cluster.change(leaving, b"drained", SetNode(f"n{leaving}", weight=0))
    assert cluster.run(30 * S, until=lambda: transfer(cluster) is not None)
    (newcomer,) = cluster.topology.pending_replicas(partition)
    incarnation = cluster.hosts[newcomer].incarnation
    assert incarnation is not None

    def is_there() -> bool:
        began = incarnation.topology.term(partition, newcomer) > 1
        return began and incarnation.replica.proofs.is_proven(partition)

    assert cluster.run(30 * S, until=is_there)
    return leaving, newcomer


@finds("no handover", "handover without waiting")
def most_of_the_old_row_is_cut_off(cluster: Cluster) -> None:
    leaving, _ = filled(cluster)
    behind = next(node for node in cluster.owners(NAME) if node != leaving)
    others = [node for node in cluster.hosts if node not in (leaving, behind)]
    for node in others:
        cluster.cut(leaving, node)
        cluster.cut(behind, node)
    cluster.run(20 * S)
    writing = next(node for node in others if node in cluster.owners(NAME))
    Client(cluster, 1).put(KEY, b"new", at=writing)
    assert Client(cluster, 2).get(KEY, at=behind).value == b"old"


@finds("a proof from an earlier term accepted")
def a_newcomer_begins_again_and_is_not_heard(cluster: Cluster) -> None:
    _, newcomer = filled(cluster)
    others = [host for number, host in cluster.hosts.items() if number != newcomer]
    partition = cluster.partition_of(NAME)

    def is_known() -> bool:
        reported = [
            host.incarnation.rebalancer.view.statuses.get(newcomer)
            for host in others
            if host.incarnation
        ]
        return all(each is not None and partition in each.proven for each in reported)

    assert cluster.run(S, until=is_known)
    for node in cluster.hosts:
        cluster.network.link(newcomer, node).holds = lambda reported: type(reported) is not Ballot
    for number, order in enumerate((TransferAction.CANCEL, TransferAction.RESUME)):
        cluster.change(others[0].number, b"%d" % number, SteerTransfers(order))
        cluster.run(S)
    cluster.run(5 * S)


@finds("a reordered replica trusted")
def owners_of_different_numbers_of_copies_change(cluster: Cluster) -> None:
    """The first replica is the only one for a keyspace with n = 1."""
    keys = [b"%d" % number for number in range(40)]
    for key in keys:
        assert Client(cluster, 0).put(key, b"v", keyspace=ONE.name).outcome == OK
    for weight in (0.0, 1.0):
        cluster.change(1, b"%f" % weight, SetNode("n2", weight=weight))
        cluster.run(2 * S)
        assert cluster.run(100 * S, until=lambda: is_still(cluster.topology))
    assert [Client(cluster, 1).get(key, keyspace=ONE.name).value for key in keys] == [b"v"] * 40


@finds("a gained keyspace begins no term")
def a_replica_is_lost_during_a_handover_without_a_spare_node(cluster: Cluster) -> None:
    """The new fourth replica takes the lost node's position in the old list."""
    writer = Client(cluster, 0)
    absence = writer.get(KEY)
    assert Client(cluster, 1).put(KEY, b"old", w=3).outcome == OK
    cluster.change(1, b"wide", CreateKeyspace("wide", {"n": 4}))
    cluster.run(5 * S)
    first, lost, third, leaving = cluster.topology.owner_numbers[cluster.partition_of(NAME)]
    cluster.change(first, b"remove", RemoveNode(f"n{leaving}"))
    handing_over = TransferStage.HANDING_OVER
    assert cluster.run(
        60 * S, until=lambda: (moving := transfer(cluster)) and moving.stage is handing_over
    )
    cluster.hosts[lost].kill()
    cluster.change(first, b"lose", RemoveNode(f"n{lost}", lost=True, accepts_loss=True))
    assert cluster.run(
        10 * S,
        until=lambda: not any(cluster.known_to(node).by_number(lost) for node in cluster.hosts),
    )
    # The write carries its sibling, which the new replica must not refuse as superseded.
    cluster.cut(first, third)  # The coordinator then waits for the new replica's reply.
    writer.put(KEY, b"sibling", context=absence, at=first, wait=False)
    cluster.run(S // 10)
    cluster.heal()
    cluster.run(5 * S)


@finds("reaping ignores the pending replicas")
def a_proven_newcomer_misses_a_delete(cluster: Cluster) -> None:
    _, newcomer = filled(cluster)
    cluster.isolate(newcomer)
    assert Client(cluster, 1).delete(KEY).outcome == OK
    cluster.run(REAP_US + CONVERGE_US)
    assert transfer(cluster) is not None
    cluster.heal()
    end_well(cluster, [("default", KEY)])


@finds("a former replica deletes at once")
def who_leaves_has_the_only_copy_of_a_write(cluster: Cluster) -> None:
    leaving, _ = filled(cluster)
    writer, others = Client(cluster, 1), [node for node in cluster.hosts if node != leaving]
    for node in others:
        writer.cut(node)
        cluster.network.link(leaving, node).holds = lambda reported: type(reported) in BRING_RECORDS
    writer.put(KEY, b"new", at=leaving, timeout_us=S // 10, wait=False)
    assert cluster.run(30 * S, until=lambda: is_still(cluster.topology))
    cluster.run(S // 10)  # all nodes learn the new topology
    for node in others:
        cluster.network.release(leaving, node)  # too late to be accepted
    end_well(cluster, [("default", KEY)])
    assert Client(cluster, 2).get(KEY).value == b"new"


@finds("a partition copied from any replica")
def a_vote_is_with_who_leaves_alone(calm: Cluster) -> None:
    """Drain the only replica that knows of its own vote, without concurrent writes.

    Two of three replicas voted for the older value. One of them is repaired last, so that no other
    node has its vote.
    """
    cluster, (a, leaving, c) = conflicted(calm.seed, limits=Limits(settle_after_ms=86_400_000))
    for source, target in ((a, c), (c, a), (a, leaving)):
        (held,) = cluster.hosts[source].engine.multi_get(Family.RECORDS, [NAME])
        repair = ReplicaWrite(0, NAME, held, cluster.now_us + S, WriteKind.REPAIR, 0)
        cluster.inject(source, target, repair)
        cluster.run(S // 100)
    cluster.heal()
    knows = [node for node, held in states_of(cluster, NAME) if leaving in counted_votes(held)]
    assert knows == [leaving]
    for node in cluster.hosts:  # so that the other replicas respond first
        cluster.network.link(leaving, node).delay_us = (20_000, 30_000)
    check_drain(cluster, leaving, [("default", KEY)])
