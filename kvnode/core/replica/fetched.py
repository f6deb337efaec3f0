"""What a turn sees of its node's records: with care, and never absent because a read failed.

Laws: what cannot be read or fails its checksums raises, and is noted once a turn for whoever has it
brought back (kvnode.core.integrity.damaged); what the turn has stored is seen by the rest of it; of
a keyspace that is no more there is nothing, whatever the store still holds.
Tests: tests/unit/core/replica/test_fetched.py, tests/unit/core/replica/test_replica.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set

from kvnode.core.keys import StorageKey, keyspace_of
from kvnode.core.precompute import Precomputed
from kvnode.core.replica.dropped import DroppedKeyspaces
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.record import (
    DamagedRecord,
    VisibleValue,
    decode,
    digest_of,
    verified_digest,
    verify,
    visible_value,
)


class UnreadableRecord(Exception):
    """What is held under a key cannot be read: abstain."""


class Fetched:
    """The records of one turn."""

    # A base of the replica and not a part of it: its methods run several times for each operation.
    __slots__ = ("_dropped", "_records", "_unreadable", "ahead", "alarms", "damaged", "disputed")

    def __init__(self) -> None:
        self.alarms: list[str] = []
        """For people: collected in a turn, taken by the runtime."""
        self.damaged: dict[StorageKey, None] = {}
        """Keys whose records fail their checksums, as this turn found."""
        self.disputed: dict[StorageKey, None] = {}
        """Keys of which another node holds other bytes under a dot that is held here."""
        self.ahead = Precomputed()
        self._records: dict[StorageKey, bytes | None] = {}
        self._unreadable: Set[bytes] = frozenset()
        self._dropped: DroppedKeyspaces | None = None
        """What records of keyspaces are stored under that are no more."""

    def begin_records(
        self, records: Mapping[StorageKey, bytes | None], unreadable: Set[bytes]
    ) -> None:
        """See these records from here on."""
        if self.ahead.done:
            self.ahead.begin_turn()
        self._records = dict(records)
        self._unreadable = unreadable
        self.damaged, self.disputed = {}, {}

    def is_dropped(self, key: StorageKey) -> bool:
        """Say whether the key's keyspace is no more. Costs next to nothing if none ever went."""
        return self._dropped is not None and keyspace_of(key) in self._dropped

    def has_fetched(self, key: StorageKey) -> bool:
        """Say whether this turn sees the key's record, or that it cannot be read."""
        return key in self._records or key in self._unreadable

    def size_of(self, key: StorageKey) -> int:
        """Return how many bytes this turn sees of the key's record; 0 if it does not see it."""
        return len(self._records.get(key) or b"")

    def is_damaged(self, key: StorageKey) -> bool:
        """Say whether what is held fails its checksums. The turn must have fetched it."""
        data = self._records.get(key)
        if not data or self.is_dropped(key):
            return False
        try:
            verify(key, data)
        except DamagedRecord:
            return True
        return False

    def _hide(self, is_gone: Callable[[bytes], bool]) -> None:
        """What the turn has fetched of these is no more: it is absent from here on."""
        seen = (*self._records, *map(StorageKey, self._unreadable))
        self._records.update((key, None) for key in seen if is_gone(key))
        self._unreadable = {each for each in self._unreadable if not is_gone(each)}

    def visible_value(self, key: StorageKey) -> VisibleValue | None:
        """Return what readers are told, where that lies in a sound record; None: `_read` tells
        more. Raises: Unreadable."""
        data = self._read_raw(key)
        if not data:
            return None
        return (
            self.ahead.call(visible_value, key, data)
            if self.ahead.done
            else visible_value(key, data)
        )

    def digest(self, key: StorageKey) -> int | None:
        """Return what stands for the state that is held, all checksums checked; None: there is no
        record. Raises: Unreadable."""
        data = self._read_raw(key)
        if not data:
            return None
        ahead = self.ahead
        found = ahead.call(verified_digest, key, data) if ahead.done else verified_digest(key, data)
        return digest_of(self._read(key) or b"") if found is None else found

    def _read_raw(self, key: StorageKey) -> bytes | None:
        if self._dropped and self.is_dropped(key):
            return None
        if key in self._unreadable:
            raise UnreadableRecord
        return self._records[key]

    def _load(self, key: StorageKey) -> Record:
        data = self._read_raw(key)
        if not data:
            return EMPTY
        try:
            return self.decoded(key, data)
        except DamagedRecord as exc:
            raise self._note_damage(key, exc) from exc

    def decoded(self, key: StorageKey, data: bytes) -> Record:
        """Return the record of these bytes. Raises: DamagedRecord."""
        return self.ahead.call(decode, key, data) if self.ahead.done else decode(key, data)

    def _read(self, key: StorageKey) -> bytes | None:
        data = self._read_raw(key)
        if data:
            try:
                self.ahead.call(verify, key, data) if self.ahead.done else verify(key, data)
            except DamagedRecord as exc:
                raise self._note_damage(key, exc) from exc
        return data

    def _note_damage(self, key: StorageKey, why: DamagedRecord) -> UnreadableRecord:
        self.alarms.append(f"a local record is damaged: {why}")
        self.damaged[key] = None
        return UnreadableRecord()
