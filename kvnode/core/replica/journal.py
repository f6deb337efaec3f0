"""The journal: this node's list of the keys that have changed, from which the change feed is read.

Only keyspaces with a feed are journaled. kvnode.core.journal serves the entries, removes old ones,
and adds those for values that expire.

Invariants:
- An entry is in the same write batch as the change that it reports.
- A keyspace's entries after its `trimmed` position are all stored.
- A value that expires gets an entry that reports it as expired or removed. The expiry scan adds
  that entry, unless the value is stored behind the scan or removed ahead of it.
- A node that has never had a feed stores nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.keys import Partition, StorageKey, is_part, partition_of_key, sort_part_at
from kvnode.core.replica.journal_format import (
    KEYSPACE_STATE,
    NODE_STATE,
    STATE,
    block_key,
    blocks_after,
    encode_block,
)
from kvnode.core.replica.leaves import fingerprint
from kvnode.core.replica.tombstones import due_time
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import DELETED, FOREVER, UNDECIDED, absent_from, decode, expiry_of
from kvproto.typed_keys import MEMBER_MARK

BLOCK_ENTRIES = 128
"""The most entries in one stored block. A turn that changes more keys writes several blocks."""
_RESERVED = b"kvnode."
"""Every internal key contains these bytes."""
_SORTED_SET_INDEX = (MEMBER_MARK + b"i", MEMBER_MARK + b"j")
_META = Family.META  # Looked up once, because access to enum members is slow.


def state_fingerprint(key: StorageKey, data: bytes, time_ms: int) -> int:
    """Return a hash of a valid record that also shows whether the record has expired at a time.

    The result is 0 if there is no record.
    """
    if not data:
        return 0
    found = fingerprint(key, data)
    return found ^ 0xFFFF_FFFF_FFFF_FFFF if has_expired(key, data, time_ms) else found


def has_expired(key: StorageKey, data: bytes, time_ms: int) -> bool:
    """Return whether a valid record holds values, and all of them have expired at a time."""
    expiry = _last_expiry(key, data)
    return expiry != DELETED and expiry <= time_ms


def _last_expiry(key: StorageKey, data: bytes) -> int:
    """Return when a record's last value expires: FOREVER if never, and DELETED if it has none."""
    if (expiry := expiry_of(data)) != UNDECIDED:
        return expiry
    if absent_from(data) is None:
        return FOREVER
    versions = decode(key, data, is_verified=True).versions
    return max((each.expires_ms for each in versions if not each.is_tombstone), default=DELETED)


def _is_internal(key: StorageKey) -> bool:
    """Return whether a key holds a part of a large value, a lease, or a sorted set's index."""
    return is_part(key) or key.startswith(_SORTED_SET_INDEX, sort_part_at(key))


@dataclass(slots=True)
class KeyspaceJournal:
    """The extent of one keyspace's entries, which have positions in (trimmed, last]."""

    name: bytes
    """The stored keyspace name."""
    trimmed: int
    last: int
    size: int = 0
    """The bytes of the stored blocks and their keys."""
    retention_ms: int = 0
    oldest_ms: int = 0
    """A time before which no stored block was written, in ms since 1970."""


class Journal:
    """Collects the keys that change in a turn, and adds them to the turn's write batch."""

    __slots__ = (
        "_bits", "_clock", "_discarded", "_saved", "end", "expired_until", "id", "keyspaces",
        "next_expiries", "pending", "scanned_until", "written_turn",
    )  # fmt: skip

    def __init__(self, clock: HybridClock) -> None:
        self.id = 0
        """The store's id, which changes when the store is found wiped, restored or damaged."""
        self.end = 0
        """The last position that earlier turns have used."""
        self.written_turn = 0
        """The turn that must be durable before `end` may be revealed to a consumer."""
        self.keyspaces: dict[bytes, KeyspaceJournal] = {}
        self.pending: dict[bytes, dict[StorageKey, int]] = {}
        """The keyspaces that `save` must write, each with its changed keys and fingerprints."""
        self.expired_until = 0
        """The time up to which the running or last expiry scan goes, in ms since 1970."""
        self.scanned_until = 0
        """The time up to which the last complete expiry scan went."""
        self.next_expiries: dict[Partition, int] = {}
        """For each partition that may hold expiring values, when the expiry scan must visit it."""
        self._clock = clock
        self._bits = 0
        self._discarded: list[bytes] = []
        self._saved = (0, 0)
        """The stored values of `expired_until` and `scanned_until`."""

    @property
    def size(self) -> int:
        """The bytes of all stored entries."""
        return sum(each.size for each in self.keyspaces.values())

    def load(self, states: Iterable[tuple[bytes, bytes]], topology: Topology) -> None:
        """Continue from the stored pairs whose keys begin with STATE."""
        self.keyspaces, self.pending = {}, {}
        for key, data in states:
            if name := key.removeprefix(STATE):
                self.keyspaces[name] = KeyspaceJournal(name, *KEYSPACE_STATE.unpack(data))
            else:
                self.end, self.expired_until, self.scanned_until = NODE_STATE.unpack(data)
        self.end = max([self.end, *(each.last for each in self.keyspaces.values())])
        self.follow(topology)
        self.rescan()

    def follow(self, topology: Topology) -> None:
        """Start journaling the keyspaces that have a feed, and discard the entries of others."""
        self._bits = topology.partition_bits
        keyspaces = () if topology.is_planned else topology.keyspaces
        feeds = {each.stored.encode(): each.feed_s for each in keyspaces if each.feed_s}
        for name, seconds in feeds.items():
            if name not in self.keyspaces:
                self.keyspaces[name] = KeyspaceJournal(name, self.end, self.end)
                self.pending[name] = {}
                self.rescan()
            self.keyspaces[name].retention_ms = 1_000 * seconds
        for name in [name for name in self.keyspaces if name not in feeds]:
            del self.keyspaces[name]
            self._discarded.append(name)
            self.pending[name] = {}
            # If the feed is turned on again, its journal begins beyond every existing cursor. No
            # epoch reveals the interruption if it was made by editing cluster.toml.
            self.end += 1

    def covers(self, key: StorageKey) -> bool:
        """Return whether changes to a key are journaled."""
        return key[8 : key.index(0, 8)] in self.keyspaces and not _is_internal(key)

    # ---- adding entries ------------------------------------------------------------------

    def add(self, key: StorageKey, state: int) -> None:
        """Add an entry with the fingerprint `state`, if changes to the key are journaled."""
        # This repeats `covers` without its calls, because it runs for every write.
        name = key[8 : key.index(0, 8)]
        if name not in self.keyspaces or (key.find(_RESERVED) > 0 and _is_internal(key)):
            return
        if name in self.pending:
            self.pending[name][key] = state
        else:
            self.pending[name] = {key: state}

    def on_stored(self, key: StorageKey, data: bytes, *, is_open: bool) -> None:
        """Journal a key's record. `is_open` says whether the record has an unresolved conflict."""
        if self.covers(key):
            # Votes can change the winner of a conflict, but a fingerprint does not cover them.
            self.add(key, 0 if is_open else state_fingerprint(key, data, self.expired_until))
            self._await_expiry(key, data)

    def on_copied(self, key: StorageKey, data: bytes) -> None:
        """Handle a streamed record of a key that is new here. Its source has journaled the write,
        but may give the key up before it journals the expiry.
        """
        if self.covers(key):
            self.add_if_expired(key, data)
            self._await_expiry(key, data)

    def on_removed(self, key: StorageKey, old: bytes) -> None:
        """Journal the removal of a record, if it held a value that no expiry scan has reported."""
        if self.covers(key) and _last_expiry(key, old) != DELETED:
            due = due_time(key, old)
            if due is None or due > self.scanned_until:
                self.add(key, 0)

    def add_if_expired(self, key: StorageKey, data: bytes) -> None:
        """Journal a key if its record has expired by `expired_until`."""
        if has_expired(key, data, self.expired_until):
            self.add(key, state_fingerprint(key, data, self.expired_until))

    # ---- the schedule of the expiry scan -------------------------------------------------

    def scan_at(self, partition: Partition, due_ms: int) -> None:
        """Make the expiry scan visit a partition once it has reached this time."""
        self.next_expiries[partition] = min(due_ms, self.next_expiries.get(partition, due_ms))

    def rescan(self) -> None:
        """Make the next expiry scan visit every partition."""
        self.next_expiries = dict.fromkeys(map(Partition, range(1 << self._bits)), 0)

    def _await_expiry(self, key: StorageKey, data: bytes) -> None:
        if self.expired_until < (expiry := _last_expiry(key, data)) < FOREVER:
            self.scan_at(partition_of_key(key, self._bits), expiry)

    # ---- storage -------------------------------------------------------------------------

    def mark_changed(self, keyspace: KeyspaceJournal) -> None:
        """Have the next `save` store a keyspace's extent and the progress of the expiry scan."""
        self.pending.setdefault(keyspace.name, {})

    def save(self, batch: WriteBatch, turn: int, wall_ms: int) -> None:
        """Give the pending entries their positions, and add all changes to a write batch."""
        changes, progress = batch.changes, (self.expired_until, self.scanned_until)
        if self._discarded or progress != self._saved:
            changes.append((_META, STATE, NODE_STATE.pack(self.end, *progress)))
            for name in self._discarded:
                batch.delete_range(_META, *blocks_after(name, 0))
                batch.delete(_META, STATE + name)
            self._saved, self._discarded = progress, []
        time = self._clock.read(wall_ms)
        for name, entries in self.pending.items():
            if (keyspace := self.keyspaces.get(name)) is None:
                continue
            keys, states = [*entries], [*entries.values()]
            for start in range(0, len(keys), BLOCK_ENTRIES):
                some = keys[start : start + BLOCK_ENTRIES]
                keyspace.last = self.end = self.end + len(some)
                key = block_key(name, self.end)
                block = encode_block(time, some, states[start : start + BLOCK_ENTRIES])
                keyspace.size += len(key) + len(block)
                changes.append((_META, key, block))
            extent = KEYSPACE_STATE.pack(keyspace.trimmed, keyspace.last, keyspace.size)
            changes.append((_META, STATE + name, extent))
        self.pending, self.written_turn = {}, turn
