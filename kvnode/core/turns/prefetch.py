"""Lists the keys that must be fetched from the store before a turn (iteration of the node's loop).

The core performs no I/O, so a turn can read only the data that was fetched for it. Planning changes
nothing, and the runtime may plan the same events several times.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import NamedTuple

from kvnode.core.base.codes import NEW_WRITES
from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import BackgroundRequests
from kvnode.core.messages.events import (
    ClientOps,
    Event,
    PeerReplies,
    PeerRequests,
    Resume,
)
from kvnode.core.replica.fallback import Fallback
from kvnode.core.requests.conditional.round import Phase
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.tasks.supervisor import Supervisor


class PrefetchKeys(NamedTuple):
    """The keys to fetch from the store for a batch of events, without duplicates. The records for
    background services come last.
    """

    records: list[StorageKey]
    hints: list[bytes]
    """The keys of the hints to fetch from Family.HINTS."""
    tombstones: list[StorageKey]
    """The keys to look up in the tombstone index, Family.TOMBSTONES."""


class PrefetchPlanner:
    """Determines which stored records, hints and tombstone entries a batch of events needs."""

    __slots__ = ("_coordinator", "_fallback", "_heads", "_jobs")

    def __init__(
        self,
        coordinator: Coordinator,
        fallback: Fallback,
        jobs: Supervisor,
        heads: Container[StorageKey],
    ) -> None:
        """`heads` holds the keys whose metadata is known without a fetch."""
        self._heads = heads
        self._coordinator = coordinator
        self._fallback = fallback
        self._jobs = jobs

    def plan(self, events: Sequence[Event]) -> PrefetchKeys:
        """Return the keys that must be fetched from the store before these events are handled."""
        keys: dict[StorageKey, None] = {}
        hints: dict[bytes, None] = {}
        tombstones: dict[StorageKey, None] = {}
        background: list[StorageKey] = []
        for event in events:
            if isinstance(event, PeerRequests):
                self._plan_requests(event, keys, hints, tombstones)
            elif isinstance(event, ClientOps):
                self._plan_operations(event, keys, hints)
            elif isinstance(event, PeerReplies):
                for key in filter(None, map(self._coordinator.key_awaiting, event.reads)):
                    keys[key] = tombstones[key] = None
                if self._coordinator.conditional.queues.rounds:
                    self._plan_next_rounds(event, keys)
            elif isinstance(event, BackgroundRequests):
                for request in event.requests:
                    background += self._jobs.keys_for(request)
            elif isinstance(event, Resume):
                background += event.keys
                tombstones |= dict.fromkeys(event.keys if event.with_traces else ())
        if background:
            keys |= dict.fromkeys(background)
        return PrefetchKeys([*keys], [*hints], [*tombstones])

    def _plan_next_rounds(self, event: PeerReplies, keys: dict[StorageKey, None]) -> None:
        for reply in event.writes:
            if key := self._coordinator.conditional.queues.key_awaiting(reply.id, Phase.ACCEPT):
                keys[key] = None

    def _plan_operations(
        self, event: ClientOps, keys: dict[StorageKey, None], hints: dict[bytes, None]
    ) -> None:
        owns = self._coordinator.owns
        for get in event.gets:
            if owns(get.key, get.keyspace.copies):
                keys[get.key] = None
        for digest in event.digests:
            if digest.key not in self._heads:
                keys[digest.key] = None
        for put in event.puts:
            if owns(put.key, put.keyspace.copies):
                keys[put.key] = None
            elif self._coordinator.may_be_fallback(put.key, put.keyspace.copies):
                hints.update(dict.fromkeys(self._fallback.names_of(put.key)))

    def _plan_requests(
        self,
        event: PeerRequests,
        keys: dict[StorageKey, None],
        hints: dict[bytes, None],
        tombstones: dict[StorageKey, None],
    ) -> None:
        for write in event.writes:
            if write.fallback_for:
                hints.update(dict.fromkeys(self._fallback.names_for_write(write)))
            else:
                keys[write.key] = None
                if write.kind not in NEW_WRITES:
                    tombstones[write.key] = None
        for read in event.reads:
            if read.is_fallback:
                hints.update(dict.fromkeys(self._fallback.names_of(read.key)))
            elif not read.metadata_only or read.ballot or read.key not in self._heads:
                keys[read.key] = None
        for put in event.forwards:
            if self._coordinator.owns(put.key, put.keyspace.copies):
                keys[put.key] = None
                if put.remote is not None:
                    tombstones[put.key] = None
            else:
                hints.update(dict.fromkeys(self._fallback.names_of(put.key)))
