"""Finds the gaps in this node's clock that no node can fill, so that sessions can read past them.

A lost dot keeps its actor's floor from rising. A session's watermark for the partition soon lies
above that floor, and no replica would ever pass it. This node therefore checks each lasting gap:

1. It waits, so that no write in the gap is still in flight.
2. Every member reports that it holds no hints and no leftover copy, while no data is moving. Each
   write in the gap that still exists is then on a replica.
3. It starts and completes an exchange with every other replica, all of which are proven.

This node then has every write in the gap that still exists, and *bridges* the gap. These are the
conditions under which a client gives up a lost write (kvclient._routing.lost_writes).

Invariants:
- A bridge affects only watermarks. No floor rises, so a lost write that does come back, as from a
  backup, is not mistaken for a superseded one.
- A check is abandoned if a peer goes down, the topology changes, or this node loses data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvnode.core.jobs.antientropy.responder import ExchangeStart, Holdings
from kvnode.core.keys import Partition
from kvnode.core.messages.background import RootsRequest, RootsResponse
from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.replica.node_clock import Place
from kvnode.core.tasks.runner import TaskGroup
from kvnode.core.tasks.steps import Ask, Steps

_LASTING_US = 30_000_000
"""How long a gap must have lasted before it is checked."""
_TIMEOUT_US = 5_000_000


class _Check(NamedTuple):
    """The check of one partition's gaps, which only waits for exchanges."""

    since: Instant
    """When all members had reported that they hold no hints."""
    drops: int
    """How often the partition's node clock had been discarded by then."""
    ends: dict[int, int]
    """For each actor, the counter below which its gaps are being checked."""
    peers: set[NodeNumber]
    """The replicas with which no exchange has completed yet."""


class GapChecker:
    """Checks the lasting gaps in this node's clock, and bridges them."""

    __slots__ = ("_checks", "_holdings", "_holds_unread", "_next_at", "_noted", "_now", "_polls")

    def __init__(
        self,
        holdings: Holdings,
        polls: TaskGroup[None],
        *,
        now: Callable[[], Instant],
        holds_unread: Callable[[], bool],
    ) -> None:
        """Start without any check.

        Args:
            holdings: The local state, including the node clock.
            polls: Runs the task that asks the members for hints.
            now: Returns the time of the current turn.
            holds_unread: Returns whether this node holds hints or leftover copies, or data moves.
        """
        self._holdings = holdings
        self._polls = polls
        self._now = now
        self._holds_unread = holds_unread
        self._next_at = 0
        self._noted: dict[Place, int] = {}
        self._checks: dict[Partition, _Check] = {}

    def start_if_due(self, reachable: int) -> None:
        """Begin to check the gaps that have lasted, unless a peer is down.

        Args:
            reachable: The number of reachable peers.
        """
        if self._now() < self._next_at or self._polls:
            return
        self._next_at = self._now() + _LASTING_US
        clock = self._holdings.node_clock
        noted, self._noted = self._noted, clock.gap_ends()
        lasting = {
            place: end
            for place, end in noted.items()
            if place[0] not in self._checks and clock.has_open_gap(place, end)
        }
        if lasting and reachable >= len(self._holdings.topology().active_members) - 1:
            self._polls.start(None, self._poll(lasting))

    def abandon(self) -> None:
        """Abandon all checks. They begin again later."""
        self._polls.cancel()
        self._checks.clear()

    def wanted(self, peer: NodeNumber) -> list[Partition]:
        """Return the partitions whose checks wait for an exchange with a peer."""
        return [partition for partition, check in self._checks.items() if peer in check.peers]

    def on_complete(self, begun: ExchangeStart) -> None:
        """Count a complete exchange that this node has started."""
        partition = begun.view.partition
        check = self._checks.get(partition)
        if check is not None and begun.began_at > check.since and begun.peer_floors.is_proven:
            check.peers.discard(begun.peer)
            self._finish_if_compared(partition)

    def _poll(self, lasting: dict[Place, int]) -> Steps[None]:
        holdings = self._holdings
        topology, own = holdings.topology(), holdings.number
        others = [each.number for each in topology.active_members if each.number != own]
        responses = yield Ask(dict.fromkeys(others, RootsRequest(0, ())), _TIMEOUT_US)
        if self._holds_unread() or not all(
            isinstance(report, RootsResponse) and report.keeps_nothing_at(topology.epoch)
            for report in map(responses.get, others)
        ):
            return
        by_partition: dict[Partition, dict[int, int]] = {}
        for (partition, actor), end in lasting.items():
            by_partition.setdefault(partition, {})[actor] = end
        for partition, ends in by_partition.items():
            replicas = {*topology.active(topology.holders(partition, topology.replicas))}
            if own in replicas:
                drops = holdings.node_clock.drops_of(partition)
                self._checks[partition] = _Check(self._now(), drops, ends, replicas - {own})
                self._finish_if_compared(partition)

    def _finish_if_compared(self, partition: Partition) -> None:
        check, clock = self._checks[partition], self._holdings.node_clock
        if check.peers:
            return
        del self._checks[partition]
        if check.drops == clock.drops_of(partition) and self._holdings.proofs.is_proven(partition):
            clock.bridge(partition, check.ends)
