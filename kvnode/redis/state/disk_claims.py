"""Counts what a node's commands are going to write, and finds the disks that could not take it.

The other nodes admit commands at the same time, so each node claims only an equal share of a disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic

from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.redis.protocol.parser import ARGUMENT_COST

_COPIES = 2
"""A disk holds new data in the write-ahead log and in a table at the same time."""
_USABLE = 3 / 8
"""The part of a disk's reserve that admitted writes may use (kvnode.core.replica.space)."""
_ALWAYS_FITS = _USABLE * (1 << 20)
"""That part of the smallest reserve that can be configured."""
_STATUS_S = 10.0
"""How old a member's report of its free space can be."""


def size_of(strings: Sequence[bytes]) -> int:
    """Return an estimate of the bytes that are stored for these arguments or members."""
    return sum(map(len, strings)) + ARGUMENT_COST * len(strings)


class DiskClaims:
    """The bytes that this node's commands are writing, or have written recently."""

    __slots__ = ("_earlier", "_recent", "_recent_until", "running")

    def __init__(self) -> None:
        self.running = 0
        self._recent = self._earlier = 0
        """What has been written in two periods, and may be missing from the members' reports."""
        self._recent_until = 0.0

    def release(self, size: int, *, is_written: bool) -> None:
        """Record that a command which had claimed `size` bytes has ended."""
        self.running -= size
        if is_written:
            self._recent += size

    def too_small(self, node: Node) -> set[NodeNumber]:
        """Return the members whose disks may not take all that the running commands have claimed.

        Memory has no hard end, so a node in memory lets every admitted command finish.
        """
        self._age()
        needed = _COPIES * self.running * len(node.topology.members)
        if needed <= _ALWAYS_FITS or node.limits.memory_store_bytes:
            return set()
        unreported = _COPIES * (self._recent + self._earlier) * node.topology.replicas
        configured, small = node.limits.min_free_bytes, set()
        for number, status in node.rebalancer.view.statuses.items():
            # A reserve is at most a quarter of its disk, whose size is known only within bounds.
            free = status.free_bytes
            least, most = min(configured, (status.bytes + free) // 4), min(configured, free)
            if free and needed > _USABLE * least + max(0, free - most - unreported):
                small.add(number)
        return small

    def _age(self) -> None:
        if (now := monotonic()) >= self._recent_until:
            self._earlier = self._recent if now < self._recent_until + _STATUS_S else 0
            self._recent, self._recent_until = 0, now + _STATUS_S
