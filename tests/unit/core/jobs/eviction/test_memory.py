"""A node in memory evicts when its store is full, and lets its caches exceed it only so far."""

from dataclasses import replace

from kvnode.core.jobs.eviction import memory
from kvnode.core.jobs.eviction.memory import memory_shortage, reclaimable_bytes
from kvnode.core.ring.topology import Evict
from kvnode.core.writes.put import Delete
from tests.support.core.host import LIMITS
from tests.unit.core.jobs.eviction.caches import cache, fill, key


def shortage(cluster, used_bytes):
    limits = replace(LIMITS, memory_store_bytes=40_000)
    return sum(memory_shortage(cluster[1].replica.live_bytes, limits, used_bytes).values())


def test_a_keyspace_without_eviction_gives_up_nothing():
    cluster = cache(evict=Evict.NONE)
    fill(cluster, range(10))
    assert reclaimable_bytes(cluster[1].replica.live_bytes) == shortage(cluster, 50_000) == 0


def test_tombstones_cause_no_further_evictions_within_the_overshoot(monkeypatch):
    cluster = cache()
    fill(cluster, range(20))
    assert (shortage(cluster, 30_000), shortage(cluster, 35_000)) == (0, 5_000)
    for number in range(20):
        cluster.run(cluster.write_request(Delete(), key(number)))
    assert shortage(cluster, 35_000) == 0
    monkeypatch.setattr(memory, "CACHE_OVERSHOOT_BYTES", 4_000)
    assert shortage(cluster, 35_000) == 2_000
    assert reclaimable_bytes(cluster[1].replica.live_bytes) == 4_000
