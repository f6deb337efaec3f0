"""Creates the components that keep a node's data equal to that of the other replicas.

These are anti-entropy, tree rebuilding, reaping, settling and cleanup. This module connects them to
each other and reports their state. kvnode.core.jobs delivers their events and runs their timers.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass, field
from functools import partial

from kvnode.core.antientropy.exchange import SharedRanges
from kvnode.core.antientropy.key_repair import KeyRepairer
from kvnode.core.antientropy.responder import ExchangeResponder, Holdings, PeerClocks
from kvnode.core.antientropy.schedule import ExchangeSchedule
from kvnode.core.antientropy.tree_rebuild import TreeRebuilder
from kvnode.core.background_messages import (
    BackgroundRequests,
    BackgroundResponses,
    KeysResponse,
    LogLosers,
    Prune,
    StateRequest,
)
from kvnode.core.conflicts.log_handoff import LogHandoff
from kvnode.core.conflicts.pruning import Pruner
from kvnode.core.conflicts.settler import Settler
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.keyspace_cleanup import KeyspaceCleanup
from kvnode.core.messages import (
    NodeNumber,
)
from kvnode.core.reaping.reaper import Reaper
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.streamed_records import take_copy
from kvnode.core.ring.ownership_epochs import OwnershipEpochs
from kvnode.core.settings import Limits


@dataclass(frozen=True, slots=True)
class Convergence:
    """How this node stands, for those who wait until all are equal."""

    unproven: tuple[Partition, ...]
    unknown: tuple[Partition, ...]
    """Partitions whose trees are being rebuilt."""
    in_flight: int
    """Exchanges and keys that are being mended, here or for others."""
    roots: dict[tuple[NodeNumber, Partition], int] = field(default_factory=dict)
    """For each other owner and partition: the root of what both own."""


class Background:
    """The background work of one node."""

    __slots__ = (
        "_replica",
        "_rows",
        "cleanup",
        "holdings",
        "log_handoff",
        "pruner",
        "reaper",
        "rebuilder",
        "repairer",
        "responder",
        "schedule",
        "settler",
    )  # fmt: skip

    def __init__(
        self, replica: Replica, limits: Limits, is_healthy: Callable[[NodeNumber], bool]
    ) -> None:
        self._replica = replica
        self.holdings = Holdings(
            replica.number,
            replica.last_own,
            replica.trees,
            replica.floors,
            replica.proving,
            lambda: replica.topology,
        )
        self.repairer = KeyRepairer(
            replica.number,
            replica.questions,
            window=limits.exchange_window,
            per_s=limits.exchange_keys_per_s,
        )
        self.reaper = Reaper(replica, self.holdings, limits)
        self.responder = ExchangeResponder(self.holdings, self._on_peer_floors, replica.peer_levels)
        self.schedule = ExchangeSchedule(
            self.holdings, self.repairer, limits, self._on_peer_floors, replica.questions
        )
        self.pruner = Pruner(replica, limits)
        self.settler = Settler(replica, limits, is_healthy)
        self.log_handoff = LogHandoff(replica, is_healthy)
        self.cleanup = KeyspaceCleanup(replica)
        self.schedule.former.give_up = self._give_up
        self.schedule.exchanges.copies.store = partial(take_copy, replica)
        self._rows = OwnershipEpochs(replica.topology)
        self.schedule.changed_after = self._rows.changed_after
        self.rebuilder = TreeRebuilder(replica)

    def note_topology(self) -> Set[Partition]:
        """Record the replica's new topology. Return the partitions whose replicas have changed."""
        before = self._rows.epoch
        self._rows.follow(self._replica.topology)
        return self._rows.changed_after(before)

    def asked_for(self, event: BackgroundRequests) -> list[StorageKey]:
        """Return the records that the turn which answers must see."""
        return [
            request.key
            for request in event.requests
            if isinstance(request, StateRequest | LogLosers | Prune)
        ]

    def told_of(self, event: BackgroundResponses) -> list[StorageKey]:
        """Return the records that the turn which hears it must see."""
        copies = (
            response
            for response in event.responses
            if isinstance(response, KeysResponse) and response.records
        )
        return [key for response in copies for key in response.keys]

    # ---- for people ----------------------------------------------------------------------

    def convergence(self) -> Convergence:
        """Return how this node stands. Costs O(partitions)."""
        replica = self._replica
        roots = {}
        for partition in replica.proving.owned():
            for node in replica.topology.holders(partition, replica.topology.replicas):
                view = self.holdings.shared(node, partition)
                if view is not None:
                    roots[node, partition] = replica.trees.root(partition, view.least_n)
        return Convergence(
            replica.proving.unproven,
            replica.trees.unknown,
            self.schedule.exchanges.in_flight + self.repairer.in_flight + self.responder.in_flight,
            roots,
        )

    # ---- within --------------------------------------------------------------------------

    def _on_peer_floors(self, peer: NodeNumber, view: SharedRanges, heard: PeerClocks) -> None:
        self.reaper.proof.on_report(peer, view.partition, heard)

    def _give_up(self, partition: Partition) -> None:
        self.cleanup.give_up(partition)
        self.reaper.on_given_up(partition)
