"""The floors that each node has now, and those that it has had on disk at any time.

A replica reports its floors to its peers, which then reap tombstones or delete hints. The replica
may die, or lose its disk, before a peer acts on the report. The checker therefore accepts such a
step if the replica's floors cover it now (in memory, or on disk if the replica is dead), or if they
once covered it durably. Being dead or unproven is no evidence in itself.

Its tests are in tests/sim/checks/test_excuses.py.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.versions.dvvset import Context, Dot

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

# The stored format is decoded here, so that the checker does not share a decoding bug.
_NAME = struct.Struct(">IQ")
_FLOOR = struct.Struct("<BQ")
_INTERVAL = struct.Struct("<QQ")


class FloorHistory:
    """Answers which dots a node has seen, whether it is running or not."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._synced: dict[tuple[NodeNumber, bytes], list[bytes]] = {}
        """Every value that an entry of a node's floors has had durably, oldest first."""

    def note_synced(self, node: NodeNumber, entries: Mapping[bytes, bytes | None]) -> None:
        """Record that these entries of a node's floors are durable."""
        for name, data in entries.items():
            if data is not None:
                self._synced.setdefault((node, name), []).append(data)

    def on_start(self, node: NodeNumber) -> None:
        """Record the floors that a node starts with: opening the store makes them durable."""
        self.note_synced(node, self._on_disk(node))

    def has_seen(self, node: NodeNumber, key: StorageKey, context: Context) -> bool:
        """Return whether a node's current floors cover a context."""
        return all(self._has(node, key, *need) for need in _needs(context))

    def has_ever_seen(self, node: NodeNumber, key: StorageKey, context: Context) -> bool:
        """Return whether a node's floors cover a context now, or once covered it durably."""
        partition = self._cluster.partition_of(key)
        for dot, is_range in _needs(context):
            earlier = reversed(self._synced.get((node, _NAME.pack(partition, dot.actor)), ()))
            if not self._has(node, key, dot, is_range) and not any(
                _covers(entry, dot.counter, is_range) for entry in earlier
            ):
                return False
        return True

    def _has(self, node: NodeNumber, key: StorageKey, dot: Dot, is_range: bool) -> bool:
        partition, incarnation = (
            self._cluster.partition_of(key),
            self._cluster.hosts[node].incarnation,
        )
        if incarnation is None:
            entry = self._on_disk(node).get(_NAME.pack(partition, dot.actor))
            return entry is not None and _covers(entry, dot.counter, is_range)
        if is_range:
            return incarnation.replica.node_clock.floor(partition, dot.actor) >= dot.counter
        return incarnation.replica.node_clock.has_seen(partition, dot)

    def _on_disk(self, node: NodeNumber) -> Mapping[bytes, bytes]:
        return self._cluster.hosts[node].disk.spaces.families[Family.FLOORS]


def _needs(context: Context) -> Iterator[tuple[Dot, bool]]:
    """Yield the entries of a context, each with whether it includes all lower counters."""
    yield from ((Dot(*entry), True) for entry in context.vector.items())
    yield from ((dot, False) for dot in context.dots)


def _covers(entry: bytes, counter: int, is_range: bool) -> bool:
    if counter <= _FLOOR.unpack_from(entry)[1]:
        return True
    intervals = _INTERVAL.iter_unpack(entry[_FLOOR.size :])
    return not is_range and any(first <= counter <= last for first, last in intervals)
