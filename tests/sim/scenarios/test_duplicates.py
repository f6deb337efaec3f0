"""Duplicates of a retried write in whole clusters: replacing one attempt replaces all of them."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from kvnode.core.ring.topology import Keyspace, Resolve
from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import KEY, NAME, cluster_of, held, sloppy_cluster_of, values
from tests.sim.world.client import DEADLINE_US, Client
from tests.sim.world.cluster import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

SIBLINGS = Keyspace(name="default", sloppy=False, resolve=Resolve.SIBLINGS)


def tried_twice(seed: int) -> tuple[Cluster, list[int]]:
    """Return a cluster with a put that is stuck at one replica and was retried via another."""
    cluster = cluster_of(seed, keyspace=SIBLINGS)
    a, b, c = cluster.owners(NAME)
    for other in (b, c):
        cluster.network.links[a, other].holds = lambda _: True
    client = Client(cluster, 0)
    client.prefers = b
    client.deaf_to.add(a)
    write = client.put(KEY, b"old", at=a)
    assert (write.outcome, write.attempts) == (OK, 2)
    return cluster, [a, b, c]


def release(cluster: Cluster, a: int, *others: int) -> None:
    for other in others:
        cluster.network.release(a, other)
    cluster.run(1_000_000)


def test_stuck_attempt_does_not_return_as_a_sibling_after_its_retry_was_replaced(
    seed: int,
) -> None:
    cluster, (a, b, c) = tried_twice(seed)
    cluster.run(1_000_000)  # until the stuck node is considered down
    editor = Client(cluster, 1)
    seen = editor.get(KEY, at=b)
    assert seen.values == {b"old"}
    assert editor.put(KEY, b"new", at=b, context=seen).outcome == OK
    release(cluster, a, b, c)
    assert [values(held(cluster, node)) for node in (b, c)] == [[b"new"]] * 2
    for node in (a, b, c):
        assert Client(cluster, 10 + node).get(KEY, at=node, r=3).values == {b"new"}


def test_two_attempts_of_one_put_are_read_as_one_value(seed: int) -> None:
    cluster, (a, b, c) = tried_twice(seed)
    release(cluster, a, b, c)
    assert Client(cluster, 1).get(KEY, at=a, r=3).values == {b"old"}


@pytest.mark.parametrize("us", long_except([10_000_000, 600_000_000], 10_000_000))
def test_client_restored_from_a_memory_snapshot_loses_no_put(seed: int, us: int) -> None:
    cluster = cluster_of(seed)
    client = Client(cluster, 0)
    assert client.put(KEY, b"before").outcome == OK
    clock, then_s = client.engine.clock, client.now_s
    memory: list[Any] = [client.engine.preparer._write_ids, clock]
    then = [{name: copy.copy(getattr(it, name)) for name in it.__slots__} for it in memory]
    for number in range(3):
        assert client.put(KEY, b"lost with the memory %d" % number).outcome == OK
    cluster.run(us)
    for it, was in zip(memory, then, strict=True):
        for name, value in was.items():
            setattr(it, name, value)
    away_s = client.now_s - then_s
    clock._slept_s = lambda: -away_s  # its monotonic clock is rolled back too
    for number in range(3):
        assert client.put(KEY, b"after %d" % number).outcome == OK
        assert Client(cluster, 1 + number).get(KEY).value == b"after %d" % number


@pytest.mark.parametrize("rewrites", [1, 9])
def test_session_that_rewrites_its_key_never_reads_its_own_stuck_attempt(
    seed: int, rewrites: int
) -> None:
    # Two replicas on the other side of a network partition accepted the first attempt and voted for
    # it. The session continues with one replica and fallback nodes, whose hints have no votes.
    cluster = sloppy_cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    for ours in cluster.hosts:
        for theirs in (b, c):
            if ours not in (b, c):
                cluster.cut(ours, theirs)
    cluster.run(3_000_000)
    session = Client(cluster, 0)
    session.prefers = a
    first = session.put(KEY, b"old", at=b, wait=False)
    assert cluster.run(1_000_000, until=lambda: b"old" in values(held(cluster, c)))
    session.cut(b)
    session.cut(c)
    cluster.run(DEADLINE_US, until=lambda: first.outcome is not None)
    assert (first.outcome, first.attempts) == (OK, 2)
    for number in range(rewrites):
        assert session.put(KEY, b"new %d" % number, at=a).outcome == OK
    for other in (b, c):  # not yet to the fallbacks that hold their hints
        cluster.reconnect(a, other)
        session.reconnect(other)
    cluster.run(1_000_000)
    for number in range(12):
        if number == 6:
            cluster.heal()
        read = session.get(KEY, at=(a, b, c)[number % 3])
        assert read.values == {b"new %d" % (rewrites - 1)}
        cluster.run(5_000)
    assert cluster.run(30_000_000, until=cluster.are_owners_equal)
    assert values(held(cluster, b)) == [b"new %d" % (rewrites - 1)]
