"""Put and delete: the operations that replace a key's value.

A plain put supersedes the versions that its session has seen, and all versions with older
timestamps. A put with an explicit context supersedes only the versions that the context covers. A
delete is a put of a tombstone.

A put over a counter must cancel everything that was counted before it began. Its coordinator may
have missed some of those increments, so it reads r replicas first. So does a put that keeps the
key's expiry, because the coordinator may have missed a touch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from kvnode.core.base.codes import WriteKind
from kvnode.core.keys import is_member
from kvnode.core.ring.topology import Resolve
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.duplicates import (
    CLIENT_BYTES,
    WriteIdentity,
    encode_replaced,
    has_replaced,
    identity_of,
    is_replaced_by,
    latest_of,
)
from kvnode.core.versions.dvvset import Context, Dot, Record, Version, find_write, join
from kvnode.core.versions.fills import is_refused
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.merge import (
    has_seen,
    is_overwritten,
    newest_rival,
    put,
    replaced_at_put,
    sync,
)
from kvnode.core.versions.record import make_version
from kvnode.core.versions.resolve import decide, rule_for
from kvnode.core.versions.types.counter import COUNTER, CounterBase
from kvnode.core.versions.types.table import type_of, visible
from kvnode.core.writes.counters import (
    changed_at,
    is_restart,
    known_count,
    merged_count,
    with_count,
)
from kvnode.core.writes.operation import (
    Change,
    ClientWrite,
    InvalidWrite,
    Operation,
    Site,
    WriteOutcome,
)
from kvproto.formats.expiry import requested_expiry, stored_expiry
from kvproto.formats.mergeable import is_mergeable
from kvproto.formats.reasons import Reason


def _unseen(write: ClientWrite, record: Record) -> Iterator[Version]:
    """Yield the versions, on this node or on those read first, that a write's context lacks."""
    remote = () if write.remote is None else write.remote.record.versions
    return (one for one in (*record.versions, *remote) if not has_seen(write.seen, one))


def _has_missed_counter(write: ClientWrite, states: Sequence[Record]) -> bool:
    """Return whether a write has become the base of a counter that its coordinator lacked."""
    if not any(type_of(state) is COUNTER for state in states):
        return False
    base = COUNTER.state_of([one for state in states for one in state.versions]).base
    return base is not None and base.write_id == write.write_id


def _may_miss_increments(write: ClientWrite, now_ms: int) -> bool:
    """Return whether a write has replaced a hash without holding its latch.

    An increment that began while the write was in flight has a later timestamp, and keeps its
    field's whole count. The caller therefore repeats the write once, with a new timestamp.
    """
    is_latched = write.keyspace.isolate_commands and write.moment.is_admitted
    if is_latched or write.remote is None or type_of(write.remote.record) is not COUNTER:
        return False
    header = COUNTER.state_of(write.remote.record.versions).ruling_header()
    return header is not None and header.type_at(now_ms) is KeyType.HASH


def _expiry_of(write: ClientWrite, record: Record, now_ms: int) -> int | None:
    """Return the expiry of a key's value, even if it has passed, or None if the key is deleted.

    Of values that a client merges the latest expiry counts, so that none of them expires early.
    """
    resolve = rule_for(write.keyspace, write.key)
    values = [decide(record, owners=(), unanswered=0, now_ms=now_ms, resolve=resolve).winner]
    if is_mergeable(write.write_id) or resolve is Resolve.SIBLINGS:
        values = [*visible(record, now_ms)]
    times = [requested_expiry(one.expires_ms) for one in values if one and not one.is_tombstone]
    return stored_expiry(max(times)) if times else None


class _Overwrite(Operation):
    """The base class of put and delete, which replace a key's versions with one new version."""

    __slots__ = ()

    is_plain = True
    is_tombstone: ClassVar[bool] = False

    def should_read(self, write: ClientWrite, record: Record, now_ms: int) -> bool:
        return self._resets_counter(write, record)

    def _resets_counter(self, write: ClientWrite, record: Record) -> bool:
        return type_of(record) is COUNTER or (self.is_tombstone and is_restart(write))

    def earlier_attempt(self, write: ClientWrite, record: Record) -> Change | None:
        if (version := find_write(record, write.write_id)) is not None:
            return Change(record, version)
        if has_replaced(record, self._identity(write)):
            return Change(record, record.versions[0], WriteKind.REPAIR, is_superseded=True)
        return None

    def apply(self, write: ClientWrite, record: Record, site: Site) -> Change:
        if self.is_explicit and is_refused(write.write_id, _unseen(write, record)):
            raise InvalidWrite(
                "the key was written while its value was computed", Reason.FILL_INVALIDATED
            )
        has_read_counter = write.remote is not None and type_of(write.remote.record) is COUNTER
        if has_read_counter or self._resets_counter(write, record):
            return self._reset_counter(write, record, site)
        timestamp, seen = Timestamp(write.timestamp), write.seen
        # A version with a timestamp far in the future was written while a clock was wrong. A put
        # without a context supersedes such a version; otherwise every put would lose to it until
        # real time reached that timestamp.
        mistimed = frozenset([old.dot for old in record.versions if old.timestamp >= site.future])
        if mistimed and not self.is_explicit:
            seen = join(seen, Context({}, mistimed))
        replaced = replaced_at_put(record, timestamp, seen=seen, is_explicit=self.is_explicit)
        extension = encode_replaced(
            self._identity(write), map(identity_of, replaced), [old.extension for old in replaced]
        )
        version = self._version(write, site.dot, extension)
        return Change(put(record, version, seen=seen, holds_all=site.holds_all), version)

    def successor(
        self, write: ClientWrite, old: Version | None, dot: Dot, now_ms: int
    ) -> Version | None:
        if self.is_tombstone and is_restart(write):
            return None
        if old is None:
            return self._version(write, dot, b"")
        if old.type_tag or not is_overwritten(old, write.timestamp, write.seen, self.is_explicit):
            return None
        own, held = self._identity(write), identity_of(old)
        if old.write_id == write.write_id or is_replaced_by(own, held, old.extension):
            return None  # This is a retry.
        return self._version(write, dot, encode_replaced(own, (held,), (old.extension,)))

    def _version(self, write: ClientWrite, dot: Dot, extension: bytes) -> Version:
        return make_version(
            write.key,
            dot=dot,
            timestamp=write.timestamp,
            write_id=write.write_id,
            value=self.value,
            expires_ms=self.expires_ms,
            is_tombstone=self.is_tombstone,
            is_explicit=self.is_explicit,
            extension=extension,
        )

    def outcome(
        self, write: ClientWrite, change: Change, states: Sequence[Record], now_ms: int
    ) -> WriteOutcome:
        if change.is_superseded:
            return WriteOutcome(latest=latest_of(change.record, self._identity(write)))
        if (count := merged_count(change, states)) is not None:
            if (header := count.ruling_header()) is not None:
                return WriteOutcome(newer=header.created)
            if _may_miss_increments(write, now_ms):
                return WriteOutcome(newer=write.timestamp)
            if count.base is None or count.base.write_id == write.write_id:
                return WriteOutcome()
            return WriteOutcome(newer=count.base.stamp)
        if self.is_explicit:
            return WriteOutcome()
        # If a replica has a later put of the same client, that put must win. Reporting it as newer
        # would make the client repeat this one with a higher timestamp, and reverse their order.
        latest = max(latest_of(state, self._identity(write)) for state in states)
        if latest > int.from_bytes(write.write_id[CLIENT_BYTES:]):
            return WriteOutcome(latest=latest)
        if is_member(write.key) and _has_missed_counter(write, states):
            return WriteOutcome(newer=write.timestamp)
        return WriteOutcome(newer=max(newest_rival(state, change.version) for state in states))

    def _identity(self, write: ClientWrite) -> WriteIdentity:
        return tuple.__new__(WriteIdentity, (write.write_id, self.is_explicit))

    def _reset_counter(self, write: ClientWrite, record: Record, site: Site) -> Change:
        count, is_complete = known_count(write, record)
        # If an earlier attempt of this write has already reset the counter, do not reset it again,
        # because that would cancel the increments made since.
        is_done = count.base is not None and count.base.write_id == write.write_id
        # Nor may a restart cancel an increment that its command has missed, and that counts.
        is_outdated = is_restart(write) and changed_at(write, record.versions) > write.timestamp
        if not (is_done or is_outdated):
            # These states merge by timestamp, so a put cannot supersede a mistimed one.
            site.require_plausible(count.full_header().least_stamp(0))
            value = None if self.is_tombstone else self.value
            base = CounterBase(write.timestamp, write.write_id, value, self.expires_ms)
            count = count.put(base._replace(is_sure=is_complete))
        return with_count(write, record, count, site)


@dataclass(slots=True)
class Put(_Overwrite):
    """Stores a value under a key, with an optional expiry, and supersedes the earlier versions."""

    value: bytes
    expires_ms: int = 0
    is_explicit: bool = False
    keeps_expiry: bool = False
    """Whether the key's value passes its expiry on. `expires_ms` is then the one that the client
    has read, and applies only if the coordinator finds no value.
    """

    def should_read(self, write: ClientWrite, record: Record, now_ms: int) -> bool:
        """Return whether the put keeps the expiry, or resets a counter."""
        return self.keeps_expiry or self._resets_counter(write, record)

    def apply(self, write: ClientWrite, record: Record, site: Site) -> Change:
        """Store the value, with its own expiry or with the one that it keeps."""
        # Without a read, as on a fallback node, the record may be older than the client's.
        if self.keeps_expiry and write.remote is not None and write.remote.record.versions:
            known = sync(record, write.remote.record)
            if (expires_ms := _expiry_of(write, known, site.now_ms)) is not None:
                return _Overwrite.apply(replace(self, expires_ms=expires_ms), write, record, site)
        return _Overwrite.apply(self, write, record, site)

    def successor(
        self, write: ClientWrite, old: Version | None, dot: Dot, now_ms: int
    ) -> Version | None:
        """Return the version that replaces `old`, unless the put must read its expiry."""
        return None if self.keeps_expiry else _Overwrite.successor(self, write, old, dot, now_ms)


@dataclass(slots=True)
class Delete(_Overwrite):
    """Replaces a key's value with a tombstone."""

    is_explicit: bool = False

    is_tombstone = True
    frees_space = True
