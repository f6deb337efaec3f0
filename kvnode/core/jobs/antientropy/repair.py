"""Tracks a repair that an operator has requested with `kvnode repair`.

A repair compares some or all of this node's partitions with their other owners immediately. It uses
the ordinary anti-entropy sweeps: it starts them early and watches their progress. The owner with
the lower node number initiates each comparison, so a cluster-wide repair needs a repair on every
node. Comparisons with a peer that is down wait until it returns.

Invariants:
- A node runs one repair at a time.
- A partition and peer count as done only after a comparison that began after the start.
- Cancelling aborts the running exchanges. Starting the same repair again resumes it.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from kvnode.core.jobs.antientropy.responder import Holdings
from kvnode.core.jobs.antientropy.schedule import ExchangeSchedule
from kvnode.core.keys import Partition
from kvnode.core.messages.events import Instant, NodeNumber

_HURRY_US = 1_000_000
"""Microseconds between the extra rounds of anti-entropy that `kvnode repair` triggers. The extra
rounds retry comparisons that were aborted.
"""


class RepairState(StrEnum):
    """The state of the latest repair that an operator requested with `kvnode repair`."""

    NONE = "none"
    """No repair has been requested since the process started."""
    RUNNING = "running"
    CANCELLED = "cancelled"
    DONE = "done"


class RepairPairState(StrEnum):
    """The state of the comparison of one partition with one peer."""

    WAITING = "waiting"
    RUNNING = "running"
    DONE = "done"


class RepairPair(NamedTuple):
    """The progress of an operator's repair for one partition and one other replica of that
    partition.
    """

    partition: Partition
    peer: NodeNumber
    state: RepairPairState
    differing: int
    """The number of keys that were found to differ since the repair began."""
    repaired: int


@dataclass(frozen=True, slots=True)
class _Before:
    """The anti-entropy counters of one partition and peer when the repair began. They are
    subtracted from the current counters to give the repair's own progress.
    """

    completed: int = 0
    differing: int = 0
    repaired: int = 0


_Pair = tuple[Partition, NodeNumber]


class Repair:
    """Tracks the most recent repair that an operator has started on this node."""

    __slots__ = (
        "_before", "_began_at", "_done", "_holdings", "_hurried_at", "_state", "_sweeps",
        "began_ms", "ended_ms",
    )  # fmt: skip

    def __init__(self, sweeps: ExchangeSchedule, holdings: Holdings) -> None:
        self._sweeps = sweeps
        self._holdings = holdings
        self._before: dict[_Pair, _Before] = {}
        self._done: dict[_Pair, RepairPair] = {}
        self._state = RepairState.NONE
        self._began_at = self._hurried_at = Instant(0)
        self.began_ms = 0
        """When the repair began, in ms since 1970."""
        self.ended_ms = 0
        """When the repair ended, in ms since 1970; 0 while it is running."""

    @property
    def state(self) -> RepairState:
        """The state of the repair at the last call of `poll`."""
        return self._state

    def start(self, partitions: Collection[int], now: Instant, wall_ms: int) -> None:
        """Start a repair of these partitions, or of all owned partitions if none are given.

        A cancelled repair of the same partitions is resumed. Partitions that this node does not own
        are ignored.
        """
        pairs = self._pairs(partitions)
        if self._state is not RepairState.CANCELLED or pairs != [*self._before]:
            self._before = {pair: self._now_at(pair) for pair in pairs}
            self._done.clear()
            self._began_at, self.began_ms = now, wall_ms
        self._state, self.ended_ms = RepairState.RUNNING, 0
        self._hurry(now)

    def cancel(self, wall_ms: int) -> None:
        """Cancel a running repair, and abort the anti-entropy comparisons of its partitions."""
        if self._state is RepairState.RUNNING:
            self._state, self.ended_ms = RepairState.CANCELLED, wall_ms
            self._sweeps.stop({partition for partition, _ in self._before})

    def poll(self, now: Instant, wall_ms: int) -> list[RepairPair]:
        """Return the repair's progress for each partition and peer.

        This also marks a finished repair as done, or triggers another round of anti-entropy if one
        is due.
        """
        parts = [self._part(pair, before) for pair, before in self._before.items()]
        if self._state is RepairState.RUNNING:
            if len(self._done) == len(self._before):
                self._state, self.ended_ms = RepairState.DONE, self._finished_ms(now, wall_ms)
            elif now - self._hurried_at >= _HURRY_US:
                self._hurry(now)
        return parts

    # ---- internals -----------------------------------------------------------------------

    def _pairs(self, partitions: Collection[int]) -> list[_Pair]:
        """Return the partitions and peers for which this node initiates the comparison."""
        number, topology = self._holdings.number, self._holdings.topology()
        return [
            (partition, peer)
            for partition in self._holdings.proofs.owned()
            if not partitions or partition in partitions
            for peer in sorted(topology.holders(partition, topology.replicas))
            if peer > number
        ]

    def _hurry(self, now: Instant) -> None:
        self._hurried_at = now
        self._sweeps.kick(now)

    def _now_at(self, pair: _Pair) -> _Before:
        line = self._sweeps.progress.line(pair[1], pair[0])
        return _Before(line.completed, line.differing, line.repaired)

    def _part(self, pair: _Pair, before: _Before) -> RepairPair:
        if pair in self._done:
            return self._done[pair]
        partition, peer = pair
        line = self._sweeps.progress.line(peer, partition)
        if line.completed < before.completed:
            # The anti-entropy counters were reset when the partition's owners changed, so count
            # from zero.
            before = self._before[pair] = _Before()
        differing, repaired = line.differing - before.differing, line.repaired - before.repaired
        is_done = line.completed > before.completed and line.began_at >= self._began_at
        state = RepairPairState.RUNNING if line.is_running else RepairPairState.WAITING
        part = RepairPair(
            partition, peer, RepairPairState.DONE if is_done else state, differing, repaired
        )
        if is_done and self._state is RepairState.RUNNING:
            self._done[pair] = part
        return part

    def _finished_ms(self, now: Instant, wall_ms: int) -> int:
        """Return when the last comparison completed, which may be long before this call."""
        lines = [self._sweeps.progress.line(peer, partition) for partition, peer in self._before]
        latest = max((line.completed_at for line in lines), default=now)
        return max(self.began_ms, wall_ms - (now - latest) // 1_000)
