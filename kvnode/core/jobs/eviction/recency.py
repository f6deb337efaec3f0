"""Remembers when keys were last read, in a table of fixed size.

A key's hash selects a slot, which holds the time of the latest read of any key with that slot. A
collision can therefore keep an unused key for longer, but never makes a used key look unused.
Writes need no entry, because a record has their timestamps.

An orderly stop saves the table (kvnode.lifecycle.read_times). The peers then supply the reads that
the node has missed, each with its age, so that a repeated report does not change the order of use.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterable
from heapq import nlargest
from itertools import compress
from zlib import crc32

from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import KeysUsed
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.tasks.steps import Tick

SLOTS = 1 << 21
_LATEST_READS = 32_768
_SLOTS_PER_MESSAGE = 4_096


class Recency:
    """The times of the latest reads of the keys that this node replicates."""

    __slots__ = ("_coordinator", "_latest", "_missed", "_replica", "times")

    def __init__(self, replica: Replica, coordinator: Coordinator) -> None:
        self._replica, self._coordinator = replica, coordinator
        self.times = array("Q")
        """The slots, which are allocated when the first read is noted."""
        self._latest: deque[int] = deque(maxlen=_LATEST_READS)
        self._missed: dict[int, bytearray] = {}
        """For each peer that lacks some reads, a 1 in each slot that it has yet to be sent."""

    def read_ms(self, key: StorageKey) -> int:
        """Return when a key was last read, in ms since 1970, or 0 if no read is known."""
        return self.times[crc32(key) % SLOTS] if self.times else 0

    def restore(self, times: array[int]) -> None:
        """Use a saved table, and remember its latest reads for peers that stopped before them."""
        self.times = times
        latest = nlargest(_LATEST_READS, compress(range(SLOTS), times), key=times.__getitem__)
        self._latest.extend(reversed(latest))

    def note(self, used: KeysUsed, wall_ms: int) -> None:
        """Record reads."""
        times = self.times = self.times or array("Q", [0]) * SLOTS
        if used.ages_ms:
            for each, age_ms in zip(used.hashes, used.ages_ms, strict=False):
                times[each % SLOTS] = max(times[each % SLOTS], wall_ms - age_ms)
            return
        self._latest.extend(used.hashes)
        for each in used.hashes:
            times[each % SLOTS] = wall_ms

    def report(self, tick: Tick) -> None:
        """Report this node's latest reads to all replicas, because any may have to evict next."""
        replica, coordinator = self._replica, self._coordinator
        hashes: dict[int, list[int]] = {}
        for key, n in coordinator.usage.unreported.items():
            for node in replica.topology.holders(replica.trees.partition_of(key), n):
                hashes.setdefault(node, []).append(crc32(key))
        coordinator.usage.unreported.clear()
        for node, some in hashes.items():
            used = KeysUsed(tuple(some))
            if node == replica.number:
                self.note(used, tick.wall_ms)
            elif coordinator.is_healthy(node):
                tick.out.send(node, used)
            else:
                self.note(used, tick.wall_ms)  # This node may be no replica of these keys.
                self._mark_missed(node, some)

    def on_up(self, peer: int) -> None:
        """Note that a peer may lack the latest reads, which were sent while it was failing."""
        if self._latest:
            self._mark_missed(peer, self._latest)

    def peers_to_update(self) -> list[int]:
        """Return the peers that have missed reads, and have either returned or been removed."""
        is_healthy, topology = self._coordinator.is_healthy, self._replica.topology
        return [x for x in self._missed if is_healthy(x) or topology.by_number(x) is None]

    def report_missed(self, peer: int, tick: Tick) -> None:
        """Send a peer the next message with reads that it has missed."""
        marks, slots, slot = self._missed[peer], list[int](), 0
        while len(slots) < _SLOTS_PER_MESSAGE and (slot := marks.find(1, slot)) >= 0:
            marks[slot] = 0
            slots.append(slot)
        is_member = self._replica.topology.by_number(peer) is not None
        if slot < 0 or not is_member:
            del self._missed[peer]
        if slots and is_member:
            ages_ms = [max(0, tick.wall_ms - self.times[each]) for each in slots]
            tick.out.send(peer, KeysUsed(tuple(slots), tuple(ages_ms)))

    def _mark_missed(self, peer: int, hashes: Iterable[int]) -> None:
        marks = self._missed[peer] = self._missed.get(peer) or bytearray(SLOTS)
        for each in hashes:
            marks[each % SLOTS] = 1
