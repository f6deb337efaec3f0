"""Touch: gives a key a new expiry without changing its value.

A touch renews every live sibling, because a client that merges siblings would otherwise lose some.
Each renewed version is a copy with a new version id (kvnode.core.versions.touch_note). Replicas
merge the result as a repair, so a touch supersedes no other write and adds no votes for choosing
among siblings.

The coordinator reads r replicas first. If it renewed only its own copy, and had missed a touch with
a short TTL, it would bring the expired value back.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvnode.core.base.codes import WriteKind
from kvnode.core.versions.dvvset import Context, Dot, Record, Version, join
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.merge import sync
from kvnode.core.versions.paxos_note import without_paxos_note
from kvnode.core.versions.record import make_version
from kvnode.core.versions.resolve import (
    Confidence,
    awaits_merge,
    counted_votes,
    decide,
    is_conflict,
    rule_for,
)
from kvnode.core.versions.touch_note import (
    TouchNote,
    is_touched,
    note_of,
    touched_after,
    touched_at,
    with_note,
)
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.table import is_absence, type_of
from kvnode.core.writes.counters import merged_count, with_count
from kvnode.core.writes.operation import Change, ClientWrite, Operation, Site, WriteOutcome

NO_SUCH_KEY = WriteOutcome(number=b"0")
TYPED_KEY = b"1"
"""The `number` in the result of a touch that has found a typed key."""


@dataclass(slots=True)
class Touch(Operation):
    """Sets the expiry of a key's current value."""

    expires_ms: int

    casts_vote = False
    requires_read = requires_replica = True

    def outcome_without_write(
        self, write: ClientWrite, remote: Record, now_ms: int
    ) -> WriteOutcome | None:
        """Return "no such key" if a get finds no value in the replicas' record, else None."""
        now_ms = self._time_ms(write, remote, now_ms)
        is_absent = is_absence(remote, now_ms) or _have_values_lost(write, remote, now_ms)
        return NO_SUCH_KEY if is_absent else None

    def _time_ms(self, write: ClientWrite, record: Record, now_ms: int) -> int:
        """Return the time at which this touch decides whether the key exists.

        An earlier attempt may have set a TTL so short that it has already passed. That attempt
        found the key, so this one decides at the last instant before the new expiry.
        """
        if 0 < self.expires_ms <= now_ms and write.timestamp in _touch_stamps(record):
            return self.expires_ms - 1
        return now_ms

    def apply(self, write: ClientWrite, record: Record, site: Site) -> Change | None:
        """Replace each live version with a copy that has the new expiry.

        A version that was written or touched after this touch's timestamp stays unchanged, because
        this touch may be a delayed retry. `outcome` reports the later timestamp, and the client
        then retries with a higher one (docs/internals/write-path.md).

        Raises:
            FutureRecord: No retry could have a high enough timestamp.
        """
        if type_of(record) is COUNTER:
            count = COUNTER.state_of(record.versions)
            if (header := count.ruling_header()) is None or header.created < write.timestamp:
                count = count.touch(write.timestamp, self.expires_ms)
            site.require_plausible(_expiry_stamp(count))
            return with_count(write, record, count, site)._replace(kind=WriteKind.REPAIR)
        now_ms = self._time_ms(write, record, site.now_ms)
        alive = [version for version in record.versions if not version.is_absence(now_ms)]
        if not alive:
            return None  # The key was deleted, or has expired, since it was read.
        site.require_plausible(*map(touched_at, alive))
        renewed, dot = {}, site.dot
        for version in alive:
            if touched_at(version) < write.timestamp:
                renewed[version.dot] = self._renewed(write, version, dot)
                dot = Dot(dot.actor, dot.counter + 1)
        if renewed:
            own = Context({dot.actor: dot.counter - 1})
            versions = sorted([renewed.get(version.dot, version) for version in record.versions])
            record = sync(record, Record(join(record.context, own), tuple(versions), ()))
        newest = max(alive, key=lambda version: (version.timestamp, version.dot))
        version = next(one for one in record.versions if one.write_id == newest.write_id)
        return Change(record, version, WriteKind.REPAIR)

    def successor(
        self, write: ClientWrite, old: Version | None, dot: Dot, now_ms: int
    ) -> Version | None:
        """Return the renewed copy of a live value that has not been touched later."""
        if old is None or old.type_tag or old.is_absence(now_ms):
            return None
        return self._renewed(write, old, dot) if touched_at(old) < write.timestamp else None

    def outcome(
        self, write: ClientWrite, change: Change, states: Sequence[Record], now_ms: int
    ) -> WriteOutcome:
        """Return the timestamp of any later write or touch that prevented this TTL update."""
        if (count := merged_count(change, states)) is not None:
            latest = max(_expiry_stamp(count), _passed_expiry(write, now_ms))
            number = b"" if count.ruling_header() is None else TYPED_KEY
            return WriteOutcome(newer=latest if latest > write.timestamp else 0, number=number)
        later = [touched_after(one.versions, change.version, write.timestamp) for one in states]
        return WriteOutcome(newer=max(later))

    def _renewed(self, write: ClientWrite, old: Version, dot: Dot) -> Version:
        original = note_of(old.extension)[:2] if is_touched(old.extension) else old.dot
        replaced = without_paxos_note(old.extension)  # A touch counts as a plain write.
        return make_version(
            write.key,
            dot=dot,
            timestamp=old.timestamp,
            write_id=old.write_id,
            value=old.value,
            expires_ms=self.expires_ms,
            is_explicit=old.is_explicit,
            type_tag=old.type_tag,
            compression=old.compression,
            extension=with_note(replaced, TouchNote(*original, write.timestamp)),
        )


def _expiry_stamp(count: CounterState) -> int:
    """Return the timestamp that a touch of a counter or a typed key must exceed."""
    if (header := count.ruling_header()) is not None:
        return max(header.created, header.touched)
    return max(count.base.stamp, count.base.touched) if count.base else 0


def _passed_expiry(write: ClientWrite, now_ms: int) -> int:
    """Return the watermark of a typed key whose old expiry has passed during a touch, or 0.

    A command may have missed the touch and created the key again, which voids all older touches.
    """
    if write.remote is None or type_of(record := write.remote.record) is not COUNTER:
        return 0
    header = COUNTER.state_of(record.versions).ruling_header()
    return timestamp(header.expiry) if header and header.expiry <= now_ms else 0


def _have_values_lost(write: ClientWrite, record: Record, now_ms: int) -> bool:
    """Return whether a delete or expiry wins the record's conflict, whatever votes are missing."""
    if not is_conflict(record, now_ms) or awaits_merge(record, now_ms):
        return False
    missing = max(0, write.keyspace.copies - len(counted_votes(record)))
    resolve = rule_for(write.keyspace, write.key)
    decision = decide(record, owners=(), unanswered=missing, now_ms=now_ms, resolve=resolve)
    assert decision.winner is not None
    return decision.winner.is_absence(now_ms) and decision.confidence is not Confidence.PROVISIONAL


def _touch_stamps(record: Record) -> list[int]:
    """Return the timestamps of the touches that have set the expiries in a record."""
    if type_of(record) is COUNTER:
        count = COUNTER.state_of(record.versions)
        state = count.ruling_header() or count.base
        return [] if state is None else [state.touched]
    return [touched_at(one) for one in record.versions if is_touched(one.extension)]
