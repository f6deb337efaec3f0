"""Read-modify-write in keyspaces that return one of several siblings.

Every acknowledged write must stay live, be superseded or reach the conflict log, and the writer
must see its own change.
"""

from __future__ import annotations

from functools import partial

import pytest

from kvnode.core.constants import SIBLINGS_KEPT
from kvnode.core.requests.quorum import explain
from kvnode.core.ring.topology import Keyspace, Resolve
from kvproto.formats.timestamps import CONCURRENCY_WINDOW_MS
from tests.sim.bugs.planted import Mutant, planted
from tests.sim.checks.checker import OK, Read, Write
from tests.sim.checks.healing import end_well
from tests.sim.checks.story import Broken
from tests.sim.scenarios.clusters import KEY, NAME, answer, cluster_of, held, logged, values
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

MINUTE_US = 60_000_000
ANY_RULE = pytest.mark.parametrize("resolve", [Resolve.MAJORITY, Resolve.NEWEST])


def two_baskets(
    seed: int, resolve: Resolve = Resolve.MAJORITY, *, is_sloppy: bool = False
) -> Cluster:
    """Return a cluster in which two clients have read the key and each put with that context."""
    keyspace = Keyspace(name="default", sloppy=is_sloppy, resolve=resolve)
    cluster = cluster_of(seed, keyspace=keyspace)
    assert Client(cluster, 0).put(KEY, b"eggs").outcome == OK
    clients = [Client(cluster, 1), Client(cluster, 2)]
    reads = [client.get(KEY) for client in clients]
    for client, read, value in zip(clients, reads, (b"eggs, milk", b"eggs, rye"), strict=True):
        assert client.put(KEY, value, context=read).outcome == OK
    return cluster


def alive(cluster: Cluster) -> list[bytes]:
    """Return the key's live values, asserting that all replicas have the same."""
    first, *others = [sorted(values(held(cluster, node))) for node in cluster.owners(NAME)]
    assert all(other == first for other in others)
    return first


@ANY_RULE
def test_sibling_hidden_from_a_reader_survives_its_put_until_it_is_logged(
    seed: int, resolve: Resolve
) -> None:
    cluster = two_baskets(seed, resolve)
    reader = Client(cluster, 3)
    read = reader.get(KEY)
    (lost,) = {b"eggs, milk", b"eggs, rye"} - {read.value}
    assert reader.put(KEY, b"bread", context=read).outcome == OK
    cluster.run(1_000_000)
    assert alive(cluster) == sorted([b"bread", lost])
    assert (reader.get(KEY).value, answer(cluster)) == (b"bread", b"bread")
    cluster.run(MINUTE_US)
    assert alive(cluster) == [b"bread"]
    assert logged(cluster) == {node: [lost] for node in cluster.owners(NAME)}


def test_put_with_the_merged_context_replaces_all_siblings(seed: int) -> None:
    cluster = two_baskets(seed)
    reader = Client(cluster, 3)
    read = reader.get(KEY)
    assert read.values == {b"eggs, milk", b"eggs, rye"}
    assert reader.put(KEY, b"eggs, milk, rye", context=read, is_merged=True).outcome == OK
    cluster.run(1_000_000)
    assert alive(cluster) == [b"eggs, milk, rye"]


def test_delete_with_a_context_keeps_the_sibling_hidden_from_its_reader(seed: int) -> None:
    cluster = two_baskets(seed)
    reader = Client(cluster, 3)
    assert reader.put(KEY, None, context=reader.get(KEY)).outcome == OK
    cluster.run(1_000_000)
    assert len(alive(cluster)) == 2
    assert answer(cluster) is None


def test_put_without_a_context_replaces_all_older_siblings(seed: int) -> None:
    cluster = two_baskets(seed)
    assert Client(cluster, 3).put(KEY, b"bread").outcome == OK
    cluster.run(1_000_000)
    assert alive(cluster) == [b"bread"]


def test_sibling_hidden_before_an_outage_does_not_outvote_a_write_made_during_it(
    seed: int,
) -> None:
    """The old sibling has more votes than the write, which only one replica voted for."""
    cluster = two_baskets(seed, is_sloppy=True)
    reader = Client(cluster, 3)
    read = reader.get(KEY, r=3)
    one, *others = cluster.owners(NAME)
    for node in others:
        cluster.hosts[node].kill()
    cluster.run(1_100 * CONCURRENCY_WINDOW_MS)
    assert reader.put(KEY, b"bread", context=read, at=one).outcome == OK
    for node in others:
        cluster.hosts[node].start()
    cluster.run(MINUTE_US)
    assert answer(cluster) == b"bread"


def change_again_and_again(client: Client, times: int, writes: list[Write]) -> None:
    """Read the key and put a new value with that context, `times` times in a row."""

    def change(read: Read) -> None:
        value = b"%d.%d" % (client.number, times)
        writes.append(client.put(KEY, value, context=read, wait=False))
        if times > 1:
            client.cluster.later(3_000, partial(change_again_and_again, client, times - 1, writes))

    client.get(KEY, wait=False, then=change)


def test_contended_read_modify_write_succeeds_and_loses_no_write_silently(
    seed: int,
) -> None:
    cluster = two_baskets(seed)
    writes: list[Write] = []
    for number in range(10, 22):
        change_again_and_again(Client(cluster, number), 25, writes)
    cluster.run(10_000_000)
    assert len(writes) == 12 * 25
    assert {write.outcome for write in writes} == {OK}
    assert len(alive(cluster)) <= SIBLINGS_KEPT
    end_well(cluster, [("default", KEY)])
    cluster.run(MINUTE_US)
    assert len(alive(cluster)) == 1


def test_checker_detects_writes_lost_by_a_context_that_covers_hidden_siblings(seed: int) -> None:
    """Contexts once had this bug. Planting it again shows that the check is effective."""

    def too_large(op: object, decision: object, merged: object) -> object:
        received, _ = contexts(op, decision, merged)  # type: ignore[arg-type]
        return received, received

    contexts = explain.contexts
    bug = Mutant("too large a context", "", lambda: [(explain, "contexts", too_large)])
    with planted(bug), pytest.raises(Broken) as found:
        cluster = two_baskets(seed)
        reader = Client(cluster, 3)
        reader.put(KEY, b"bread", context=reader.get(KEY))
    assert found.value.invariant == "1-nothing-vanishes"
