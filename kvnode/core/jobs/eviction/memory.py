"""Fits the caches of a node in memory into its store, whatever their `max_bytes` says.

`max_bytes` counts only keys and values, so small values can fill the store long before they reach
it. And an eviction frees little at first, because its tombstone stays for over a minute. Two rules
let writes succeed all the same:

- The node evicts while its store is full, not counting what the caches are about to give up.
- The store counts as full only if it would be so without the caches.

The records of a dropped or flushed keyspace count in neither rule, although the cleanup job
needs some time to remove them.

Both rules hold up to `CACHE_OVERSHOOT_BYTES`, which bounds the memory of the process.
"""

from __future__ import annotations

from kvnode.core.replica.live_bytes import KeyspaceBytes, LiveBytes
from kvnode.core.settings import Limits

CACHE_OVERSHOOT_BYTES = 512 << 20
"""How far the caches can take a store beyond `memory_store_bytes` before writes are refused."""


def reclaimable_bytes(live_bytes: LiveBytes) -> int:
    """Return the memory that does not count towards a full store, because the node can free it."""
    cached = sum([count.memory.total for count in live_bytes.caches()])
    return min(CACHE_OVERSHOOT_BYTES, cached + live_bytes.dropped_memory())


def memory_shortage(live_bytes: LiveBytes, limits: Limits, used_bytes: int) -> dict[bytes, int]:
    """Return the bytes to free, under the stored name of the largest cache, or nothing."""
    caches = live_bytes.caches()
    leaving = sum(map(_leaving_bytes, caches)) + live_bytes.dropped_memory()
    # The last quarter of the overshoot is left for the writes that arrive before their evictions.
    leaving = min(CACHE_OVERSHOOT_BYTES * 3 // 4, leaving)
    shortage = used_bytes - leaving - (limits.memory_store_bytes - limits.reserve_bytes)
    if shortage <= 0 or not caches:
        return {}
    largest = max(caches, key=lambda count: count.memory.total - _leaving_bytes(count))
    return {largest.keyspace.stored.encode(): shortage}


def _leaving_bytes(count: KeyspaceBytes) -> int:
    """Return the memory of a cache's records that will go without any further eviction."""
    dead = count.dead_members.total + count.large_values.unused_bytes
    return min(count.memory.total, count.tombstone_memory.total + dead)
