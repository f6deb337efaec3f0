"""Decides which index entries a write adds, and which entries may be removed. Does no I/O.

A write adds its entries, then stores its record conditionally, and then stores the *entry list*,
which names the entries of that version. The next write keeps or removes them by that list.

Invariants:
- An entry's key is unique to the write that made it, so a late removal meets no later entry.
- A write relies only on its own entries, and on those in the list of the version that it replaces.
- An entry is removed only if the record does not need it, and its write can no longer succeed or
  is older than `ABANDONED_MS`. A write that is half as old replaces its entries before it returns.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from kvclient._api.tables.layout import Slot
from kvclient._api.tables.sort_keys import END

ABANDONED_MS = 60_000
"""The age from which an entry may be removed although its write could still succeed."""
MARGIN_MS = 2 * ABANDONED_MS
"""How much later than its record a new entry expires. The record's TTL counts from its commit."""
_SKEW_MS, _RENEWAL_MS = 1_000, 5_000

_WRITE_ID = struct.Struct(">QQQ8s")

Slots: TypeAlias = Mapping[str, list[Slot]]
"""A record's slots in each index, by the index's id."""


class WriteId(NamedTuple):
    """Identifies one attempt of a write, and ends the key of each of its entries."""

    base: int
    """The version that the write replaces, or 0 if it requires that the record is absent."""
    began_ms: int
    expires_ms: int
    """When the entries expire, or 0 for never."""
    nonce: bytes

    def text(self) -> str:
        """Return the id as it is stored."""
        return _WRITE_ID.pack(*self).hex()

    @classmethod
    def parse(cls, text: str) -> WriteId:
        """Return a stored id, or raise ValueError."""
        try:
            return cls(*_WRITE_ID.unpack(bytes.fromhex(text)))
        except struct.error as error:
            raise ValueError(str(error)) from error

    def lasts_for(self, record_expires_ms: int) -> bool:
        """Return whether the entries outlive a record with this expiry, and not by too long."""
        if not (self.expires_ms and record_expires_ms):
            return self.expires_ms == record_expires_ms
        return abs(self.expires_ms - entry_expiry(record_expires_ms)) <= MARGIN_MS // 2

    def was_due(self, now_ms: int) -> bool:
        """Return whether the expiry that this write gave to its record has come."""
        return 0 < self.expires_ms <= now_ms + MARGIN_MS + _SKEW_MS


def entry_expiry(record_expires_ms: int) -> int:
    """Return when the new entries and the entry list of a record expire. 0 means never."""
    return record_expires_ms and min(record_expires_ms + MARGIN_MS, 1 << 63)


class IndexEntry(NamedTuple):
    """A key in an index, which says that a record may be in a slot. It has no value."""

    slot: Slot
    write: WriteId

    @property
    def key(self) -> bytes:
        """The entry's key in the slot's collection."""
        return self.slot.key + self.write.text().encode()


def parse_entries(names: Iterable[tuple[bytes, bytes]]) -> list[IndexEntry]:
    """Return the entries among listed collections and keys. Anything else is left alone."""
    entries = []
    for collection, key in names:
        try:
            _, _, write = key.split(END)
            slot = Slot(collection, key.removesuffix(write))
            entries.append(IndexEntry(slot, WriteId.parse(write.decode())))
        except ValueError:
            continue
    return entries


class EntryList(NamedTuple):
    """The entries of one version of a record, which is known to have been committed."""

    version: int
    expires_ms: int
    """About when the record expires, or 0 for never."""
    writes: Mapping[str, list[WriteId]]
    """For each index, the write id in each of the record's slots, in their order."""

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the version expired so long ago that no renewal can be in flight."""
        return 0 < self.expires_ms < now_ms - _RENEWAL_MS

    def encoded(self) -> bytes:
        """Return the list as it is stored. Most entries share a write id, which is stored once."""
        ids = {each: None for writes in self.writes.values() for each in writes}
        places = {each: place for place, each in enumerate(ids)}
        slots = {index: [places[x] for x in writes] for index, writes in self.writes.items()}
        plain = [self.version, self.expires_ms, [each.text() for each in ids], slots]
        return json.dumps(plain, separators=(",", ":")).encode()

    @classmethod
    def decoded(cls, stored: bytes | None) -> EntryList | None:
        """Return a stored list, or None if there is none. A table is correct without its lists."""
        try:
            version, expires_ms, texts, slots = json.loads(stored or b"")
            ids = [*map(WriteId.parse, texts)]
            writes = {index: [ids[place] for place in places] for index, places in slots.items()}
        except (ValueError, TypeError, LookupError, AttributeError):
            return None
        return cls(version, expires_ms, writes)


@dataclass(frozen=True, slots=True)
class RecordState:
    """A record as it was read, or as a write has committed it."""

    value: bytes | None = None
    version: int = 0
    """For an absent record, this is 0, or else the version of the caller's own delete."""
    expires_ms: int = 0
    entry_list: EntryList | None = None
    """The stored list, which can be that of another version."""
    is_confirmed: bool = True
    """Whether the value is known to be committed. A plain get can see one that later fails."""

    @property
    def has_own_list(self) -> bool:
        """Whether the entry list is that of this version."""
        return self.entry_list is not None and self.entry_list.version == self.version

    @property
    def committed(self) -> set[WriteId]:
        """The writes that the stored list names, which have therefore succeeded."""
        lists = self.entry_list.writes.values() if self.entry_list else ()
        return {write for writes in lists for write in writes}

    def listed(self, slots: Slots) -> dict[Slot, WriteId]:
        """Return the entries that this version is known to have, given its slots."""
        writes = self.entry_list.writes if self.entry_list and self.has_own_list else {}
        pairs = (zip(own, writes.get(index, ()), strict=False) for index, own in slots.items())
        return {slot: write for each in pairs for slot, write in each}


def unneeded(entries: Iterable[IndexEntry], state: RecordState, slots: Slots) -> list[IndexEntry]:
    """Return those entries of one record that a version with these slots does not rely on."""
    held, listed = {slot for own in slots.values() for slot in own}, state.listed(slots)
    return [x for x in entries if x.slot not in held or listed.get(x.slot, x.write) != x.write]


def removable(
    entries: Iterable[IndexEntry],
    state: RecordState,
    slots: Slots,
    now_ms: int,
    committed: Iterable[WriteId] = (),
) -> list[IndexEntry]:
    """Return those entries of one record that no committed or future version relies on.

    `state` must be confirmed, and must have been decided after its list was read, after `now_ms`
    and after the `committed` writes. `slots` are those of its value.
    """
    succeeded = state.committed.union(committed)

    def has_ended(write: WriteId) -> bool:
        # A write that creates the record can succeed whenever the record is absent again.
        is_overtaken = 0 < write.base < state.version
        return is_overtaken or write in succeeded or now_ms - write.began_ms > ABANDONED_MS

    return [each for each in unneeded(entries, state, slots) if has_ended(each.write)]


@dataclass(slots=True)
class EntryPlan:
    """The entries of one attempt to replace a record."""

    base: int
    inherited: dict[Slot, WriteId]
    """The entries of the version that is replaced."""
    current: dict[Slot, WriteId] = field(default_factory=dict)
    """The entries of the new version."""
    added: list[IndexEntry] = field(default_factory=list)
    """All entries that this attempt has sent."""
    slots: Slots = field(default_factory=dict)
    expires_ms: int = 0
    write: WriteId = field(init=False)
    """The id of the entries that `cover` has planned last."""
    first_ms: int = 0
    """A time before the commit. `cover` can run again after it."""

    def is_old(self, now_ms: int) -> bool:
        """Return whether the entries may be taken for abandoned, or may expire too early."""
        return now_ms - self.write.began_ms > ABANDONED_MS // 2

    def cover(self, slots: Slots, expires_ms: int, now_ms: int) -> list[IndexEntry]:
        """Plan the entries of a version with these slots and this expiry. Return those to add."""
        write = WriteId(self.base, now_ms, entry_expiry(expires_ms), os.urandom(8))
        self.slots, self.expires_ms, self.write = slots, expires_ms, write
        self.first_ms = self.first_ms or now_ms
        kept = {slot: x for slot, x in self.inherited.items() if x.lasts_for(expires_ms)}
        self.current = {slot: kept.get(slot, write) for own in slots.values() for slot in own}
        new = [IndexEntry(slot, write) for slot in self.current if slot not in kept]
        self.added += new
        return new

    def entry_list(self, version: int) -> EntryList:
        """Return the list of the version that the attempt has committed."""
        writes = {index: [self.current[x] for x in own] for index, own in self.slots.items()}
        return EntryList(version, self.expires_ms, writes)

    def replaced(self) -> list[IndexEntry]:
        """Return the entries to remove once the attempt has been committed."""
        known = [*(IndexEntry(*each) for each in self.inherited.items()), *self.added]
        return [each for each in known if self.current.get(each.slot) != each.write]
