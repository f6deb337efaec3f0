"""The conflict log, which keeps the losing versions of resolved conflicts for a limited time.

    key: u64 time in ms since 1970 | storage key | u64 actor, u64 counter (all big-endian)
    value: u8 format = 1 | u64 actor, counter and timestamp of the winner | u16 length of the rule |
        rule in UTF-8 | the loser as a record of its own, with its votes

The node that resolves the conflict chooses the time, so the time is the same on all replicas. An
entry shows which value lost to which, and is enough to restore the losing value. The entry is
written before the loser is removed from its record, so after a crash a conflict that is still
unresolved can have entries too.

The conflict log never exceeds its share of the store (kvnode.core.base.log_shares). Its counts of
entries and bytes are exact, except that an entry can be counted twice if it is logged again much
later.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.log_shares import Share
from kvnode.core.constants import LOGGED_NAMES_MAX
from kvnode.core.keys import StorageKey, is_member, is_storage_key
from kvnode.core.versions.dvvset import Context, Dot, Record, Version, Vote, find
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import DamagedRecord, decode, encode
from kvnode.core.versions.resolve import counted_votes

FORMAT = 1
_TIME = struct.Struct(">Q")
_DOT = struct.Struct(">QQ")
_HEAD = struct.Struct("<BQQQH")


class DamagedEntry(Exception):
    """The stored bytes are not a valid conflict log entry."""


class ConflictLogEntry(NamedTuple):
    """One version that lost a conflict."""

    time_ms: int
    """When the conflict was resolved, in ms since 1970 by the clock of the node that resolved
    it.
    """
    key: StorageKey
    winner: Dot
    winner_timestamp: Timestamp
    rule: str
    """A human-readable description of the rule that chose the winner."""
    loser: Record
    """A record that holds only the losing version and the replicas' votes for it."""


def entry_of(
    record: Record, key: StorageKey, *, time_ms: int, winner: Dot, loser: Dot, rule: str
) -> ConflictLogEntry:
    """Return the conflict log entry for the sibling `loser`, which lost to the sibling `winner`.

    `record` must contain both versions.
    """
    won, lost = find(record, winner), find(record, loser)
    assert won is not None and lost is not None
    # A replica that also accepted a newer sibling has voted for that one instead.
    counted = counted_votes(record)
    votes = tuple(vote for vote in record.votes if vote.dot == loser == counted[vote.owner])
    return ConflictLogEntry(time_ms, key, winner, won.timestamp, rule, alone(lost, votes))


def alone(version: Version, votes: tuple[Vote, ...] = ()) -> Record:
    """Return a record that contains only this version."""
    return Record(Context({}, frozenset((version.dot,))), (version,), votes)


def encode_entry(entry: ConflictLogEntry) -> tuple[bytes, bytes]:
    """Return the key and the value under which a conflict log entry is stored."""
    (loser,) = entry.loser.versions
    rule = entry.rule.encode()
    head = _HEAD.pack(FORMAT, *entry.winner, entry.winner_timestamp, len(rule))
    name = _TIME.pack(entry.time_ms) + entry.key + _DOT.pack(*loser.dot)
    return name, head + rule + encode(entry.key, entry.loser)


def decode_entry(name: bytes, value: bytes) -> ConflictLogEntry:
    """Decode a conflict log entry from its stored key (`name`) and value.

    Raises:
        DamagedEntry: The entry is malformed, has an unknown format or fails its checksum.
    """
    key = key_of(name)
    try:
        (time_ms,) = _TIME.unpack_from(name)
        form, actor, counter, timestamp, length = _HEAD.unpack_from(value)
        rule = value[_HEAD.size : _HEAD.size + length].decode()
        if form != FORMAT or not is_storage_key(key):
            raise DamagedEntry(
                f"a conflict log entry has an unknown format ({form}) or an invalid key "
                f"({len(name)} bytes)"
            )
        loser = decode(key, value[_HEAD.size + length :])
    except (struct.error, UnicodeDecodeError, DamagedRecord) as exc:
        raise DamagedEntry(
            f"a conflict log entry of {len(value)} bytes cannot be decoded: {exc}"
        ) from exc
    if len(loser.versions) != 1:
        raise DamagedEntry(
            f"a conflict log entry has {len(loser.versions)} versions instead of one"
        )
    return ConflictLogEntry(time_ms, key, Dot(actor, counter), Timestamp(timestamp), rule, loser)


def key_of(name: bytes) -> StorageKey:
    """Extract the record's storage key from the key of a conflict log entry."""
    return StorageKey(name[_TIME.size : -_DOT.size])


def end_before(time_ms: int) -> bytes:
    """Return the conflict log key below which all entries are older than `time_ms`."""
    return _TIME.pack(max(0, time_ms))


class ConflictLog:
    """Maintains this node's log of siblings that lost a conflict, and counts the conflicts that are
    still unresolved (open).
    """

    __slots__ = (
        "_recent", "_share", "bytes", "changes", "entries", "open", "open_members",
    )  # fmt: skip

    def __init__(self, *, bytes_max: int, entry_bytes: int = 0) -> None:
        self._share = Share(bytes_max, entry_bytes)
        self._recent: dict[bytes, None] = {}
        """The keys of recent conflict log entries, so that an entry logged twice is counted
        once.
        """
        self.open = 0
        """The number of local records whose siblings differ in value."""
        self.open_members = 0
        """How many of those records are members of typed keys. After a start, this is too low until
        the settler has counted them.
        """
        self.changes = 0
        """How often the number of unresolved conflicts (`open`) has changed. A recount of the
        conflicts is valid only if `changes` stayed the same during the recount.
        """
        self.entries = 0
        self.bytes = 0
        """The space that the entries of the conflict log occupy, by `Share.cost`."""

    def load(self, conflicts: int, entries: Iterable[tuple[bytes, bytes]]) -> None:
        """Initialise the counters at startup.

        Args:
            conflicts: The number of unresolved conflicts in the store.
            entries: The stored keys and values of the conflict log.
        """
        self.open = conflicts
        for name, value in entries:
            self.entries += 1
            self.bytes += self._share.cost(name, len(value))
            self._remember(name)

    @property
    def reported_open(self) -> int:
        """The number of unresolved conflicts that users are shown, which leaves members out."""
        return max(0, self.open - self.open_members)

    def note_open(self, change: int, key: bytes) -> None:
        """Adjust the number of unresolved conflicts: 1 for a new one, -1 for a resolved one."""
        if change:
            self.changes += 1
            self.open = max(0, self.open + change)
            self.open_members = max(0, self.open_members + change * is_member(key))

    def add(self, batch: WriteBatch, entries: Iterable[ConflictLogEntry]) -> bool:
        """Add conflict log entries to a write batch, and return True.

        If the entries would exceed the conflict log's size limit, add none and return False.
        The members of typed keys are not logged, because their latest write is meant to win.
        """
        logged = [encode_entry(entry) for entry in entries if not is_member(entry.key)]
        return not logged or self.add_encoded(batch, logged)

    def add_encoded(self, batch: WriteBatch, pairs: Iterable[tuple[bytes, bytes]]) -> bool:
        """Do the same as `add`, for entries that are already encoded as (key, value)."""
        new = {name: value for name, value in pairs if name not in self._recent}
        size = sum(self._share.cost(name, len(value)) for name, value in new.items())
        if self.bytes + size > self._share.bytes_max:
            return False
        for name, value in new.items():
            batch.put(Family.CONFLICT_LOG, name, value)
            self._remember(name)
        self.entries += len(new)
        self.bytes += size
        return True

    @property
    def is_nearly_full(self) -> bool:
        """Whether the conflict log has used more than three quarters of its size limit."""
        return 4 * self.bytes > 3 * self._share.bytes_max

    def purge(self, batch: WriteBatch, pairs: Iterable[tuple[bytes, bytes]], *, end: bytes) -> int:
        """Delete the conflict log entries in `pairs` whose keys sort before `end`.

        Later entries are deleted too for as long as the conflict log is nearly full. Returns the
        number of entries deleted.
        """
        count = 0
        for name, value in pairs:
            if name >= end and not self.is_nearly_full:
                break
            self.remove(batch, name, value)
            count += 1
        return count

    def remove(self, batch: WriteBatch, name: bytes, value: bytes) -> None:
        """Delete one conflict log entry in the write batch, and subtract it from the size
        counters.
        """
        batch.delete(Family.CONFLICT_LOG, name, len(value))
        self.bytes -= self._share.cost(name, len(value))
        self.entries -= 1
        assert self.entries >= 0 and self.bytes >= 0

    def _remember(self, name: bytes) -> None:
        self._recent[name] = None
        if len(self._recent) > LOGGED_NAMES_MAX:
            del self._recent[next(iter(self._recent))]
