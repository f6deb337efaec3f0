"""Expiry, purging and write order when a clock is far off and then corrected."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.topology import Keyspace
from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import KEY, deliver_hints, held, places, sloppy_cluster_of
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

S = 1_000_000
DAY_MS = 86_400_000
YEAR_MS = 365 * DAY_MS

cut_or_not = pytest.mark.parametrize("is_cut", [False, True], ids=["linked", "cut off"])


def have_a_wrong_clock(cluster: Cluster, node: NodeNumber, *, is_cut: bool, us: int) -> None:
    """Set one node's clock a year ahead for `us` microseconds, then correct it."""
    if is_cut:
        cluster.isolate(node)
        cluster.run(5 * S)
    cluster.hosts[node].set_clock(YEAR_MS)
    cluster.run(us)
    cluster.heal()
    cluster.hosts[node].set_clock(0)


@cut_or_not
@pytest.mark.parametrize("owner", long_except([0, 1, 2], 0))
def test_clock_that_jumps_ahead_does_not_expire_values_on_other_nodes(
    seed: int, owner: int, is_cut: bool
) -> None:
    cluster = sloppy_cluster_of(seed)
    owners, _ = places(cluster)
    assert Client(cluster, 1).put(KEY, b"v", at=owners[0], ttl_ms=DAY_MS).outcome == OK
    cluster.run(25 * S)
    have_a_wrong_clock(cluster, owners[owner], is_cut=is_cut, us=30 * S)
    cluster.run(30 * S)
    read = Client(cluster, 3).get(KEY, at=owners[owner - 1])
    assert (read.outcome, read.value) == (OK, b"v")


@cut_or_not
def test_a_clock_that_jumps_ahead_purges_no_conflict_log(seed: int, is_cut: bool) -> None:
    cluster = sloppy_cluster_of(seed, keyspace=Keyspace(name="default"))
    (a, b, _), _ = places(cluster)
    one, other = Client(cluster, 1), Client(cluster, 2)
    nothing = one.get(KEY, at=a)
    assert one.put(KEY, b"one", at=a, context=nothing).outcome == OK
    assert other.put(KEY, b"other", at=b, context=nothing).outcome == OK
    assert cluster.run(60 * S, until=lambda: bool(cluster.hosts[a].entries()))
    have_a_wrong_clock(cluster, a, is_cut=is_cut, us=90 * S)
    assert cluster.hosts[a].entries()


@cut_or_not
def test_node_evaluates_expiry_correctly_after_its_clock_is_corrected(
    seed: int, is_cut: bool
) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, b, _), _ = places(cluster)
    writer = Client(cluster, 1)
    assert writer.put(b"other", b"x", at=a).outcome == OK
    assert writer.delete(b"other", at=a).outcome == OK
    cluster.run(25 * S)  # after a reap, the node queries the other members
    have_a_wrong_clock(cluster, a, is_cut=is_cut, us=15 * S)
    cluster.run(5 * S)
    assert writer.put(KEY, b"v", at=b, ttl_ms=DAY_MS).outcome == OK
    cluster.run(1 * S)
    read = Client(cluster, 3).get(KEY, at=a)
    assert (read.outcome, read.value) == (OK, b"v")


@pytest.mark.parametrize("ahead_ms", [30_000, 300_000, YEAR_MS])
def test_short_ttl_does_not_expire_early_when_another_node_has_a_fast_clock(
    seed: int, ahead_ms: int
) -> None:
    cluster = sloppy_cluster_of(seed)
    (a, b, c), _ = places(cluster)
    client = Client(cluster, 1)
    assert client.put(KEY, b"v", at=b).outcome == OK
    cluster.hosts[a].set_clock(ahead_ms)
    cluster.run(5 * S)
    assert client.put(KEY, b"lock", at=b, ttl_ms=20_000).outcome == OK
    for node in (b, c):
        read = client.get(KEY, at=node)
        assert (read.outcome, read.value) == (OK, b"lock")
        cluster.run(5 * S)


@pytest.mark.parametrize("timeout_s", [28, 200])
@pytest.mark.parametrize(
    ("clock_ms", "lag_ms"), [(40_000, 0), (0, 40_000)], ids=["a node ahead", "a client behind"]
)
def test_put_after_a_delete_with_a_future_timestamp_is_not_lost(
    seed: int, clock_ms: int, lag_ms: int, timeout_s: int
) -> None:
    """One replica gets the put only by anti-entropy, and may remember the newer-looking delete."""
    cluster = sloppy_cluster_of(seed)
    (a, b, c), _ = places(cluster)
    late = Client(cluster, 1, lag_ms=lag_ms)
    cluster.hosts[a].set_clock(clock_ms)
    cluster.run(2 * S)
    other = Client(cluster, 2, lag_ms=-clock_ms)  # this client follows the clock of node a
    assert other.put(KEY, b"old", at=a).outcome == OK
    assert other.delete(KEY, at=a).outcome == OK
    cluster.run(timeout_s * S, until=lambda: not any(held(cluster, o).versions for o in (a, b, c)))
    cluster.isolate(a)
    cluster.run(2 * S)
    assert late.put(KEY, b"new", at=b).outcome == OK
    deliver_hints(cluster)
    cluster.run(60 * S)
    read = Client(cluster, 3).get(KEY, r=3)
    assert (read.outcome, read.value) == (OK, b"new")
