"""Remembers when keys were last read, in a table of fixed size.

A key's hash selects a slot, which holds the time of the latest read of any key with that slot. A
collision can therefore keep an unused key for longer, but never makes a used key look unused.
Writes need no entry, because a record has their timestamps.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Sequence
from zlib import crc32

from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import KeysUsed
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.features import FeatureLevel
from kvnode.core.tasks.steps import Tick

_SLOTS = 1 << 21
_LATEST_READS = 32_768


class Recency:
    """The times of the latest reads of the keys that this node replicates."""

    __slots__ = ("_coordinator", "_latest", "_replica", "_times")

    def __init__(self, replica: Replica, coordinator: Coordinator) -> None:
        self._replica, self._coordinator = replica, coordinator
        self._times = array("Q")
        """The slots, which are allocated when the first read is noted."""
        self._latest: deque[int] = deque(maxlen=_LATEST_READS)

    def read_ms(self, key: StorageKey) -> int:
        """Return when a key was last read, in ms since 1970, or 0 if no read is known."""
        return self._times[crc32(key) % _SLOTS] if self._times else 0

    def note(self, hashes: Sequence[int], wall_ms: int) -> None:
        """Record that the keys with these hashes have just been read."""
        times = self._times = self._times or array("Q", [0]) * _SLOTS
        self._latest.extend(hashes)
        for each in hashes:
            times[each % _SLOTS] = wall_ms

    def report(self, tick: Tick) -> None:
        """Report this node's latest reads to all replicas, because any may have to evict next."""
        replica, coordinator = self._replica, self._coordinator
        hashes: dict[int, list[int]] = {}
        for key, n in coordinator.usage.unreported.items():
            for node in replica.topology.holders(replica.trees.partition_of(key), n):
                hashes.setdefault(node, []).append(crc32(key))
        coordinator.usage.unreported.clear()
        for node, used in hashes.items():
            if node == replica.number:
                self.note(used, tick.wall_ms)
            elif coordinator.is_healthy(node):
                self._send(node, used, tick)

    def report_latest(self, peer: int, tick: Tick) -> None:
        """Repeat the latest reads to a peer that has been away, and may have restarted."""
        self._send(peer, [*dict.fromkeys(self._latest)], tick)

    def _send(self, peer: int, hashes: Sequence[int], tick: Tick) -> None:
        if hashes and self._replica.peer_levels.supports(peer, FeatureLevel.SIZE_LIMITS):
            tick.out.send(peer, KeysUsed(tuple(hashes)))
