"""Mutants of changing a keyspace's n, r or w, each with a short scenario that detects it.

Each scenario passes on the unmodified store and fails with its mutant.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

import pytest

from kvnode.core import node as core
from kvnode.core.keys import encode_key
from kvnode.core.messages import Event, PeerRequests
from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.quorum.operations import Operations
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.ring.changes import AlterKeyspace
from kvnode.core.ring.keyspaces import replication_change
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.topology import Keyspace, Topology, TransferStage
from tests.sim.bugs.planted import Mutant, Place, planted
from tests.sim.checks.healing import wait_until
from tests.sim.checks.history import OK
from tests.sim.checks.invariants import misplaced
from tests.sim.checks.story import Broken
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

S = 1_000_000
KEYS = [b"%d" % number for number in range(30)]
KEY = KEYS[0]
NAME = encode_key("default", KEY)
TWO = Keyspace(name="two", n=2, r=2, w=2, sloppy=False)


# ---- bugs ----------------------------------------------------------------------------------------


def what_others_saw_is_believed() -> Sequence[Place]:
    """Who gets to own one more keyspace takes what it never held of it for superseded."""
    return [(UnprovenPartitions, "gains", lambda self, topology: ())]


def who_stays_is_not_compared() -> Sequence[Place]:
    """Reads ask fewer owners at once, and each may lack what the others have acknowledged."""
    return [(replication_change, "_existing_owners_must_catch_up", lambda old, new: False)]


def hand_over_waits_for_nobody() -> Sequence[Place]:
    """The old numbers are forgotten although most owners may not have heard of the new ones."""
    return [(replication_change, "late", lambda topology, keyspace, view: ())]


def copies_go_while_who_stays_is_in_doubt() -> Sequence[Place]:
    """The copies that go may be the last: an owner that stays has just lost its disk."""
    unready = replication_change.unready

    def broken(topology: Topology, keyspace: Keyspace, view: ClusterView) -> Counter[int]:
        is_filling = keyspace.stage is TransferStage.FILLING
        return unready(topology, keyspace, view) if is_filling else Counter()

    return [(replication_change, "unready", broken)]


def writes_go_by_one_set_of_numbers() -> Sequence[Place]:
    """While a keyspace fills, a write is acknowledged by the old numbers alone."""
    return [(Operations, "_joint_quorum", lambda self, partition, keyspace, w: ())]


def what_waited_is_stored() -> Sequence[Place]:
    """A write that waits at a node is taken after the copy that it is for has gone."""
    return [(core, "reject_misrouted", lambda replica, event, out: event)]


# ---- plans ---------------------------------------------------------------------------------------


def alter(cluster: Cluster, name: str = "default", **numbers: int) -> None:
    outcomes = cluster.change(1, b"%d" % cluster.now_us, AlterKeyspace(name, numbers))
    assert cluster.run(10 * S, until=lambda: bool(outcomes))
    assert outcomes[0].result is ProposalResult.MADE, outcomes


def until(cluster: Cluster, stage: TransferStage | None, name: str = "default") -> None:
    def is_there() -> bool:
        keyspace = cluster.topology.keyspace(name)
        return keyspace is not None and keyspace.stage is stage

    assert cluster.run(100 * S, until=is_there), cluster.topology.altering


def fill(cluster: Cluster, value: bytes = b"v", name: str = "default") -> None:
    for key in KEYS:
        assert Client(cluster, 0).put(key, value, keyspace=name).outcome == OK


def all_owners_get_one_more_keyspace(cluster: Cluster) -> None:
    fill(cluster, name=TWO.name)
    name = encode_key(TWO.name, KEY)
    partition = cluster.partition_of(name)
    first, _, third = cluster.topology.current_replicas(partition, 3)
    incarnations = [cluster.hosts[node].incarnation for node in (first, third)]

    def has_taken_over() -> bool:
        return (
            len(
                {
                    incarnation.replica.node_clock.report(partition)
                    for incarnation in incarnations
                    if incarnation
                }
            )
            == 1
        )

    assert cluster.run(200 * S, until=has_taken_over)
    alter(cluster, TWO.name, n=3)
    until(cluster, None, TWO.name)
    for key in KEYS:
        assert Client(cluster, 1).get(key, keyspace=TWO.name, r=3).value == b"v"


def an_owner_was_away_and_reads_ask_one(cluster: Cluster) -> None:
    away = cluster.owners(NAME)[0]
    fill(cluster)
    cluster.hosts[away].kill()
    cluster.run(2 * S)
    fill(cluster, b"new")
    for node in cluster.hosts:
        cluster.cut(away, node)
    cluster.hosts[away].start()
    cluster.run(S)
    coordinator = next(node for node in cluster.hosts if node != away)
    cluster.change(coordinator, b"fewer", AlterKeyspace("default", {"r": 1, "w": 3}))
    cluster.run(5 * S)
    cluster.heal()
    cluster.run(S // 5)
    for key in KEYS:
        Client(cluster, 1).get(key, at=away)


def most_owners_have_not_heard_of_it(cluster: Cluster) -> None:
    fill(cluster)
    behind = [node for node in cluster.owners(NAME) if node != 1][:2]  # node 1 drives the change
    others = [node for node in cluster.hosts if node not in behind]
    alter(cluster, n=5)
    until(cluster, TransferStage.HANDING_OVER)
    for node in others:
        for late in behind:
            cluster.cut(late, node)
    known = [
        host.incarnation.topology
        for host in (cluster.hosts[node] for node in behind)
        if host.incarnation
    ]
    assert [each.altering[0].stage for each in known] == [TransferStage.FILLING] * 2
    cluster.run(20 * S)
    Client(cluster, 1).put(KEY, b"new", at=others[0])
    cluster.run(S // 100)
    Client(cluster, 2).get(KEY, at=behind[0])


def who_does_not_acknowledge_is_read(cluster: Cluster) -> None:
    """While n rises to five, write with all but two replicas cut off."""
    fill(cluster)
    alter(cluster, n=5)
    assert cluster.topology.altering[0].stage is TransferStage.FILLING
    for node in cluster.owners(NAME)[2:]:
        for other in cluster.hosts:
            cluster.cut(node, other)
    for key in KEYS:
        Client(cluster, 1).put(key, b"new", at=cluster.owners(NAME)[0])


def who_stays_loses_its_disk(cluster: Cluster) -> None:
    fill(cluster, name=TWO.name)
    name = encode_key(TWO.name, KEY)
    stays, goes = cluster.owners(name)
    alter(cluster, TWO.name, n=1)
    until(cluster, TransferStage.HANDING_OVER, TWO.name)
    cluster.cut(stays, goes)
    cluster.hosts[stays].kill()
    cluster.hosts[stays].wipe()
    cluster.hosts[stays].start()
    cluster.run(20 * S)
    cluster.heal()
    until(cluster, None, TWO.name)
    cluster.run(20 * S)
    found = Client(cluster, 1).get(KEY, keyspace=TWO.name)
    if found.value != b"v":
        cluster.fail(name, f"{found.value!r} is left", name="1-nothing-vanishes")


def a_write_waits_while_its_copy_goes(cluster: Cluster) -> None:
    fill(cluster, name=TWO.name)
    name = encode_key(TWO.name, KEY)
    stays, goes = cluster.owners(name)
    host = cluster.hosts[goes]
    submit, waiting = host.submit, list[Event]()

    def put_aside(event: Event) -> None:
        writes = event.writes if isinstance(event, PeerRequests) else ()
        (waiting.append if name in [write.key for write in writes] else submit)(event)

    alter(cluster, TWO.name, n=1)
    until(
        cluster, TransferStage.HANDING_OVER, TWO.name
    )  # both replicas are in sync, and writes still go to both
    with planted(Mutant("waits", "", lambda: [(host, "submit", put_aside)])):
        written = Client(cluster, 1).put(
            KEY, b"new", keyspace=TWO.name, at=stays, timeout_us=60 * S, wait=False
        )
        until(cluster, None, TWO.name)
        wait_until(cluster, lambda: misplaced(cluster), "10-only-owners-hold")
    assert waiting
    for event in waiting:
        host.submit(event)
    cluster.run(S)
    wait_until(cluster, lambda: misplaced(cluster), "10-only-owners-hold")
    assert written.outcome == OK


class Case(NamedTuple):
    """A mutant and the scenario that detects it."""

    bug: Callable[[], Sequence[Place]]
    plan: Callable[[Cluster], None]
    breaks: str


CASES = (
    Case(what_others_saw_is_believed, all_owners_get_one_more_keyspace, "1-nothing-vanishes"),
    Case(who_stays_is_not_compared, an_owner_was_away_and_reads_ask_one, "5-read-is-current"),
    Case(hand_over_waits_for_nobody, most_owners_have_not_heard_of_it, "5-read-is-current"),
    Case(copies_go_while_who_stays_is_in_doubt, who_stays_loses_its_disk, "5-read-is-current"),
    Case(writes_go_by_one_set_of_numbers, who_does_not_acknowledge_is_read, "1-a-slot-counts-once"),
    Case(what_waited_is_stored, a_write_waits_while_its_copy_goes, "10-only-owners-hold"),
)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.bug.__name__)
def test_replication_change_mutant_is_detected_by_its_scenario(case: Case, seed: int) -> None:
    case.plan(linked(seed))
    bug = Mutant(case.bug.__name__, case.bug.__doc__ or "", case.bug)
    with planted(bug), pytest.raises(Broken) as found:
        case.plan(linked(seed))
    assert found.value.invariant == case.breaks, str(found.value)


def linked(seed: int) -> Cluster:
    cluster = Cluster(seed, keyspaces=(Keyspace(name="default", sloppy=False), TWO))
    cluster.run(S)
    return cluster
