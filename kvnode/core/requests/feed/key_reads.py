"""Reads the keys of one page, and turns their states into changes.

The reads start in batches, so that each replica gets one frame and does one multi-get for many
keys. The first batch is small, because the size of the values is not known yet.

Invariant: a conditional write becomes a change only after Paxos has confirmed it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from typing import NamedTuple

import mmh3

from kvnode.core.constants import PAGE_BYTES
from kvnode.core.keys import StorageKey, is_cache_lock, is_entry, is_member
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    Instant,
    NodeNumber,
    Outcome,
    PutResult,
)
from kvnode.core.messages.feed import ChangeKind, KeyChange
from kvnode.core.replica.journal import proposed_expiry, state_fingerprint
from kvnode.core.requests.feed.cursor import Cursor
from kvnode.core.requests.feed.local_requests import LocalRequests
from kvnode.core.requests.quorum.internal_requests import INTERNAL
from kvnode.core.requests.quorum.strict_read import StrictGet
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import type_in
from kvnode.core.versions.dvvset import NOTHING_SEEN
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.record import decode, only_extension
from kvnode.core.versions.resolve import Confidence
from kvnode.core.versions.types.table import ruling_proposal, type_of
from kvnode.core.writes.conditional import Conditional
from kvproto.formats.conditional import Action, ConditionalRequest, Verdict, decode_result
from kvproto.formats.reasons import Reason

FIRST_READS, READS_MAX = 16, 256
"""The number of keys in a page's first batch of reads, and the most in a later one."""
_GET_LATEST = ConditionalRequest(Action.READ, is_raw=True)

Sources = dict[StorageKey, dict[NodeNumber, int]]
"""The keys to read, in order, each with the fingerprint of its last entry in each journal."""


class KeyState(NamedTuple):
    """The result of reading one key."""

    change: KeyChange | None
    """The change to deliver, or None if the consumer needs none."""
    size: int
    fingerprint: int
    """The fingerprint of the journal entries that this state makes redundant, or 0 for none."""
    decided: int = 0
    """For a conditional write, a hash that stays the same when Paxos proposes it again."""


class KeyReads:
    """The reads of one page. `on_batch` is called whenever the last one in flight has ended."""

    def __init__(
        self,
        local: LocalRequests,
        keyspace: Keyspace,
        cursor: Cursor,
        sources: Sources,
        scope: Scope | None,
        on_batch: Callable[[], None],
    ) -> None:
        self._local, self._keyspace, self._on_batch = local, keyspace, on_batch
        self._time_ms, self._decided = cursor.time_ms, cursor.decided
        self._unread = iter(sources.items())
        self._scope = scope
        self._bytes = 0
        self.in_flight: dict[StorageKey, StrictGet] = {}
        self.states: dict[StorageKey, KeyState] = {}
        self.failure: Failure | None = None
        """The first failure of a read."""

    def start_batch(self, deadline: Instant) -> bool:
        """Start the next reads. Return False if the page needs no more, or cannot use them."""
        if self.failure is not None or self._bytes >= PAGE_BYTES:
            return False
        fitting = (PAGE_BYTES - self._bytes) * len(self.states) // (self._bytes + 1)
        count = min(READS_MAX, fitting + 1) if self.states else FIRST_READS
        keyspace = self._keyspace
        for key, fingerprints in islice(self._unread, count):
            request = ClientGet(
                self._local.coordinator.internal.expect(partial(self._on_read, key)),
                key, keyspace, keyspace.r,
                deadline, NOTHING_SEEN, b"", explain=False, with_header=not is_entry(key),
                scope=self._scope,
            )  # fmt: skip
            self.in_flight[key] = StrictGet(request, _by_state(fingerprints), self._time_ms)
        self._local.coordinator.on_strict_gets(INTERNAL, self.in_flight.values())
        return bool(self.in_flight)

    def _on_read(self, key: StorageKey, result: GetResult | Failure) -> None:
        if isinstance(result, Failure):
            self._fail(key, result)
            return
        record = self.in_flight[key].record
        # Votes can change the winner of a conflict without changing the fingerprint.
        is_final = record and result.confidence == Confidence.AGREED
        fingerprint = state_fingerprint(key, record, self._time_ms) if is_final else 0
        if is_member(key) or is_cache_lock(key):  # Old journals list such locks.
            self._complete(key, KeyState(None, len(record), fingerprint))
            return
        state = KeyState(_change(key, result, self._time_ms), len(key) + len(record), fingerprint)
        may_be_proposal = record and self._local.replica.topology.has_conditional_writes
        if not (may_be_proposal and shows_proposal(key, record, result)):
            self._complete(key, state)
        elif is_final and (hash_of(key), _decided_hash(result)) in self._decided:
            # Confirming it again could write it back again, and so cause entries without end.
            self._complete(key, state._replace(change=None))
        else:
            self._confirm(key, state)

    def _confirm(self, key: StorageKey, state: KeyState) -> None:
        """Read a key again with Paxos, because a quorum can hold a proposal that has failed."""
        local, request = self._local, self.in_flight[key].request
        number = local.coordinator.internal.expect(partial(self._on_confirmed, key, state))
        write = ClientWrite(
            number, key, request.keyspace, request.keyspace.w, request.deadline_us, NOTHING_SEEN,
            write_id=local.replica.actor.to_bytes(8) + number.to_bytes(8),
            timestamp=local.replica.clock.read(local.coordinator.wall_ms()),
            operation=Conditional.of(_GET_LATEST),
        )  # fmt: skip
        local.coordinator.on_writes(INTERNAL, (write,))

    def _on_confirmed(self, key: StorageKey, state: KeyState, result: PutResult | Failure) -> None:
        if isinstance(result, Failure):
            self._fail(key, result)
            return
        assert state.change is not None
        read = state.change.state
        verdict, version, value, expires_ms = decode_result(result.number)
        if verdict is Verdict.UNSUITABLE:
            if read.confidence == Confidence.SIBLINGS:
                self._complete(key, state)  # Paxos decides nothing until a client merges them.
            else:
                text = "a plain write has replaced a conditional one during the read"
                self._fail(key, Failure(0, ErrorCode.UNAVAILABLE, Outcome.NONE, text, 0, ()))
            return
        if value is None and read.value is None:
            version = read.timestamp
            expires_ms = read.expires_ms or proposed_expiry(key, self.in_flight[key].record)
        elif 0 < expires_ms <= self._time_ms:
            value = None
        latest = GetResult(0, value, result.context, version, Confidence.AGREED, None, expires_ms)
        decided = _decided_hash(latest)
        fingerprint = state.fingerprint if decided == _decided_hash(read) else 0
        size = len(key) + len(value or b"") + len(result.context)
        # A proposer whose clock is ahead may have decided an expiry after the cursor's time.
        change = _change(key, latest, max(self._time_ms, expires_ms))
        self._complete(key, KeyState(change, size, fingerprint, decided))

    def _complete(self, key: StorageKey, state: KeyState) -> None:
        self.states[key] = state
        self._bytes += state.size
        self._end(key)

    def _fail(self, key: StorageKey, failure: Failure) -> None:
        partition = self._local.replica.trees.partition_of(key)
        text = f"the feed cannot read a key of partition {partition}: {failure.message}"
        is_specific = failure.code in (ErrorCode.CORRUPT_DATA, ErrorCode.OVERLOADED)
        code = failure.code if is_specific else ErrorCode.UNAVAILABLE
        self.failure = self.failure or failure._replace(
            code=code, outcome=Outcome.NONE, message=text, reason=Reason.OTHER
        )
        self._end(key)

    def _end(self, key: StorageKey) -> None:
        del self.in_flight[key]
        if not self.in_flight:
            self._on_batch()


def shows_proposal(key: StorageKey, data: bytes, result: GetResult) -> bool:
    """Return whether the result of reading a record is a conditional write."""
    if (extension := only_extension(data)) is not None:
        return is_proposal(extension)
    record = decode(key, data, is_verified=True)
    if type_of(record).is_convergent:
        return ruling_proposal(record) is not None
    return any(
        is_proposal(v.extension) and v.timestamp == result.timestamp for v in record.versions
    )


def hash_of(data: bytes) -> int:
    """Return the non-zero 64-bit hash that stands for a key or a state in `Cursor.decided`."""
    return mmh3.hash64(data, signed=False)[0] or 1


def _decided_hash(result: GetResult) -> int:
    if result.value is None:
        return hash_of(b"%d" % result.timestamp)
    return hash_of(b"%d %d %b" % (result.timestamp, result.expires_ms, result.value))


def _by_state(fingerprints: Mapping[NodeNumber, int]) -> list[list[NodeNumber]]:
    groups: dict[int, list[NodeNumber]] = {}
    for member, fingerprint in fingerprints.items():
        # The fingerprint 0 identifies no state, so each such member forms its own group.
        groups.setdefault(fingerprint or -member, []).append(member)
    return [*groups.values()]


def _change(key: StorageKey, result: GetResult, time_ms: int) -> KeyChange:
    if (detail := result.detail) is not None:
        if detail.header and (key_type := type_in(result.value)):
            typed = result._replace(value=None, detail=None)
            return KeyChange(key, ChangeKind.CHANGED, typed, key_type)
        has_siblings = len(detail.siblings) > 1
        result = result._replace(detail=detail._replace(header=None) if has_siblings else None)
    if result.value is not None:
        return KeyChange(key, ChangeKind.PUT, result)
    is_expired = 0 < result.expires_ms <= time_ms
    return KeyChange(key, ChangeKind.EXPIRED if is_expired else ChangeKind.DELETE, result)
