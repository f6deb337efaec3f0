"""Anti-entropy of a collection that is large enough to be compared by chunk digests."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.antientropy import range_cursor
from kvnode.core.jobs.antientropy.exchange import PAGE
from tests.sim.checks.checker import OK
from tests.sim.scenarios.clusters import STRICT, cluster_of, converge
from tests.sim.world.client import Client
from tests.sim.world.keys import storage_key

pytestmark = pytest.mark.slow


def test_a_replica_that_missed_entries_of_a_large_collection_is_repaired(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        range_cursor, "FEW", 1
    )  # digests are requested after one page instead of sixteen
    cluster = cluster_of(seed, keyspace=STRICT)
    client = Client(cluster, 0)
    keys = [b"room/%04d" % number for number in range(PAGE + 30)]
    first, *_, last = sorted(cluster.owners(storage_key("default", keys[0])))
    for key in keys:
        if key == keys[-10]:
            cluster.hosts[last].kill()
        assert client.put(key, b"v", at=first).outcome == OK
    cluster.hosts[last].start()
    converge(cluster)
    sums = cluster.hosts[first].incarnation.replica.trees.sums
    assert sums.are_any, "the exchange did not request chunk digests"
