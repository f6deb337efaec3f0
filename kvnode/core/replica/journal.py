"""The journal: this node's list of the keys that have changed, from which the change feed is read.

Only keyspaces with a feed are journaled. kvnode.core.jobs.journal serves the entries, removes old
ones, adds those for values that expire, and hands them to other members when this one leaves.

Invariants:
- An entry is in the same write batch as the change that it reports.
- A keyspace's entries after its `trimmed` position are all stored.
- A value that expires gets an entry that reports it as expired or removed. The expiry scan adds
  that entry, unless the value is stored behind the scan, or replaced or removed ahead of it.
- A node that has never had a feed stores nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from kvnode.core.base.batch import Change, Family, WriteBatch
from kvnode.core.base.log_shares import UNLIMITED
from kvnode.core.keys import (
    CACHE_LOCK_AT,
    CACHE_LOCK_MARK,
    StorageKey,
    is_cache_lock,
    is_part,
    sort_part_at,
)
from kvnode.core.messages.journal import JournalSource
from kvnode.core.replica.journal_format import (
    KEYSPACE_STATE,
    NODE_STATE,
    STATE,
    block_key,
    blocks_after,
    copy_name,
    encode_block,
    source_of,
    timer_key,
)
from kvnode.core.replica.journal_origin import JournalOrigin
from kvnode.core.replica.leaves import fingerprint
from kvnode.core.ring.topology import Topology
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.record import (
    DELETED,
    FOREVER,
    UNDECIDED,
    decode,
    expiry_of,
    only_extension,
)
from kvnode.core.versions.types.table import ruling_proposal, type_of

BLOCK_ENTRIES = 128
"""The most entries in one stored block. A turn that changes more keys writes several blocks."""
_RESERVED = b"kvnode."
"""Every internal key contains these bytes, except for the locks of `get_or_set`."""
_SORTED_SET_INDEX = (MEMBER_MARK + b"i", MEMBER_MARK + b"j")
_FIRST_KEY = b"\x00"
_META = Family.META  # Looked up once, because access to enum members is slow.


def state_fingerprint(key: StorageKey, data: bytes, time_ms: int) -> int:
    """Return a hash of a valid record that also shows which of its values have expired at a time.

    The result is 0 if there is no record.
    """
    if not data:
        return 0
    return fingerprint(key, data) ^ _last_passed(_expiries(key, data), time_ms)


def _expiries(key: StorageKey, data: bytes | None) -> Sequence[int]:
    """Return when each of a valid record's values expires, with FOREVER for those without a TTL."""
    if not data or (expiry := expiry_of(data)) == DELETED:
        return ()
    if expiry != UNDECIDED:
        return (expiry,)
    record = decode(key, data, is_verified=True)
    versions = type_of(record).visible(record.versions, 0)
    return [each.expires_ms or FOREVER for each in versions if not each.is_tombstone]


def _last_passed(expiries: Sequence[int], time_ms: int) -> int:
    last = 0
    for expiry in expiries:
        if last < expiry <= time_ms:
            last = expiry
    return last


def _expired_at(key: StorageKey, data: bytes, expiries: Sequence[int], time_ms: int) -> int:
    """Return when a record's newest value expired, or 0 if it is deleted or has a value then."""
    if not expiries:
        return proposed_expiry(key, data)
    if max(expiries) > time_ms:
        return 0
    if expiry_of(data) != UNDECIDED:
        return expiries[0]
    record = decode(key, data, is_verified=True)
    newest = max(type_of(record).visible(record.versions, 0), key=attrgetter("timestamp"))
    return 0 if newest.is_tombstone else newest.expires_ms


def proposed_expiry(key: StorageKey, data: bytes) -> int:
    """Return the expiry time in the conditional write that a valid record shows, or else 0."""
    if (extension := only_extension(data)) is not None and not is_proposal(extension):
        return 0
    record = decode(key, data, is_verified=True)
    proposal = record.versions[0] if extension else ruling_proposal(record)
    return 0 if proposal is None else proposal.expires_ms


def _is_internal(key: StorageKey) -> bool:
    """Return whether a key holds a part, a lease, a cache's lock or a sorted set's index."""
    return (
        is_part(key) or is_cache_lock(key) or key.startswith(_SORTED_SET_INDEX, sort_part_at(key))
    )


@dataclass(slots=True)
class KeyspaceJournal:
    """The extent of one keyspace's entries, which have positions in (trimmed, last]."""

    name: bytes
    """The stored keyspace name, or the `copy_name` of another member's entries."""
    trimmed: int
    last: int
    size: int = 0
    """The space that the stored blocks occupy, by `Share.cost`."""
    backfill_from: bytes = _FIRST_KEY
    """The storage key from which records may lack their timers. It is empty once none does."""
    timers: list[Change] = field(default_factory=list)
    """The changes to timers that have yet to be saved."""
    retention_ms: int = 0
    oldest_ms: int = 0
    """A time before which no stored block was written, in ms since 1970."""


class Journal:
    """Collects the keys that change in a turn, and adds them to the turn's write batch."""

    __slots__ = (
        "_clock", "_discarded", "_expired", "_saved", "copies", "end", "expired_until",
        "keyspaces", "origin", "pending", "scanned_until", "share", "written_turn",
    )  # fmt: skip

    def __init__(self, clock: HybridClock) -> None:
        self.origin = JournalOrigin()
        self.share = UNLIMITED
        """The limit on `size`, which kvnode.core.jobs.journal.trimming enforces."""
        self.end = 0
        """The last position that earlier turns have used."""
        self.written_turn = 0
        """The turn that must be durable before `end` may be revealed to a consumer."""
        self.keyspaces: dict[bytes, KeyspaceJournal] = {}
        self.copies: dict[bytes, KeyspaceJournal] = {}
        """The journals that departing members have handed over, by their `copy_name`."""
        self.pending: dict[bytes, dict[StorageKey, int]] = {}
        """The keyspaces that `save` must write, each with its changed keys and fingerprints."""
        self.expired_until = 0
        """The time up to which the running or last expiry scan goes, in ms since 1970."""
        self.scanned_until = 0
        """The time up to which the last complete expiry scan went."""
        self._clock = clock
        self._discarded: list[bytes] = []
        self._expired: dict[tuple[StorageKey, int], int] = {}
        """The times of the pending entries that report an expiry, by key and fingerprint. Such an
        entry is saved even if the key has changed again in the same turn.
        """
        self._saved = (0, 0)
        """The stored values of `expired_until` and `scanned_until`."""

    @property
    def id(self) -> int:
        """The journal's id, which changes when the store is found wiped, restored or damaged."""
        return self.origin.journal_id

    @property
    def size(self) -> int:
        """The bytes of all stored entries. Any thread may read this."""
        return sum(each.size for each in self.stored)

    @property
    def stored(self) -> list[KeyspaceJournal]:
        """This node's own journals, and its copies of others."""
        return [*self.keyspaces.values(), *self.copies.values()]

    def find(self, name: bytes) -> KeyspaceJournal | None:
        """Return the journal or the copy that has this name."""
        return self.keyspaces.get(name) or self.copies.get(name)

    def load(self, states: Iterable[tuple[bytes, bytes]], topology: Topology) -> None:
        """Continue from the stored pairs whose keys begin with STATE."""
        self.keyspaces, self.copies, self.pending = {}, {}, {}
        for key, data in states:
            if name := key.removeprefix(STATE):
                trimmed, last, size = KEYSPACE_STATE.unpack_from(data)
                backfill_from = data[KEYSPACE_STATE.size :]
                journals = self.copies if source_of(name) else self.keyspaces
                journals[name] = KeyspaceJournal(name, trimmed, last, size, backfill_from)
            else:
                self.end, self.expired_until, self.scanned_until = NODE_STATE.unpack(data)
        self.end = max([self.end, *(each.last for each in self.keyspaces.values())])
        self.follow(topology)

    def follow(self, topology: Topology) -> None:
        """Start journaling the keyspaces that have a feed, and discard the entries of others."""
        keyspaces = () if topology.is_planned else topology.keyspaces
        feeds = {each.stored.encode(): each.feed_s for each in keyspaces if each.feed_s}
        for name, seconds in feeds.items():
            if name not in self.keyspaces:
                self.keyspaces[name] = KeyspaceJournal(name, self.end, self.end)
                self.pending[name] = {}
            self.keyspaces[name].retention_ms = 1_000 * seconds
        for name in [name for name in self.keyspaces if name not in feeds]:
            self._discard(name)
            # If the feed is turned on again, its journal begins beyond every existing cursor. No
            # epoch reveals the interruption if it was made by editing cluster.toml.
            self.end += 1
        for name, copy in [*self.copies.items()]:
            source = source_of(name)
            if source and name == copy_name(self.id, source) and self._needs(source, topology):
                copy.retention_ms = self.keyspaces[source.keyspace].retention_ms
            else:
                self._discard(name)

    def _discard(self, name: bytes) -> None:
        del (self.copies if name in self.copies else self.keyspaces)[name]
        self._discarded.append(name)
        self.pending[name] = {}

    def keyspace_for(self, key: StorageKey) -> KeyspaceJournal | None:
        """Return the journal of a key's keyspace, or None if the key is not journaled."""
        if (key.find(_RESERVED) > 0 or key[CACHE_LOCK_AT] == CACHE_LOCK_MARK) and _is_internal(key):
            return None
        return self.keyspaces.get(key[8 : key.index(0, 8)])

    # ---- copies of other members' journals (kvnode.core.jobs.journal.handoff) -----------------

    def copy_of(self, source: JournalSource) -> KeyspaceJournal | None:
        """Return this node's copy of another member's journal, if it has one."""
        return self.copies.get(copy_name(self.id, source))

    def by_source(self, number: int) -> Iterator[tuple[JournalSource, KeyspaceJournal]]:
        """Yield the journals of this node, which has this number, and then its valid copies."""
        for name, keyspace in self.keyspaces.items():
            yield JournalSource(number, self.id, name), keyspace
        for name, copy in self.copies.items():
            if (source := source_of(name)) and self.copy_of(source) is copy:
                yield source, copy

    def open_copy(
        self, source: JournalSource, after: int, topology: Topology
    ) -> KeyspaceJournal | None:
        """Return the copy to which the entries after a position can be added, or None.

        A copy that ends before that position is discarded, so that a new one can begin.
        """
        name = copy_name(self.id, source)
        if name in self._discarded or not self._needs(source, topology):
            return None
        copy = self.copies.setdefault(name, KeyspaceJournal(name, after, after, backfill_from=b""))
        copy.retention_ms = self.keyspaces[source.keyspace].retention_ms
        if after <= copy.last:
            return copy
        self._discard(name)
        return None

    def _needs(self, source: JournalSource, topology: Topology) -> bool:
        """Return whether a journal has a feed, and its member is leaving or has left with it."""
        member = topology.by_number(source.member)
        has_left = any(end[:2] == source[:2] for end in topology.departed)
        return source.keyspace in self.keyspaces and (not member.stays if member else has_left)

    # ---- adding entries ------------------------------------------------------------------

    def add(self, key: StorageKey, state: int) -> None:
        """Add an entry with the fingerprint `state`, if changes to the key are journaled."""
        # This repeats `keyspace_for` to save a call, because it runs for every write.
        name = key[8 : key.index(0, 8)]
        if name not in self.keyspaces:
            return
        if (key.find(_RESERVED) > 0 or key[CACHE_LOCK_AT] == CACHE_LOCK_MARK) and _is_internal(key):
            return
        if name in self.pending:
            self.pending[name][key] = state
        else:
            self.pending[name] = {key: state}

    def on_stored(
        self, key: StorageKey, old: bytes | None, new: bytes, wall_ms: int, *, is_open: bool
    ) -> None:
        """Journal a key's new record. `is_open` says whether that has an unresolved conflict."""
        if keyspace := self.keyspace_for(key):
            expiries = _expiries(key, new)
            state = fingerprint(key, new) ^ _last_passed(expiries, self.expired_until)
            # Votes can change the winner of a conflict, but a fingerprint does not cover them.
            self.add(key, state := 0 if is_open else state)
            if expired_ms := _expired_at(key, new, expiries, self.expired_until):
                self._expired[key, state] = expired_ms
            before = _expiries(key, old)
            self._move_timers(keyspace, key, before, expiries)
            if old and before and (last := max(before)) <= max(wall_ms, self.expired_until):
                is_scanned = last <= self.scanned_until and not keyspace.backfill_from
                if not is_scanned and last != max(expiries, default=0):
                    # The old value has expired, and its timer would find only the new one.
                    state = state_fingerprint(key, old, last)
                    self._expired[key, state] = _expired_at(key, old, before, last)

    def on_copied(self, key: StorageKey, data: bytes) -> None:
        """Handle a record that was streamed here, or is older than the feed. Its write needs no
        entry, but its expiry does.
        """
        if keyspace := self.keyspace_for(key):
            self.add_if_expired(key, data)
            self._move_timers(keyspace, key, (), _expiries(key, data))
            self.mark_changed(keyspace)

    def on_removed(self, key: StorageKey, old: bytes) -> None:
        """Journal the removal of a record, if it held a value that no expiry scan has reported."""
        if (keyspace := self.keyspace_for(key)) and (expiries := _expiries(key, old)):
            if keyspace.backfill_from or max(expiries) > self.scanned_until:
                self.add(key, 0)
                # The reaper may be ahead of the scan. Readers ignore a time that has not passed.
                self._expired[key, 0] = _expired_at(key, old, expiries, FOREVER - 1)
            self._move_timers(keyspace, key, expiries, ())

    def add_if_expired(self, key: StorageKey, data: bytes) -> None:
        """Journal a key if one of its values has expired by `expired_until`."""
        if _last_passed(expiries := _expiries(key, data), self.expired_until):
            self.add(key, state := state_fingerprint(key, data, self.expired_until))
            self._expired[key, state] = _expired_at(key, data, expiries, self.expired_until)

    # ---- timers (kvnode.core.jobs.journal.expiry) ---------------------------------------------

    def advance_time(self, wall_ms: int) -> None:
        """Set the time up to which the next expiry scan goes."""
        if self.expired_until < self._clock.latest_ms(wall_ms):
            self.expired_until = max(self.expired_until, wall_ms)
            return
        # The cluster's clocks were set back, so values that counted as expired need timers again.
        self.expired_until, self.scanned_until = wall_ms, 0
        for keyspace in self.keyspaces.values():
            keyspace.backfill_from = _FIRST_KEY
            self.mark_changed(keyspace)

    def _move_timers(
        self, keyspace: KeyspaceJournal, key: StorageKey, old: Sequence[int], new: Sequence[int]
    ) -> None:
        for expiry in old:
            if self.scanned_until < expiry < FOREVER and expiry not in new:
                keyspace.timers.append((_META, timer_key(keyspace.name, expiry, key), None))
        for expiry in new:
            if self.expired_until < expiry < FOREVER:
                keyspace.timers.append((_META, timer_key(keyspace.name, expiry, key), b""))

    # ---- storage -------------------------------------------------------------------------

    def mark_changed(self, keyspace: KeyspaceJournal) -> None:
        """Have the next `save` store a keyspace's state and timers."""
        self.pending.setdefault(keyspace.name, {})

    def save(self, batch: WriteBatch, turn: int, wall_ms: int) -> None:
        """Give the pending entries their positions, and add all changes to a write batch."""
        changes, progress = batch.changes, (self.expired_until, self.scanned_until)
        if self._discarded or progress != self._saved:
            changes.append((_META, STATE, NODE_STATE.pack(self.end, *progress)))
            for name in self._discarded:
                batch.delete_range(_META, *blocks_after(name, 0))
                batch.delete_range(_META, timer_key(name, 0), timer_key(name, FOREVER))
                batch.delete(_META, STATE + name)
            self._saved, self._discarded = progress, []
        time = self._clock.read(wall_ms)
        for name, entries in self.pending.items():
            if (keyspace := self.keyspaces.get(name) or self.copies.get(name)) is None:
                continue
            keys, states = [*entries], [*entries.values()]
            if self._expired:
                earlier = [
                    each for each in self._expired if entries.get(each[0], each[1]) != each[1]
                ]
                keys[:0], states[:0] = [key for key, _ in earlier], [state for _, state in earlier]
            for start in range(0, len(keys), BLOCK_ENTRIES):
                some = keys[start : start + BLOCK_ENTRIES]
                keyspace.last = self.end = self.end + len(some)
                key = block_key(name, self.end)
                block = encode_block(
                    time, some, states[start : start + BLOCK_ENTRIES], self._expired
                )
                keyspace.size += self.share.cost(key, len(block))
                changes.append((_META, key, block))
            extent = KEYSPACE_STATE.pack(keyspace.trimmed, keyspace.last, keyspace.size)
            changes.append((_META, STATE + name, extent + keyspace.backfill_from))
            changes += keyspace.timers
            keyspace.timers = []
        self.pending, self._expired, self.written_turn = {}, {}, turn
