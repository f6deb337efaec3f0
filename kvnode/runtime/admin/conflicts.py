"""Lists a node's conflicts, and restores its conflict log from a backup.

A listing first returns the open conflicts: keys that still have concurrent versions. It then
returns the settled (resolved) ones, whose losing versions are in the conflict log.

    page token   empty: start at the beginning
                 'o' and a storage key: the open conflicts after that key
                 's' and a log entry's name: the settled conflicts after it, in time order

Tokens are encrypted (kvnode.runtime.clients.cursors), because a page can end at a key of another
keyspace.

Invariants:
- A page reads a bounded number of records, and at most `explain_bytes` of values unless its first
  record is larger.
- The open conflicts are the records that the node's status counts, including those whose siblings
  differ only in their expiry.
- `next` names the last record that the page examined.
- A log entry whose version is still in the record is listed only as open. This happens after a
  crash between logging the version and removing it.

See docs/internals/conflicts.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from typing import Any

import grpc

from kvnode.core.base.batch import Family, is_end
from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.keys import (
    StorageKey,
    decode_key,
    head_of,
    is_member,
    keyspace_of,
    partition_of_key,
)
from kvnode.core.messages.events import ConflictsRestored, ErrorCode, Event, SiblingReport
from kvnode.core.node import Node
from kvnode.core.replica.conflict_log import (
    ConflictLogEntry,
    DamagedEntry,
    alone,
    decode_entry,
    encode_entry,
)
from kvnode.core.requests.key_ranges import next_in_range
from kvnode.core.requests.quorum.explain import sibling_reports
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.rights import Role
from kvnode.core.versions.dvvset import EMPTY, Dot, Record, Version, find
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import DamagedRecord, decode, make_version
from kvnode.core.versions.resolve import decide, is_open, rule_for
from kvnode.runtime.admin.convergence import Metric
from kvnode.runtime.clients.codec import STATUSES, encode_sibling
from kvnode.runtime.clients.cursors import TOKEN_BYTES
from kvnode.runtime.clients.requests import Read
from kvnode.runtime.clients.rights.permits import require
from kvnode.runtime.clients.validation import InvalidOperation, Validator, name_node
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.grpc_wire import abort_call, parsed
from kvnode.storage.port import Engine
from kvproto import kv_pb2

Context = Any  # grpc.aio.ServicerContext, whose stubs do not allow raw bytes

_PAGE = 100
_PAGE_MAX = 1_000
_ENTRIES_MAX = 64
"""The most log entries examined for one page. It is small because each may hold a value."""
_OPEN, _SETTLED = b"o", b"s"
_KEY_AT = {_OPEN: 0, _SETTLED: 8}
"""The byte offset of the record's key within a key of the conflict index or the conflict log.

A key of the conflict log starts with an 8-byte time.
"""
_PURPOSE = b"conflicts"
_STATES = ("", "open", "settled")
_INVALID = grpc.StatusCode.INVALID_ARGUMENT
_RULE_MAX = 1_000
"""The maximum length of a resolution rule's text, which the log stores with every losing
version.
"""


class Conflicts:
    """Serves the ListConflicts and RestoreConflicts calls of one node."""

    def __init__(
        self, node: Node, validator: Validator, engine: Engine, submit: Callable[[Event], None]
    ) -> None:
        """Create the handlers. `submit` sends an event to the core.

        The caller must pass the core's result for each restore request to `on_restored`.
        """
        self._node = node
        self._validator = validator
        self._engine = engine
        self._submit = submit
        self._ids = count(1)
        self._waiting: dict[int, asyncio.Future[bool]] = {}
        """Pending restore requests, by id."""

    async def answer(self, data: bytes, context: Context) -> bytes:
        """Serve ListConflicts."""
        request = await parsed(kv_pb2.ListConflictsRequest, data, context)
        try:
            response = await self.page_for_caller(request)
        except InvalidOperation as refused:
            await abort_call(context, STATUSES[refused.code], str(refused), refused.reason)
        return response.SerializeToString()

    async def page_for_caller(
        self, request: kv_pb2.ListConflictsRequest
    ) -> kv_pb2.ListConflictsResponse:
        """Return one page with an encrypted page token, if the caller may read the keyspace.

        Raises:
            InvalidOperation: The request is invalid or not permitted.
        """
        if request.state not in _STATES:
            raise InvalidOperation('state must be "open", "settled" or empty')
        require(Role.READ, request.keyspace)
        if request.after:
            request.after = self._validator.cursors.open(request.after, purpose=_PURPOSE)
        response = self.page(request)
        if response.next:
            response.next = self._sealed(request, response.next)
        return response

    def _sealed(self, request: kv_pb2.ListConflictsRequest, token: bytes) -> bytes:
        """Encrypt a page token so that its length reveals nothing about other keyspaces."""
        head = self._head(request)
        head_at = 1 + _KEY_AT[token[:1]] + TOKEN_BYTES
        if len(token) > 1:
            token = next_in_range(token, head, head_at=head_at)
        return self._validator.cursors.seal(token, purpose=_PURPOSE, min_bytes=head_at + len(head))

    def _head(self, request: kv_pb2.ListConflictsRequest) -> bytes:
        """Return the bytes that identify the requested keyspace within a storage key."""
        if not request.keyspace:
            return b""
        keyspace = self._node.topology.keyspace(request.keyspace)
        return b"\xff" if keyspace is None else head_of(keyspace.stored)

    async def restore(self, data: bytes, context: Context) -> bytes:
        """Serve RestoreConflicts."""
        request = await parsed(kv_pb2.RestoreConflictsRequest, data, context)
        try:
            for keyspace in {conflict.keyspace for conflict in request.conflicts}:
                require(Role.WRITE, keyspace or DEFAULT_KEYSPACE)
            entries = [entry for each in request.conflicts for entry in self._entries_of(each)]
        except InvalidOperation as refused:
            is_unknown = refused.code is ErrorCode.UNKNOWN_KEYSPACE
            code = _INVALID if is_unknown else STATUSES[refused.code]
            await abort_call(context, code, str(refused), refused.reason)
        if not await self._keep(entries):
            text = (
                "the store or the conflict log is full; free some space or raise conflict_log_bytes"
            )
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, text)
        return kv_pb2.RestoreConflictsResponse().SerializeToString()

    def page(self, request: kv_pb2.ListConflictsRequest) -> kv_pb2.ListConflictsResponse:
        """Return one page. The page tokens of the request and the response are plaintext."""
        kind, after = request.after[:1], request.after[1:]
        start = after + b"\x00" if after else b""
        if kind == _SETTLED or request.state == "settled":
            return self._settled(request, start)
        response = self._open(request, start)
        if not response.next and not request.state and self._node.replica.conflicts.entries:
            response.next = _SETTLED
        return response

    def metrics(self) -> Iterable[Metric]:
        """Yield the conflict metrics. This runs outside the node's thread."""
        log, settling = self._node.replica.conflicts, self._node.background.settler
        yield (
            "gauge",
            "conflicts_open",
            ("Keys on this node with unresolved concurrent versions."),
            float(log.reported_open),
        )
        yield (
            "gauge",
            "conflict_log_entries",
            ("Versions that lost a write conflict and are kept in the conflict log."),
            float(log.entries),
        )
        yield (
            "gauge",
            "conflict_log_bytes",
            (
                "Size in bytes of the conflict log, which keeps the versions that lost write "
                "conflicts."
            ),
            float(log.bytes),
        )
        yield (
            "counter",
            "conflicts_settled",
            (
                "Write conflicts that this node resolved by moving the losing versions to the "
                "conflict log."
            ),
            float(settling.settled),
        )
        yield (
            "counter",
            "conflict_walks",
            ("Background passes over the keys that have unresolved concurrent versions."),
            float(settling.walks),
        )

    # ---- unresolved conflicts ------------------------------------------------------------

    def _open(
        self, request: kv_pb2.ListConflictsRequest, start: bytes
    ) -> kv_pb2.ListConflictsResponse:
        limit = min(request.limit or _PAGE, _PAGE_MAX)
        page = self._engine.scan(Family.CONFLICTS, start, None, limit)
        response, size, last = kv_pb2.ListConflictsResponse(), 0, b""
        for name, _ in page:
            key = StorageKey(name)
            record = self._record(key)
            size += _bytes(record)
            if last and size > self._node.limits.explain_bytes:
                break
            last = name
            if self._is_requested(request, key) and is_open(record):
                self._add_open(response, key, record)
        if page and (last != page[-1][0] or not is_end(page, limit)):
            response.next = _OPEN + last
        return response

    def _add_open(
        self, response: kv_pb2.ListConflictsResponse, key: StorageKey, record: Record
    ) -> None:
        topology = self._node.topology
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None:
            return
        partition, now_ms = partition_of_key(key, topology.partition_bits), wall_ms()
        # Pick the winning sibling from this node's record alone. A read would ask every replica.
        decision = decide(
            record,
            owners=topology.owner_numbers[partition][: keyspace.n],
            unanswered=0,
            now_ms=now_ms,
            resolve=rule_for(keyspace, key),
        )
        conflict = self._conflict(key, record)
        conflict.siblings.extend(map(encode_sibling, sibling_reports(record, decision, now_ms)))
        response.conflicts.append(conflict)

    # ---- resolved conflicts, from the conflict log ---------------------------------------

    def _settled(
        self, request: kv_pb2.ListConflictsRequest, start: bytes
    ) -> kv_pb2.ListConflictsResponse:
        limit = min(request.limit or _PAGE, _ENTRIES_MAX)
        page = self._engine.scan(Family.CONFLICT_LOG, start, None, limit)
        response, size, last = kv_pb2.ListConflictsResponse(), 0, b""
        for name, value in page:
            entry = _entry(name, value)
            record = EMPTY if entry is None else self._record(entry.key)
            size += len(value) + _bytes(record)
            if last and size > self._node.limits.explain_bytes:
                break
            last = name
            if entry is not None and self._is_requested(request, entry.key):
                self._add_settled(response, entry, record)
        if page and (last != page[-1][0] or not is_end(page, limit)):
            response.next = _SETTLED + last
        return response

    def _add_settled(
        self, response: kv_pb2.ListConflictsResponse, entry: ConflictLogEntry, record: Record
    ) -> None:
        (loser,) = entry.loser.versions
        if find(record, loser.dot) is not None:
            return
        conflict = self._conflict(entry.key, entry.loser)
        conflict.settled_ms, conflict.rule = entry.time_ms, entry.rule
        report = SiblingReport(
            *loser.dot,
            loser.timestamp,
            loser.value,
            loser.is_tombstone,
            loser.expires_ms,
            won=False,
            write_id=loser.write_id,
        )
        conflict.siblings.append(encode_sibling(report))
        winner = conflict.winner
        winner.actor, winner.counter = entry.winner
        winner.timestamp, winner.won = entry.winner_timestamp, True
        kept = find(record, entry.winner) or _written_at(record, entry.winner_timestamp)
        if kept is not None:
            winner.value, winner.tombstone = kept.value, kept.is_tombstone
        conflict.winner_held = kept is not None
        response.conflicts.append(conflict)

    def _entries_of(self, conflict: kv_pb2.Conflict) -> Iterator[ConflictLogEntry]:
        """Yield the conflict log entries for a resolved conflict, one per losing version.

        Raises:
            InvalidOperation: The conflict is invalid, or the caller lacks permission.
        """
        get = self._validator.get(Read(conflict.keyspace, conflict.key, conflict.collection))
        latest_ms = wall_ms() + self._node.limits.max_skew_ms
        if not 0 < conflict.settled_ms <= latest_ms:
            when = f"ms since 1970, got {conflict.settled_ms:,}"
            raise InvalidOperation(
                f"settled_ms must be the time at which a conflict was resolved, in {when}"
            )
        if (size := len(conflict.rule)) > _RULE_MAX:
            raise InvalidOperation(f"rule must be at most {_RULE_MAX:,} characters, got {size:,}")
        winner = Dot(conflict.winner.actor, conflict.winner.counter)
        for lost in conflict.siblings:
            if len(lost.write_id) not in (0, WRITE_ID_BYTES):
                raise InvalidOperation(
                    f"a write id must have {WRITE_ID_BYTES} bytes, got {len(lost.write_id)}"
                )
            version = make_version(
                get.key,
                dot=Dot(lost.actor, lost.counter),
                timestamp=Timestamp(lost.timestamp),
                write_id=lost.write_id or bytes(WRITE_ID_BYTES),
                value=lost.value,
                expires_ms=lost.expires_ms,
                is_tombstone=lost.tombstone,
            )
            stamp = Timestamp(conflict.winner.timestamp)
            yield ConflictLogEntry(
                conflict.settled_ms, get.key, winner, stamp, conflict.rule, alone(version)
            )

    async def _keep(self, entries: Iterable[ConflictLogEntry]) -> bool:
        """Append entries to the conflict log durably. Return False if there is no space."""
        restored = ConflictsRestored([*map(encode_entry, entries)], next(self._ids))
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting[restored.id] = future
        self._submit(restored)
        try:
            return await future
        finally:
            del self._waiting[restored.id]

    def on_restored(self, number: int, has_room: bool) -> None:
        """Complete a restore request, whose entries are now durable or did not fit."""
        future = self._waiting.get(number)
        if future is not None and not future.done():  # otherwise the call was cancelled
            future.set_result(has_room)

    # ---- helpers for both kinds of conflict ----------------------------------------------

    def _is_requested(self, request: kv_pb2.ListConflictsRequest, key: StorageKey) -> bool:
        """Return whether a key is in a keyspace that still exists and that the request covers.

        The members of typed keys are never listed, because their latest write always wins.
        """
        if is_member(key):
            return False
        keyspace = self._node.topology.stored(keyspace_of(key))
        return keyspace is not None and request.keyspace in ("", keyspace.name)

    def _conflict(self, key: StorageKey, record: Record) -> kv_pb2.Conflict:
        """Return a Conflict message with the key and the replicas' votes, but no siblings yet.

        A vote records which sibling a replica accepted directly from the coordinator.
        """
        keyspace, first, second = decode_key(key)
        index = {version.dot: at for at, version in enumerate(record.versions)}
        return kv_pb2.Conflict(
            keyspace=keyspace,
            key=second or first,
            collection=first if second else b"",
            votes=[
                kv_pb2.Vote(node=name_node(self._validator, vote.owner), sibling=index[vote.dot])
                for vote in record.votes
            ],
        )

    def _record(self, key: StorageKey) -> Record:
        """Read a record, or return an empty one if it is damaged. Client reads report such damage.

        Records are read one at a time, because one may hold many megabytes and block the event
        loop.
        """
        (data,) = self._engine.multi_get(Family.RECORDS, [key])
        try:
            return decode(key, data) if data and isinstance(data, bytes) else EMPTY
        except DamagedRecord:
            return EMPTY


def _written_at(record: Record, timestamp: int) -> Version | None:
    """Return the record's version with this timestamp, or None.

    The version id (dot) cannot be used for this, because a restore from backup changes it.
    """
    return next((one for one in record.versions if one.timestamp == timestamp), None)


def _bytes(record: Record) -> int:
    return sum(len(version.value) for version in record.versions)


def _entry(name: bytes, value: bytes) -> ConflictLogEntry | None:
    try:
        return decode_entry(name, value)
    except DamagedEntry:
        return None  # the background checksum scan (scrub) reports the damage
