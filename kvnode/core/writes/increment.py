"""The increment operation.

A *writer* is one client or node process that increments a counter. An increment carries its
writer's new total, not a difference, so applying the increment twice changes nothing. Its write id
consists of the writer id and the increment's sequence number, 8 bytes each, big-endian.

Most increments need only the coordinator's own record. An increment reads r replicas first if it
restarts an expired or deleted counter, because a restart must cancel all earlier increments. An
increment also reads first if it gives the counter an expiry, because the coordinator may have
missed a write that already set one.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from kvnode.core.constants import EXPIRES_MS_MAX
from kvnode.core.keys import is_member
from kvnode.core.typed_keys import wrong_type
from kvnode.core.versions.dvvset import Dot, Record, Version, covers_all
from kvnode.core.versions.types.counter import (
    COUNTER,
    WRITER_HAS_ENDED,
    CounterBase,
    CounterState,
    NotCountable,
    WriterTotal,
    merge,
)
from kvnode.core.versions.types.table import type_of
from kvnode.core.writes.counters import known_count, merged_count, stamp_of, with_count
from kvnode.core.writes.crdt import state_version
from kvnode.core.writes.operation import (
    Change,
    ClientWrite,
    InvalidWrite,
    Operation,
    Site,
    WriteOutcome,
)
from kvproto.formats.amounts import Amount
from kvproto.formats.reasons import Reason
from kvproto.policy.counter_writers import writer_end_ms

_split = struct.Struct(">QQ").unpack
"""Splits an increment's write id into the writer's id and the increment's sequence number."""


def has_ended(writer: int, now_ms: int) -> bool:
    """Return whether a writer id must be refused, because its total may be folded or purged."""
    return writer_end_ms(writer) <= now_ms


def _number(count: CounterState) -> bytes:
    return b"%d" % int(count.number())


def _begins_field(write: ClientWrite, count: CounterState) -> bool:
    """Return whether an increment goes to a hash field that is new or deleted."""
    is_absent = count.base is None or count.base.value is None
    return is_absent and is_member(write.key) and not count.has_increments()


def _adds_only_later_writes(state: Record, change: Change) -> bool:
    """Return whether a replica's record exceeds a write's own only by its coordinator's later ones.

    Those can overtake the write, for example if it is sent again after a change of the topology.
    """
    own, (actor, counter) = change.record.context, change.version.dot
    if own.vector.get(actor) != counter:
        return False  # A hint may lack earlier writes of its coordinator too.
    latest = state.context.vector.get(actor, 0)
    return covers_all(own._replace(vector={**own.vector, actor: latest}), state.context)


@dataclass(slots=True)
class Increment(Operation):
    """Changes a counter by storing a new running total for one writer (a client or node
    process).
    """

    value: bytes
    """The sum of all of this writer's increments of the counter so far, in decimal digits."""
    expires_ms: int = 0
    """The expiry, in ms since 1970, that the counter gets unless it already has one. 0 sets
    none.
    """
    suspect_writer: int = 0
    """The writer, if its total may include increments from before a flush of the keyspace.

    A request that names no generation of the keyspace may come from such a writer. If r replicas do
    not know the writer, the result says that the id is taken. The client then repeats the increment
    as a new writer.
    """
    prefers_first_replica: bool = False
    """Whether the key's first healthy replica should coordinate. It is never sent.

    Increments with one coordinator get consecutive numbers. With several, two callers can get the
    same number, and nobody may get the 1 at which a rate limiter sets its TTL.
    """
    stamps_field: bool = True
    """Whether a hash's field gets the increment's timestamp. It is never sent.

    A coordinator clears this while a member runs 0.9.0. Such a node would give the field its first
    timestamp back, and so remove the increments that were made since it outlasted a deletion.
    """

    reveals_value = True

    @property
    def amount(self) -> Amount:
        """The number in `value`. Only a node sends a fraction, and only for a hash's field."""
        return Fraction(self.value.decode()) if b"." in self.value else int(self.value)

    def suspect(self, write_id: bytes) -> None:
        """Set `suspect_writer`, unless this is the writer's first increment."""
        # The id's length has not been validated yet.
        writer, number = int.from_bytes(write_id[:8]), int.from_bytes(write_id[8:])
        self.suspect_writer = writer if number > 1 else 0

    def outcome_without_write(
        self, write: ClientWrite, remote: Record, now_ms: int
    ) -> WriteOutcome | None:
        """Make a writer from before a flush start again under a new id."""
        return WriteOutcome(latest=1, number=b"0") if self._lacks_suspect(remote) else None

    def _lacks_suspect(self, record: Record) -> bool:
        if not self.suspect_writer or type_of(record) is not COUNTER:
            return bool(self.suspect_writer)
        return self.suspect_writer not in COUNTER.state_of(record.versions).totals.of

    def should_read(self, write: ClientWrite, record: Record, now_ms: int) -> bool:
        """Return whether r replicas must be read first, which is the case if the increment restarts
        an expired or deleted counter, or sets the counter's expiry.
        """
        if self.suspect_writer and self._lacks_suspect(record):
            return True
        if type_of(record) is not COUNTER:
            # Other replicas may hold a counter that has expired, or a field that has begun.
            return self.expires_ms > 0 or is_member(write.key)
        count = COUNTER.state_of(record.versions)
        if count.header is not None and count.ruling_header() is not None:
            return True
        return self._changes_base(write, count, now_ms)

    def apply(self, write: ClientWrite, record: Record, site: Site) -> Change:
        """Store the writer's new running total, unless the counter has a later total from that
        writer.
        """
        if has_ended(_split(write.write_id)[0], site.now_ms):
            raise InvalidWrite(WRITER_HAS_ENDED, Reason.WRITER_EXPIRED)
        count = self._added(write, before := self._rebased(write, record, site.now_ms))
        added_at = 0 if count is before else self._added_at(write)  # A retry adds nothing.
        return with_count(write, record, count, site, added_at)

    def successor(
        self, write: ClientWrite, old: Version | None, dot: Dot, now_ms: int
    ) -> Version | None:
        """Return the counter's next state, if the increment only raises its writer's total."""
        writer, number = _split(write.write_id)
        if self.suspect_writer or not number or has_ended(writer, now_ms):
            return None
        if old is None and not self.expires_ms and not is_member(write.key):
            count = COUNTER.empty
        elif old is not None and old.type_tag == COUNTER.tag:
            count = COUNTER.decode(old.value)
            if count.header or not count.totals.of or self._changes_base(write, count, now_ms):
                return None
        else:
            return None
        if (added := self._added(write, count)) is count:
            return None  # This is a retry.
        stamp = stamp_of(write, added, () if old is None else (old,), self._added_at(write))
        return state_version(write.key, COUNTER, COUNTER.encoded(added), stamp, dot)

    def number_in(self, version: Version) -> bytes:
        """Return the counter's value."""
        return _number(COUNTER.decode(version.value))

    def outcome(
        self, write: ClientWrite, change: Change, states: Sequence[Record], now_ms: int
    ) -> WriteOutcome:
        """Return the counter's value. If the counter holds a different total from the same writer,
        also return that total's sequence number.

        The value includes this increment, also if the counter has expired or was reset on another
        replica since the increment was applied. It omits the coordinator's later increments, which
        have their own numbers, unless a replica has merged them with a write that the coordinator
        had missed. Callers expect an integer, so it omits any fraction that a concurrent write has
        added.
        """
        count = merged_count(change, states)
        assert count is not None
        writer, number = _split(write.write_id)
        known = count.totals.of.get(writer)
        is_overtaken = known is not None and known != (number, self.amount)
        reset = count.cut().of.get(writer)
        if (reset is not None and reset.number >= number) or all(
            _adds_only_later_writes(state, change) for state in states
        ):
            count = COUNTER.state_of(change.record.versions)
        latest = known.number if known is not None and is_overtaken else 0
        return WriteOutcome(latest=latest, number=_number(count))

    def _added_at(self, write: ClientWrite) -> int:
        return write.timestamp if self.stamps_field else 0

    def _added(self, write: ClientWrite, count: CounterState) -> CounterState:
        writer, number = _split(write.write_id)
        try:
            return count.add(writer, WriterTotal(number, self.amount))
        except NotCountable as exc:
            raise InvalidWrite(str(exc), exc.reason) from exc

    def _changes_base(self, write: ClientWrite, count: CounterState, now_ms: int) -> bool:
        if count.base is None and not self.expires_ms:
            return False
        if _begins_field(write, count):
            return True
        return self._restarts(count, now_ms) or self._sets_expiry(write, count)

    def _rebased(self, write: ClientWrite, record: Record, now_ms: int) -> CounterState:
        """Return the counter state to which the increment is added, after restarting an expired or
        deleted counter, or setting its expiry, as needed.
        """
        count, is_complete = known_count(write, record)
        base = count.base
        if count.header is not None and (header := count.ruling_header()) is not None:
            if (found := header.type_at(now_ms)) is not None:
                raise InvalidWrite(wrong_type(found), Reason.WRONG_TYPE)
            return count.restarted(now_ms, self.expires_ms, is_sure=is_complete)
        if _begins_field(write, count):
            # A tombstone's timestamp could be under the hash's watermark, although the command has
            # seen no need for a restart: the replicas that it read may have purged the tombstone or
            # the header. This base resets only what the tombstone did, so fields that begin on
            # several nodes at once add up.
            begun = CounterBase(write.timestamp, write.write_id, None)
            if count.totals.of or count.totals.folded:
                # A retry on a replica without the counter has no cut. If that attempt won, the
                # deleted totals would count again, so `is_sure` is set after any read.
                begun = begun._replace(cut=count.cut(), is_sure=True)
            return merge(count, CounterState(begun))
        if base is not None and self._restarts(count, now_ms):
            return count.restarted(now_ms, self.expires_ms, is_sure=is_complete)
        if self.expires_ms and count == CounterState():
            return CounterState(CounterBase(write.timestamp, write.write_id, None, self.expires_ms))
        if self._sets_expiry(write, count):
            # Order the new expiry after the last put or touch, even if the writer's clock is
            # behind.
            latest = max(base.stamp, base.touched) if base else 0
            return count.touch(max(write.timestamp, latest + 1), self.expires_ms)
        return count

    def _restarts(self, count: CounterState, now_ms: int) -> bool:
        """Return whether the increment restarts the counter from zero. It does if the counter has
        expired, or if the counter was deleted and the increment sets an expiry.
        """
        return count.is_expired(now_ms) or bool(
            self.expires_ms and count.base is not None and count.value(now_ms) is None
        )

    def _sets_expiry(self, write: ClientWrite, count: CounterState) -> bool:
        """Return whether the increment sets the expiry of a counter that has none.

        A late retry of an increment that is already counted sets no expiry, because a put or a
        touch (a TTL update) may have removed the expiry since.
        """
        # Records of releases up to 0.2.0 store "never expires" as the largest possible expiry.
        has_expiry = count.base is not None and 0 < count.base.expires_ms < EXPIRES_MS_MAX
        if has_expiry or not self.expires_ms:
            return False
        writer, number = _split(write.write_id)
        known = count.totals.of.get(writer)
        return known is None or known.number < number
