"""Holds the intervals that do not fit into the node clock, until the gaps below them have closed.

Hints arrive in key order, which shuffles their dots. If a fallback node has issued those dots, no
replica has seen them in order, and anti-entropy could not restore a forgotten interval. The gap
would keep tombstones forever.

Invariants:
- The intervals are neither stored nor reported, and forgetting one is safe.
- Their total number is bounded. Hints arrive one partition at a time, so the oldest entry is
  forgotten first: its gaps are probably permanent.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush

from kvnode.core.keys import Partition

Place = tuple[Partition, int]
"""A (partition, actor) pair, which is the key of one entry of the node clock. An actor identifies
a process that coordinates writes.
"""
Run = tuple[int, int]
"""An interval of one actor's write counters that this node has seen, as (first, last)."""
INTERVALS_MAX = 100_000
"""The most intervals of all entries together. They take about 10 MB."""


class ClockOverflow:
    """The excess intervals of each entry of a node clock."""

    def __init__(self) -> None:
        self._heaps: dict[Place, list[Run]] = {}
        self._count = 0

    def add(self, place: Place, runs: Sequence[Run]) -> None:
        """Keep intervals of an entry. They may overlap those that are already kept."""
        for run in runs:
            heappush(self._heaps.setdefault(place, []), run)
        self._count += len(runs)
        while self._count > INTERVALS_MAX:
            self.forget(next(iter(self._heaps)))

    def take(self, place: Place, most: int) -> list[Run]:
        """Remove and return the lowest intervals of an entry."""
        if place not in self._heaps:
            return []
        heap = self._heaps[place]
        lowest = [heappop(heap) for _ in range(min(most, len(heap)))]
        self._count -= len(lowest)
        if not heap:
            del self._heaps[place]
        return lowest

    def forget(self, place: Place) -> None:
        """Discard the intervals of an entry."""
        self._count -= len(self._heaps.pop(place, ()))
