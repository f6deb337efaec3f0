"""The writes of one record that wait in a buffer, and the record as they will leave it.

Most drafts are a single put or delete, which is stored as it is. A draft that must answer a read,
or that gets any other operation, is *loaded*: it reads the stored versions, and applies the core's
own operations to them. However many operations that were, one write stores the result.

Invariant: that write needs no further decision. Its timestamp is fixed, and it resets only those
increments of a counter that the draft has read.
"""

from __future__ import annotations

import os
from typing import Any, TypeAlias

from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome
from kvnode.core.requests.quorum.typed_results import NO_DETAIL, typed_result
from kvnode.core.versions.dvvset import Context, Dot, Record, Version
from kvnode.core.versions.hlc import LOGICAL_BITS, Timestamp
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import TYPES, type_of, visible
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.join import Join
from kvnode.core.writes.operation import (
    ClientWrite,
    FutureRecord,
    InvalidWrite,
    RemoteRecord,
    Site,
    WriteOutcome,
)
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.rewrite import Rewrite
from kvnode.redis.state.session import Host
from kvnode.runtime.clients.requests import ConditionalCall, Decision, Read, Write, WriteResult
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto.formats.conditional import Action, Condition, Verdict
from kvproto.formats.expiry import requested_expiry
from kvproto.policy.counter_writers import CounterWriter

Address: TypeAlias = tuple[str, bytes, bytes]
"""The keyspace, the collection and the key of a record, as in a request."""

OVERWRITES = (Put, Delete)

_ACTOR = (1 << 64) - 1
"""The actor of the versions that exist only in a draft."""


class Draft:
    """One record's place in a buffer."""

    __slots__ = (
        "_host", "_is_assigned", "_is_complete", "_last", "_pending", "_record", "_shown",
        "_stored", "_writer", "may_restamp",
    )  # fmt: skip

    def __init__(self, host: Host) -> None:
        self._host = host
        self._pending: list[Write] = []
        """The writes that wait for the record to be loaded."""
        self._record: Record | None = None
        self._stored: GetResult | None = None
        self._last: Write | None = None
        """The latest write that has changed the loaded record, but a put rather than its touch."""
        self._shown: dict[bool, GetResult | Failure] = {}
        self._is_assigned = self._is_complete = False
        self.may_restamp = False
        """Whether the command has left the timestamp of the latest write to the store."""
        self._writer: CounterWriter[None] | None = None
        """Holds the totals of this node's increments, if there are any."""

    @property
    def is_loaded(self) -> bool:
        """Whether `load` has been called."""
        return self._record is not None

    @property
    def is_changed(self) -> bool:
        """Whether there is anything to store."""
        return bool(self._pending) or self._last is not None

    @property
    def is_one_write(self) -> bool:
        """Whether one write can store the draft. Otherwise it must be loaded first."""
        return len(self._pending) <= 1

    @property
    def is_overwrite(self) -> bool:
        """Whether the draft is only a put or a delete, so that it shows a member without a load."""
        return len(self._pending) == 1 and type(self._pending[0].operation) in OVERWRITES

    @property
    def generation(self) -> int:
        """The `generation` of the write that has changed a loaded draft."""
        return 0 if self._last is None else self._last.generation

    @property
    def stored(self) -> GetResult:
        """The read with which the draft was loaded."""
        assert self._stored is not None
        return self._stored

    def load(self, stored: GetResult, now_ms: int, *, is_complete: bool = True) -> None:
        """Begin from a read `with_versions`. `is_complete` says whether it has had its quorum."""
        versions = _versions_in(stored)
        vector: dict[int, int] = {}
        for version in versions:
            vector[version.dot.actor] = max(version.dot.counter, vector.get(version.dot.actor, 0))
            self._host.clock.observe(version.timestamp, self._host.wall_ms())
        record = Record(Context(vector), versions, ())
        if len(versions) > 1 and not type_of(record).is_convergent:
            shown = max(versions, key=lambda one: _is_shown(one, stored, now_ms))
            record = record._replace(versions=(shown,))
        self._stored, self._record, self._is_complete = stored, record, is_complete
        pending, self._pending = self._pending, []
        for write in pending:
            self._apply(write, now_ms)

    # ---- requests --------------------------------------------------------------------------

    def write(self, write: Write, now_ms: int) -> WriteResult | Failure:
        """Add a write. Unless the draft is loaded, it must be a put, a delete or a join."""
        host = self._host
        self.may_restamp = write.timestamp is None
        if self.may_restamp:
            write = write._replace(timestamp=host.clock.tick(host.wall_ms()))
        if self._record is not None:
            return self._apply(self._with_total(write), now_ms)
        if self._pending and (both := _as_one(self._pending[-1], write)):
            self._pending[-1] = both
        else:
            self._pending.append(write)
        return WriteResult(b"", write.timestamp or 0, (), b"")

    def read(self, request: Read, now_ms: int) -> GetResult | Failure:
        """Return the result of a read. Unless the draft is loaded, it must be an overwrite."""
        if self._record is None:
            return self.shown(now_ms)
        if (result := self._shown.get(request.with_header)) is None:
            versions = self._record.versions
            result = self.shown(now_ms)._replace(detail=NO_DETAIL._replace(versions=versions))
            result = typed_result(result, versions, with_header=request.with_header)
            self._shown[request.with_header] = result
        return result

    def shown(self, now_ms: int) -> GetResult:
        """Return the value, the timestamp and the expiry that the record will have."""
        if self._record is None:
            write = self._pending[-1]
            value = None if type(write.operation) is Delete else write.operation.value
            return GetResult(0, value, b"", write.timestamp or 0, 0, None)
        if not self._record.versions:
            return GetResult(0, None, b"", 0, 0, None)
        newest = max(visible(self._record, now_ms), key=lambda one: (one.timestamp, one.dot))
        value = None if newest.is_absence(now_ms) else newest.value
        return GetResult(0, value, b"", newest.timestamp, 0, None, newest.expires_ms)

    def decide(self, call: ConditionalCall, now_ms: int) -> Decision | Failure:
        """Decide a conditional call on a loaded draft, which no other command can change."""
        request, seen = call.request, self.shown(now_ms)
        exists = seen.value is not None
        is_met = {
            Condition.NONE: True,
            Condition.ABSENT: not exists,
            Condition.PRESENT: exists,
            Condition.VERSION: exists and request.version == seen.timestamp,
        }[request.condition]
        if is_met and request.action is not Action.READ:
            keeps_ttl = request.keep_ttl and exists
            expires_ms = requested_expiry(seen.expires_ms) if keeps_ttl else request.ttl_ms
            operation = Put(request.value, expires_ms) if request.action is Action.PUT else Delete()
            stamp = max(self._host.clock.tick(self._host.wall_ms()), seen.timestamp + 1)
            write = Write(
                call.keyspace, call.key, operation, call.collection, timestamp=stamp,
                generation=call.generation,
            )  # fmt: skip
            was_assigned, self.may_restamp = self._is_assigned, False
            if isinstance(result := self._apply(write, now_ms), Failure):
                return result
            self._is_assigned, seen = was_assigned, self.shown(now_ms)
        verdict = Verdict.WON if is_met else Verdict.FAILED
        if seen.value is None:  # As with Paxos, only a delete reports a tombstone's version.
            has_deleted = is_met and request.action is Action.DELETE
            return Decision(verdict, seen.timestamp if has_deleted else 0, None, 0, b"")
        return Decision(verdict, seen.timestamp, seen.value, seen.expires_ms, b"")

    def as_write(self, now_ms: int) -> Write:
        """Return the one write that stores a changed draft, or the first of several."""
        if self._record is None:
            return self._pending[0]
        last, seen = self._last, self.shown(now_ms)
        assert last is not None
        if type_of(self._record).is_convergent:
            crdt: Any = type_of(self._record)
            join = Join.of(crdt, crdt.state_of(self._record.versions))
            return last._replace(
                operation=join, write_id=None, timestamp=seen.timestamp, began_ms=now_ms
            )
        if type(last.operation) not in OVERWRITES:
            return last  # Only a touch has changed the value.
        if last.collection and not self._is_assigned:
            rewrite = Rewrite.of(seen.value, _versions_in(self.stored), now_ms)
            return last._replace(operation=rewrite)
        if seen.value is None:
            return last._replace(operation=Delete())
        return last._replace(operation=Put(seen.value, requested_expiry(seen.expires_ms)))

    def keep_totals(self, write: Write) -> None:
        """Let the node go on counting under the same writer id, because its total is stored."""
        if (writer := self._writer) is not None:
            self._host.counter_writers.of(_counter_name(self._host, write), lambda _: writer)

    # ---- applying operations ---------------------------------------------------------------

    def _with_total(self, write: Write) -> Write:
        """Turn an amount into this node's running total, as the executor would."""
        if type(operation := write.operation) is not Increment or write.write_id is not None:
            return write
        host = self._host
        if self._writer is None:  # The host gets it back only if its totals are stored.
            self._writer = host.counter_writers.of(name := _counter_name(host, write))
            host.counter_writers.forget(name)
        self._writer.waiting.append((operation.amount, None))
        pending = self._writer.next_write(host.wall_ms(), os.urandom, host.limits.max_skew_ms)
        assert pending is not None and self._record is not None
        writer, number = int.from_bytes(pending.write_id[:8]), int.from_bytes(pending.write_id[8:])
        known = COUNTER.state_of(self._record.versions).totals.of.get(writer)
        if number > 1 and (known is None or known.number != number - 1):
            # The record lacks the previous total, so this one would show those increments again.
            pending = self._writer.reissue(host.wall_ms(), os.urandom)
        total = Increment(pending.value, operation.expires_ms)
        return write._replace(operation=total, write_id=pending.write_id)

    def _apply(self, write: Write, now_ms: int) -> WriteResult | Failure:
        host, result = self._host, self._try(write, now_ms)
        if self.may_restamp and type(result) is WriteResult and result.newer:
            host.clock.observe(Timestamp(result.newer), host.wall_ms())
            restamped = write._replace(write_id=None, timestamp=host.clock.tick(host.wall_ms()))
            result = self._try(restamped, now_ms)
        if self._writer is not None and self._writer.in_flight is not None:
            self._writer.end(may_count=type(result) is WriteResult)
        return result

    def _try(self, write: Write, now_ms: int) -> WriteResult | Failure:
        try:
            outcome = self._change(write, self._host.validated(write), now_ms)
        except (InvalidOperation, InvalidWrite) as error:
            code = error.code if isinstance(error, InvalidOperation) else ErrorCode.INVALID_REQUEST
            code = ErrorCode.UNAVAILABLE if isinstance(error, FutureRecord) else code
            return Failure(0, code, Outcome.NOT_APPLIED, str(error), 0, (), error.reason)
        return WriteResult(b"", write.timestamp or 0, (), outcome.number, outcome.newer)

    def _change(self, write: Write, checked: ClientWrite, now_ms: int) -> WriteOutcome:
        """Apply a write as its coordinator would, after a read of the other replicas."""
        host, record, operation = self._host, self._record, checked.operation
        assert record is not None
        checked = checked._replace(remote=RemoteRecord(record, self._is_complete))
        if (outcome := operation.outcome_without_write(checked, record, now_ms)) is not None:
            return outcome
        dot = Dot(_ACTOR, record.context.vector.get(_ACTOR, 0) + 1)
        future = host.clock.latest_ms(host.wall_ms()) << LOGICAL_BITS
        change = operation.earlier_attempt(checked, record) or operation.apply(
            checked, record, Site(dot, now_ms, future, holds_all=True)
        )
        assert change is not None
        self._record = change.record
        self._shown.clear()
        is_overwrite = type(operation) in OVERWRITES
        self._is_assigned |= is_overwrite
        if is_overwrite or self._last is None or type(self._last.operation) not in OVERWRITES:
            self._last = write
        return operation.outcome(checked, change, (change.record,), now_ms)


def _counter_name(host: Host, write: Write) -> tuple[Address, int]:
    """Return the name under which a node keeps its total of a counter. A flush changes it."""
    keyspace = host.node.topology.keyspace(write.keyspace)
    return (write.keyspace, write.collection, write.key), keyspace.generation if keyspace else 0


def _versions_in(read: GetResult) -> tuple[Version, ...]:
    return () if read.detail is None else read.detail.versions


def _is_shown(version: Version, read: GetResult, now_ms: int) -> tuple[bool, bool]:
    value = None if version.is_absence(now_ms) else version.value
    return version.timestamp == read.timestamp, value == read.value


def _as_one(first: Write, second: Write) -> Write | None:
    """Return one write with the effect of two, if that does not depend on the stored record."""
    earlier, later = first.operation, second.operation
    if type(earlier) in OVERWRITES and type(later) in OVERWRITES:
        return max(second, first, key=lambda write: write.timestamp or 0)
    if type(earlier) is Join and type(later) is Join and earlier.value[0] == later.value[0]:
        crdt: Any = TYPES[later.value[0]]
        state = crdt.merge(crdt.decode(earlier.value[1:]), crdt.decode(later.value[1:]))
        return second._replace(operation=Join.of(crdt, state))
    return None
