"""Deletes that one replica has reaped while others still hold the tombstone and an older put."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.record import decode
from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import kept_for, pending, sloppy_cluster_of
from tests.sim.world.client import Client
from tests.sim.world.clocks import uncorrected_clocks
from tests.sim.world.cluster import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

S = 1_000_000


def held(cluster: Cluster, node: NodeNumber, name: StorageKey) -> Record:
    (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [name])
    assert data is None or isinstance(data, bytes)
    return decode(name, data) if data else EMPTY


@pytest.mark.long
@uncorrected_clocks
def test_put_older_than_a_forgotten_delete_is_not_resurrected(seed: int) -> None:
    """Fallback nodes hold an old put for two replicas, which end up with it and the delete.

    The third replica has reaped the delete. No hint is pending for it, so it forgets the delete
    before its next exchange with the other two.
    """
    cluster = sloppy_cluster_of(seed)
    partition = cluster.partition_of(encode_key("default", b"k"))
    names = sorted(
        (encode_key("default", b"%d" % at), b"%d" % at)
        for at in range(2_000)
        if cluster.partition_of(encode_key("default", b"%d" % at)) == partition
    )[:150]
    name, key = names[-1]  # in the third slice of a scan of the tombstones
    owners = cluster.owners(name)
    fallbacks = [node for node in cluster.hosts if node not in owners]
    for node in fallbacks:
        for owner in owners:
            cluster.cut(node, owner)
    cluster.run(2 * S)
    assert Client(cluster, 1).put(key, b"old", at=fallbacks[0]).outcome == OK
    hinted = [owner for node in fallbacks for owner, _ in kept_for(cluster, node)]
    (early,) = (owner for owner in owners if owner not in hinted)
    for owner in hinted:
        cluster.hosts[owner].set_clock(-40_000)  # within max_skew, so it reaps later
    cluster.run(2 * S)
    writer = Client(cluster, 2)
    for _, each in names:
        assert writer.put(each, b"new", at=early).outcome == OK
        assert writer.delete(each, at=early).outcome == OK
    assert cluster.run(
        150 * S, until=lambda: not any(held(cluster, early, each).versions for each, _ in names)
    )
    cluster.isolate(early)
    assert [len(held(cluster, owner, name).versions) for owner in hinted] == [1, 1]
    for node in fallbacks:
        for owner in hinted:
            cluster.reconnect(node, owner)
    assert cluster.run(30 * S, until=lambda: pending(cluster) == 0)
    forgotten = WriteBatch()
    forgotten.delete(Family.TOMBSTONES, name)
    cluster.hosts[early].engine.write(forgotten)
    cluster.heal()
    cluster.run(60 * S)
    read = Client(cluster, 9).get(key, r=3)
    assert (read.outcome, read.value) == (OK, None)


@pytest.mark.parametrize(
    "ttl_s", long_except([0, 35, 80, 300], 0, 300), ids=["deleted", "over", "expired", "alive"]
)
def test_write_older_than_a_reaped_delete_is_removed_only_with_proof_or_as_superseded(
    seed: int, ttl_s: int
) -> None:
    """An isolated replica has reaped the delete by the time it learns of older writes.

    Its node clock must still come to cover them: if they arrived from elsewhere later, no other
    replica could say that they are obsolete.
    """
    cluster = sloppy_cluster_of(seed, keyspace=Keyspace(name="default", sloppy=False))
    name = encode_key("default", b"k")
    a, b, away = owners = cluster.owners(name)
    assert Client(cluster, 1).delete(b"k", at=a).outcome == OK
    cluster.run(2 * S)
    cluster.isolate(away)
    cluster.run(2 * S)
    last = b"older" if ttl_s else None
    for number, value in enumerate((b"old", last)):  # from clients with slow clocks
        late = Client(cluster, 2 + number, lag_ms=30_000 - number, restamps=False)
        assert late.put(b"k", value, ttl_ms=1_000 * ttl_s, at=a).outcome == OK
    assert [len(held(cluster, node, name).versions) for node in (a, b, away)] == [2, 2, 1]
    cluster.run(90 * S)
    cluster.heal()
    # The checker fails if a record is removed before every replica's node clock covers it.
    assert cluster.run(
        150 * S, until=lambda: all(held(cluster, each, name) == EMPTY for each in owners)
    )
