"""Chooses the journal entries of one page, and advances the cursor over those that were read.

Invariants:
- A position passes an entry only if the consumer gets, or has got, a state that includes it, or if
  a later entry of the same journal supersedes it (kvnode.core.jobs.journal.look_ahead).
- A page has each key once, and exceeds `PAGE_BYTES` only by its last key.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from heapq import merge
from itertools import starmap
from operator import itemgetter

from kvnode.core.constants import PAGE_BYTES
from kvnode.core.keys import StorageKey, is_member, sort_part_at
from kvnode.core.messages.events import NodeNumber
from kvnode.core.messages.feed import ChangeKind, ExpiryReport, KeyChange
from kvnode.core.messages.journal import JournalEntry, JournalResponse
from kvnode.core.requests.feed.cursor import Cursor
from kvnode.core.requests.feed.gaps import Responses
from kvnode.core.requests.feed.key_reads import KeyState, Sources, hash_of

RECENT_MAX, DECIDED_MAX = 64, 16
"""The most fingerprints, and conditional writes, that a cursor remembers to avoid repeats."""


class JournalPage:
    """The entries of one page, merged by time. `sources` holds the keys that they need."""

    def __init__(self, cursor: Cursor, responses: Responses, limit: int) -> None:
        self.cursor, self._responses = cursor, responses
        self.sources: Sources = {}
        self._entries: list[tuple[NodeNumber, JournalEntry]] = []
        self._stops: dict[NodeNumber, int] = {}
        """The position before the first entry of each journal that did not fit."""
        self._choose(limit)

    def _choose(self, limit: int) -> None:
        responses, sources, recent = self._responses, self.sources, {*self.cursor.recent}
        is_full = False
        for _, member, entry in merge(*starmap(_timeline, responses.items()), key=itemgetter(0, 1)):
            if entry is None:
                # If other journals ran ahead of a truncated one, their keys would come twice.
                is_full = True
                continue
            if member in self._stops or is_repeat(entry, recent):
                continue
            if entry.key not in sources:
                if is_full or len(sources) >= limit:
                    self._stops[member] = entry.position - 1
                    continue
                for key in _needed_for(entry.key):
                    sources.setdefault(key, {})
            sources[entry.key][member] = entry.fingerprint
            self._entries.append((member, entry))

    def finish(self, states: Mapping[StorageKey, KeyState]) -> tuple[list[KeyChange], Cursor]:
        """Return the page's changes and its cursor, given the keys that could be read."""
        delivered: dict[StorageKey, KeyState] = {}
        stops: dict[NodeNumber, int] = {}
        size = 0
        for member, entry in self._entries:
            if member in stops or entry.key in delivered:
                continue
            keys = _needed_for(entry.key)
            if size >= PAGE_BYTES or not all(map(states.__contains__, keys)):
                stops[member] = entry.position - 1
                continue
            for key in keys:
                delivered[key] = states[key]
                size += states[key].size
        stops, places = self._stops | stops, dict(self.cursor.places)
        for member, response in self._responses.items():
            position = max(places[member].position, stops.get(member, response.reached))
            places[member] = places[member]._replace(position=position)
        cursor = self.cursor._replace(
            places=places,
            recent=(*self.cursor.recent, *self.fingerprints(delivered))[-RECENT_MAX:],
            decided=_decided_after(self.cursor, delivered),
        )
        return self._changes(delivered), cursor

    def _changes(self, delivered: Mapping[StorageKey, KeyState]) -> list[KeyChange]:
        """Return the changes. If a record was reaped, its last entry shows whether it expired."""
        expiries = {entry.key: entry.expired_ms for _, entry in self._entries}
        changes = [state.change for state in delivered.values() if state.change]
        for index, (key, kind, state, _) in enumerate(changes):
            is_reaped = kind is ChangeKind.DELETE and not state.timestamp
            if is_reaped and 0 < expiries.get(key, 0) <= self.cursor.time_ms:
                expired = state._replace(expires_ms=expiries[key])
                changes[index] = KeyChange(key, ChangeKind.EXPIRED, expired)
        return changes

    def expiries(self, cursor: Cursor) -> list[ExpiryReport]:
        """Return the expiries in the entries that a result of `finish` has passed."""
        return [
            ExpiryReport(entry.key, entry.expired_ms, member)
            for member, response in self._responses.items()
            for entry in response.entries
            if entry.expired_ms and entry.position <= cursor.places[member].position
            # The removal of a record is journaled with its expiry time, even if that is to come.
            if entry.fingerprint or entry.expired_ms <= cursor.time_ms
        ]

    def fingerprints(self, delivered: Mapping[StorageKey, KeyState]) -> list[int]:
        """Return the fingerprints to remember. They are those of the states that were read, because
        a read misses the state of an entry whose member no longer replicates the key.
        """
        return [state.fingerprint for state in delivered.values() if state.fingerprint]


def is_repeat(entry: JournalEntry, recent: Set[int]) -> bool:
    """Return whether the consumer has already got an entry's state."""
    return entry.fingerprint in recent


def expiry_time(cursor: Cursor, responses: Responses, wall_ms: int) -> int:
    """Return a time at which every value has expired that a journal or a page has called so."""
    return max(wall_ms, cursor.time_ms, *(each.expired_until for each in responses.values()))


def _timeline(
    member: NodeNumber, response: JournalResponse
) -> list[tuple[int, NodeNumber, JournalEntry | None]]:
    """Return a response's entries with their times, and then None if the journal continues."""
    entries, time = response.entries, response.reached_time
    end = [(time, member, None)] if time and response.reached < response.end else []
    return [*[(entry.time, member, entry) for entry in entries], *end]


def _needed_for(key: StorageKey) -> tuple[StorageKey, ...]:
    """Return the keys to read for an entry. A member is reported as the state of its typed key."""
    return (StorageKey(key[: sort_part_at(key)]), key) if is_member(key) else (key,)


def _decided_after(
    cursor: Cursor, delivered: Mapping[StorageKey, KeyState]
) -> tuple[tuple[int, int], ...]:
    decided = dict(cursor.decided)
    for key, state in delivered.items():
        if decided and state.change:
            decided.pop(hash_of(key), None)
        if state.decided:
            decided[hash_of(key)] = state.decided
    return tuple(decided.items())[-DECIDED_MAX:]
