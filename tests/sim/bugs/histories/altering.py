"""Histories that find the mutants of changing a keyspace's n, r or w.

Random plans would need thousands of seeds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvnode.core.keys import encode_key
from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.messages.events import Event, PeerRequests
from kvnode.core.ring.changes import AlterKeyspace
from kvnode.core.ring.topology import Keyspace, TransferStage
from tests.sim.bugs.planted import Mutant, history, planted
from tests.sim.checks.healing import wait_until
from tests.sim.checks.history import OK
from tests.sim.checks.invariants import misplaced
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

S = 1_000_000
KEYS = [b"%d" % number for number in range(30)]
KEY = KEYS[0]
NAME = encode_key("default", KEY)
TWO = Keyspace(name="two", n=2, r=2, w=2, sloppy=False)


def _play(script: Callable[[Cluster], None], seed: int) -> None:
    cluster = Cluster(seed, keyspaces=(Keyspace(name="default", sloppy=False), TWO))
    cluster.run(S)
    script(cluster)


finds = partial(history, _play)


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


@finds("a new replica of a keyspace keeps its node clock")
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


@finds("remaining replicas do not catch up")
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


@finds("old quorum sizes dropped without waiting")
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


@finds("writes use only the old quorum sizes")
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


@finds("replicas dropped while the rest are unproven")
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


@finds("a misrouted write stored")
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
