"""What a turn must see of the store: the keys that its events are about.

Laws: each key once, those for the background last; nothing is decided here.
Tests: tests/unit/core/test_node.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvnode.core.background import Background
from kvnode.core.background_messages import BackgroundRequests, BackgroundResponses
from kvnode.core.handoff.delivery import is_handoff
from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import hint_key
from kvnode.core.integrity.damaged import Integrity
from kvnode.core.jobs.supervisor import Supervisor
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    ClientOps,
    Event,
    PeerReplies,
    PeerRequests,
    Scanned,
    WriteKind,
)
from kvnode.core.quorum.coordinator import Coordinator


class PrefetchKeys(NamedTuple):
    """The keys that a turn must see, each once; records for the background come last."""

    records: list[StorageKey]
    hints: list[bytes]
    """Keys of Family.HINTS."""
    tombstones: list[StorageKey]
    """Keys of Family.TOMBSTONES."""


class PrefetchPlanner:
    """Says what the turns of one node must see."""

    __slots__ = ("_background", "_coordinator", "_fallback", "_integrity", "_jobs")

    def __init__(
        self,
        coordinator: Coordinator,
        fallback: Fallback,
        integrity: Integrity,
        background: Background,
        jobs: Supervisor,
    ) -> None:
        self._coordinator = coordinator
        self._fallback = fallback
        self._integrity = integrity
        self._background = background
        self._jobs = jobs

    def plan(self, events: Sequence[Event]) -> PrefetchKeys:
        """Return the keys that a turn with these events must see."""
        keys: dict[StorageKey, None] = {}
        behind: dict[StorageKey, None] = {}
        hints: dict[bytes, None] = {}
        tombstones: dict[StorageKey, None] = {}
        for event in events:
            if isinstance(event, PeerRequests):
                self._plan_requests(event, keys, hints, tombstones)
            elif isinstance(event, ClientOps):
                self._plan_operations(event, keys, hints)
            elif isinstance(event, PeerReplies):
                if event.reads and self._integrity.is_recovering:
                    found = (self._integrity.key_of(read.id) for read in event.reads)
                    keys.update((key, None) for key in found if key is not None)
            elif isinstance(event, BackgroundRequests):
                behind.update(dict.fromkeys(self._background.asked_for(event)))
            elif isinstance(event, BackgroundResponses):
                copied = dict.fromkeys(self._background.told_of(event))
                behind.update(copied)
                tombstones.update(copied)
            elif isinstance(event, Scanned) and event.pairs:
                if is_handoff(event.id):
                    hints.update((name, None) for name, _ in event.pairs)
                else:
                    ripe = dict.fromkeys(self._jobs.records_needed(event))
                    behind.update(ripe)
                    tombstones.update(ripe)
        if behind:
            keys.update(behind)
        return PrefetchKeys([*keys], [*hints], [*tombstones])

    def _plan_operations(
        self, event: ClientOps, keys: dict[StorageKey, None], hints: dict[bytes, None]
    ) -> None:
        owns = self._coordinator.owns
        for get in event.gets:
            if owns(get.key, get.keyspace.copies):
                keys[get.key] = None
        for digest in event.digests:
            keys[digest.key] = None
        for put in event.puts:
            if owns(put.key, put.keyspace.copies):
                keys[put.key] = None
            elif self._coordinator.may_stand_in(put.key, put.keyspace.copies):
                hints.update(dict.fromkeys(self._fallback.names_of(put.key)))

    def _plan_requests(
        self,
        event: PeerRequests,
        keys: dict[StorageKey, None],
        hints: dict[bytes, None],
        tombstones: dict[StorageKey, None],
    ) -> None:
        for write in event.writes:
            if write.stand_in_for:
                hints[hint_key(write.stand_in_for, write.key)] = None
            else:
                keys[write.key] = None
                if write.kind is not WriteKind.WRITE:
                    tombstones[write.key] = None
        for read in event.reads:
            if read.is_stand_in:
                hints.update(dict.fromkeys(self._fallback.names_of(read.key)))
            else:
                keys[read.key] = None
        for put in event.forwards:
            if self._coordinator.owns(put.key, put.keyspace.copies):
                keys[put.key] = None
                if put.found is not None:
                    tombstones[put.key] = None
            else:
                hints.update(dict.fromkeys(self._fallback.names_of(put.key)))
