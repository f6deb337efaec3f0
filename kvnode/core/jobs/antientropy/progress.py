"""Anti-entropy statistics for operators, for each partition and peer.

The statistics are kept in memory and start at zero when the process starts.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from dataclasses import dataclass

from kvnode.core.jobs.antientropy.exchange import ExchangeStats
from kvnode.core.keys import Partition
from kvnode.core.messages.events import Instant, NodeNumber


@dataclass(slots=True)
class PairProgress:
    """Anti-entropy statistics for one partition and one peer."""

    is_running: bool = False
    completed: int = 0
    """The number of comparisons after which both nodes held the same records."""
    completed_at: int = 0
    """The time of the last complete comparison, in monotonic microseconds."""
    began_at: int = 0
    """When that comparison began. Both nodes have every write that either had by then."""
    broken_off: int = 0
    refused: int = 0
    """How often the peer refused to compare the partition, because the peer was not an owner or was
    rebuilding its hash trees.
    """
    differing: int = 0
    repaired: int = 0


class AntiEntropyProgress:
    """Anti-entropy statistics for every pair of a partition and a peer, and the totals over all
    pairs.
    """

    __slots__ = ("_lines", "differing", "exchanges", "narrowed", "repaired")

    def __init__(self) -> None:
        self._lines: dict[tuple[NodeNumber, Partition], PairProgress] = {}
        self.exchanges = 0
        """The number of exchanges that were started because Merkle root hashes differed."""
        self.differing = 0
        self.repaired = 0
        self.narrowed = 0
        """The number of large collections that were compared by chunk hashes instead of key by
        key.
        """

    def line(self, peer: NodeNumber, partition: Partition) -> PairProgress:
        """Return the anti-entropy statistics for this partition and peer, creating them if
        needed.
        """
        return self._lines.setdefault((peer, partition), PairProgress())

    def __iter__(self) -> Iterator[tuple[NodeNumber, Partition, PairProgress]]:
        for (peer, partition), line in sorted(self._lines.items(), key=lambda entry: entry[0]):
            yield peer, partition, line

    def forget(self, partitions: Set[Partition]) -> None:
        """Reset the statistics of partitions whose owners have changed. The totals are kept."""
        for name in [name for name in self._lines if name[1] in partitions]:
            del self._lines[name]

    def on_begin(self, peer: NodeNumber, partition: Partition) -> None:
        """Count a new exchange (a comparison of the partition with the peer), and mark it as
        running.
        """
        self.exchanges += 1
        self.line(peer, partition).is_running = True

    def on_end(
        self, peer: NodeNumber, partition: Partition, tally: ExchangeStats, *, is_complete: bool
    ) -> None:
        """Add the counters of a finished exchange to the statistics."""
        line = self.line(peer, partition)
        line.is_running = False
        line.broken_off += not is_complete
        line.differing += tally.differing
        line.repaired += tally.repaired
        self.differing += tally.differing
        self.repaired += tally.repaired
        self.narrowed += tally.narrowed

    def on_complete(
        self, peer: NodeNumber, partition: Partition, began_at: Instant, now: Instant
    ) -> None:
        """Record that a partition is now equal on both nodes."""
        line = self.line(peer, partition)
        line.completed += 1
        line.began_at, line.completed_at = began_at, now

    def on_refused(self, peer: NodeNumber, partition: Partition) -> None:
        """Record that a peer refused to compare a partition."""
        self.line(peer, partition).refused += 1
