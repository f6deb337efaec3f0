"""Encodes operations as messages (frames) of the Pipeline stream, and decodes the responses.

A frame is columnar: each repeated field holds one attribute of all its operations (see kv.proto).
Passing whole columns to protobuf keeps encoding and decoding at about 2 us per operation. On the
hot path, no protobuf object leaves this module.

Invariants:
- A column is empty if all its entries are the default. Otherwise it is as long as the `id` column.
- A response to an operation that is no longer awaited changes nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import repeat
from struct import Struct
from typing import Any, TypeVar

from kvclient._base.key_names import Entry
from kvclient._base.tracing import trace_frame
from kvclient._routing.operation import (
    GET_DIRECT,
    GET_EXPLAIN,
    IN_COLLECTION,
    PUT_EXPLICIT,
    NodeConnection,
    Operation,
)
from kvclient._routing.retry import Code, Refusal
from kvclient.errors import Reply
from kvclient.results import (
    Confidence,
    Explain,
    Record,
    ReplicaReport,
    Sibling,
)
from kvproto import kv_pb2 as pb
from kvproto.expiry import stored_expiry
from kvproto.large import LARGE_BYTES, with_values

WIRE_FORMAT = 1
_CONFIDENCES = tuple(Confidence)
_NODE = Struct("<H")

assert (GET_EXPLAIN, PUT_EXPLICIT) == (pb.GET_EXPLAIN, pb.PUT_EXPLICIT)
assert (pb.IN_COLLECTION, pb.GET_DIRECT) == (IN_COLLECTION, GET_DIRECT)
assert {code.name for code in Code} - {"UNSPECIFIED"} == set(pb.ErrorCode.keys()) - {
    "ERROR_UNSPECIFIED"
}
assert [confidence.name for confidence in Confidence] == pb.Confidence.keys()

T = TypeVar("T")


def encode_hello(*, cluster_id: bytes, epoch: int, pair: bytes, is_bulk: bool = False) -> bytes:
    """Return the first PipelineRequest of a stream, which has no operations.

    Args:
        cluster_id: The intended cluster. A node of another cluster rejects the stream.
        epoch: The epoch of the client's topology; 0 requests the topology with the first response.
        pair: The id that links a main stream to its bulk stream.
        is_bulk: Whether this is the bulk stream.
    """
    return pb.PipelineRequest(
        format=WIRE_FORMAT, epoch=epoch, pair=pair, bulk=is_bulk, cluster_id=cluster_id
    ).SerializeToString()


def encode_frame(
    operations: Sequence[Operation],
    *,
    epoch: int,
    now: float,
    slept_s: float = 0.0,
    connection: NodeConnection | None = None,
) -> bytes:
    """Encode operations as one PipelineRequest.

    Args:
        operations: The operations, no more than a frame may hold.
        epoch: The epoch of the client's topology.
        now: The current time in seconds, on the clock of the deadlines.
        slept_s: The total time for which that clock was suspended. It is added to the send time, so
            that the node does not mistake a suspension for network delay.
        connection: The destination. A direct read asks one node for the value and others for
            digests.
    """
    table: dict[str, int] = {}
    for operation in operations:
        table.setdefault(operation.keyspace, len(table))
    gets = [operation for operation in operations if not operation.is_put]
    digests = [o for o in gets if o.direct is not None and connection in o.direct.missing]
    if digests:
        gets = [o for o in gets if o.direct is None or connection not in o.direct.missing]
    puts = [operation for operation in operations if operation.is_put]
    values = [operation.value or b"" for operation in puts]
    is_large = len(values) == 1 and len(values[0]) >= LARGE_BYTES
    request = pb.PipelineRequest(
        format=WIRE_FORMAT,
        epoch=epoch,
        keyspaces=list(table),
        gets=_gets(gets, table, now, connection) if gets else None,
        puts=_puts(puts, () if is_large else values, table, now) if puts else None,
        sent_ms=int((now + slept_s) * 1000),
        digests=_digests(digests, table) if digests else None,
    )
    trace_frame(request, operations)
    if is_large:
        return with_values(request, "puts", "value", values)
    return request.SerializeToString()


def _digests(operations: list[Operation], table: dict[str, int]) -> pb.Digests:
    keys, collections, _ = _names(operations)
    return pb.Digests(
        id=[o.id for o in operations],
        key=keys,
        keyspace=_places(operations, table),
        collection=collections,
    )


def _gets(
    operations: list[Operation],
    table: dict[str, int],
    now: float,
    connection: NodeConnection | None,
) -> pb.Gets:
    keys, collections, flags = _names(operations)
    if connection is not None:
        flags = [
            flag
            if o.direct is None or not o.direct.wants_value_of(connection)
            else flag | GET_DIRECT
            for flag, o in zip(flags, operations, strict=True)
        ]
    return pb.Gets(
        id=[o.id for o in operations],
        key=keys,
        keyspace=_places(operations, table),
        context=_sparse([o.context for o in operations]),
        watermark=_sparse([o.watermark for o in operations]),
        r=_sparse([o.quorum for o in operations]),
        timeout_ms=_time_left(operations, now),
        flags=_sparse(flags),
        collection=collections,
    )


def _puts(
    operations: list[Operation], values: Sequence[bytes], table: dict[str, int], now: float
) -> pb.Puts:
    keys, collections, flags = _names(operations)
    return pb.Puts(
        id=[o.id for o in operations],
        key=keys,
        keyspace=_places(operations, table),
        value=_sparse(values),
        context=_sparse([o.context for o in operations]),
        write_id=[o.write_id for o in operations],
        timestamp=[o.timestamp for o in operations],
        # Send an expiry only for an explicit TTL. The node applies the keyspace's default TTL
        # itself, because the client's copy of that setting may be out of date.
        expires_ms=_sparse([o.expires_ms if o.ttl_ms else 0 for o in operations]),
        generation=_sparse([o.generation for o in operations]),
        w=_sparse([o.quorum for o in operations]),
        timeout_ms=_time_left(operations, now),
        flags=_sparse(flags),
        collection=collections,
    )


def _names(operations: list[Operation]) -> tuple[Sequence[Any], Sequence[bytes], list[int]]:
    """Return the keys, collection names and flags of the operations, as three parallel lists."""
    names, flags = [o.key for o in operations], [o.flags for o in operations]
    if Entry not in set(map(type, names)):
        return names, (), flags  # The common case: no key is in a collection.
    entries = [name if isinstance(name, Entry) else Entry(b"", name) for name in names]
    flags = [
        flag | IN_COLLECTION if entry.collection else flag
        for flag, entry in zip(flags, entries, strict=True)
    ]
    return [entry.key for entry in entries], [entry.collection for entry in entries], flags


def _sparse(column: Sequence[T]) -> Sequence[T]:
    return column if any(column) else ()


def _places(operations: list[Operation], table: dict[str, int]) -> list[int]:
    """Return the keyspace column: indexes into `table`, or empty if there is only one keyspace."""
    return [table[o.keyspace] for o in operations] if len(table) > 1 else []


def _time_left(operations: list[Operation], now: float) -> list[int]:
    """Return the timeout column, slightly shortened so that a node's error arrives before the
    deadline.
    """
    deadlines = [o.deadline for o in operations]
    # Compute each distinct deadline only once, since a batch shares one.
    left_ms = {each: time_left_ms(each - now) for each in set(deadlines)}
    return [left_ms[each] for each in deadlines]


def time_left_ms(left_s: float) -> int:
    """Return the timeout to send to a node: the time left minus 10 % (at most 20 ms), at least 1
    ms.
    """
    left = left_s * 1000
    return max(1, int(left - 20 if left > 200 else left * 0.9))


def read_gets(results: pb.GetResults, unanswered: dict[int, Operation]) -> list[Operation]:
    """Store get results in their operations, remove those from `unanswered`, and return them."""
    ids = list(results.id)
    columns = (
        _column(results.value, b"", len(ids)),
        _column(results.found, 1, len(ids)),
        _column(results.context, b"", len(ids)),
        _column(results.timestamp, 0, len(ids)),
        _column(results.confidence, 0, len(ids)),
        _column(results.digest, 0, len(ids)),
    )
    # Build all rows first, so that a frame with inconsistent columns completes no operation.
    rows = list(zip(ids, *columns, strict=True))
    answered = []
    for number, value, found, context, timestamp, confidence, digest in rows:
        operation = unanswered.pop(number, None)
        if operation is None or operation.is_put:
            continue
        operation.value = value if found else None
        operation.seen = operation.shown = context
        operation.timestamp = timestamp
        operation.confidence = confidence
        operation.digest = digest
        answered.append(operation)
    if results.details:
        _attach(results.details, answered)
    return answered


def _attach(details: Iterable[pb.Detail], answered: list[Operation]) -> None:
    by_id = {operation.id: operation for operation in answered}
    for detail in details:
        if (operation := by_id.get(detail.id)) is not None:
            operation.detail = detail
            operation.seen = detail.merged or operation.seen


def read_puts(results: pb.PutResults, unanswered: dict[int, Operation]) -> list[Operation]:
    """Store put results in their operations, remove those from `unanswered`, and return them.

    An operation's `newer` field stays 0 unless a replica holds a version newer than the put.
    """
    ids = list(results.id)
    columns = (
        _column(results.context, b"", len(ids)),
        _column(results.acked, b"", len(ids)),
        _column(results.newer, 0, len(ids)),
        _column(results.latest, 0, len(ids)),
        _column(results.number, b"", len(ids)),
    )
    rows = list(zip(ids, *columns, strict=True))
    answered = []
    for number, context, acked, newer, latest, counted in rows:
        operation = unanswered.pop(number, None)
        if operation is None or not operation.is_put:
            continue
        operation.seen = context
        operation.detail = acked
        operation.newer = newer
        operation.latest = latest
        operation.shown = counted
        answered.append(operation)
    return answered


def _column(repeated: Sequence[T], default: T, length: int) -> Iterable[T]:
    return list(repeated) if repeated else repeat(default, length)


def acked_numbers(acked: bytes) -> tuple[int, ...]:
    """Decode the numeric ids of the nodes that acknowledged a write."""
    return tuple(number for (number,) in _NODE.iter_unpack(acked))


def refusal_of(failure: pb.Failure, *, is_behind: bool = False) -> Refusal:
    """Convert a `Failure` message to a `Refusal`. An unknown code is treated as INTERNAL.

    `is_behind` means that the node's topology is older than the client's.
    """
    try:
        code = Code(failure.code)
    except ValueError:
        code = Code.INTERNAL
    if code is Code.UNKNOWN_KEYSPACE and is_behind:
        code = Code.STALE_EPOCH  # the keyspace may have been created in a later epoch
    return Refusal(
        code,
        failure.message or code.name.lower().replace("_", " "),
        is_uncertain=failure.outcome == pb.UNCERTAIN_OUTCOME,
        retry_after_ms=failure.retry_after_ms,
        replies=tuple(Reply(reply.node, reply.answer, reply.after_ms) for reply in failure.replies),
    )


def record_of(operation: Operation) -> Record | None:
    """Return a finished get as a `Record`, or None if the key is absent and no explanation was
    requested.
    """
    detail: pb.Detail | None = operation.detail
    explained = bool(operation.flags & GET_EXPLAIN)
    if operation.value is None and not explained:
        return None
    confidence = _confidence(operation.confidence)
    shown = operation.shown
    if detail is None:
        return Record(
            operation.value, shown, operation.timestamp, confidence=confidence, merged=shown
        )
    siblings = tuple(map(sibling_of, detail.siblings))
    return Record(
        operation.value,
        shown,
        operation.timestamp,
        siblings=siblings,
        votes=votes_of(detail.votes, siblings),
        confidence=confidence,
        explain=_explain(detail.explain) if detail.HasField("explain") else None,
        repair_failed=detail.repair_failed,
        # The caller cannot have merged siblings whose values were omitted for their size.
        merged=shown if any(each.left_out for each in detail.siblings) else operation.seen,
    )


def live_values(operation: Operation) -> tuple[bytes, ...]:
    """Return the conflicting values that the caller must merge, newest first. The result is empty
    if there are fewer than two distinct values.
    """
    is_merged = _confidence(operation.confidence) is not Confidence.SIBLINGS
    if is_merged or operation.detail is None or operation.value is None:
        return ()
    live = [sibling for sibling in operation.detail.siblings if not sibling.tombstone]
    live.sort(key=lambda sibling: sibling.timestamp, reverse=True)
    values = tuple(dict.fromkeys(sibling.value for sibling in live))
    return values if len(values) > 1 else ()


def answer_bytes(operation: Operation) -> int:
    """Return the total size of the values in a get's response, including all siblings."""
    size = len(operation.value or b"")
    if operation.detail is None:
        return size
    return size + sum(len(sibling.value) for sibling in operation.detail.siblings)


def _confidence(number: int) -> Confidence:
    return _CONFIDENCES[number] if number < len(_CONFIDENCES) else Confidence.PROVISIONAL


def sibling_of(sibling: pb.Sibling) -> Sibling:
    """Convert a protobuf `Sibling` to the client's `Sibling`."""
    return Sibling(
        f"{sibling.actor:016x}:{sibling.counter}",
        None if sibling.tombstone or sibling.left_out else sibling.value,
        sibling.timestamp,
        sibling.tombstone,
        stored_expiry(sibling.expires_ms),
        sibling.won,
    )


def votes_of(votes: Iterable[pb.Vote], siblings: Sequence[Sibling]) -> dict[str, str]:
    """Return, for each replica, the id (dot) of the sibling that it voted for by accepting it."""
    return newest_votes(
        (vote.node, siblings[vote.sibling]) for vote in votes if vote.sibling < len(siblings)
    )


def newest_votes(votes: Iterable[tuple[str, Sibling]]) -> dict[str, str]:
    """Return, for each replica, the id (dot) of the newest version that it accepted (voted for).

    A replica that accepted several versions has voted for each, but only its newest vote counts, by
    timestamp and then by id. Nodes use the same rule.
    """
    counted: dict[str, Sibling] = {}
    for node, sibling in votes:
        if node not in counted or _age(sibling) > _age(counted[node]):
            counted[node] = sibling
    return {node: sibling.dot for node, sibling in counted.items()}


def _age(sibling: Sibling) -> tuple[int, int, int]:
    actor, _, counter = sibling.dot.partition(":")
    return sibling.timestamp, int(actor, 16), int(counter)


def _explain(explain: pb.Explain) -> Explain:
    return Explain(
        explain.rule, tuple(map(_report, explain.replicas)), repaired=tuple(explain.repaired)
    )


def _report(report: pb.ReplicaReport) -> ReplicaReport:
    return ReplicaReport(
        report.node,
        report.answer,
        report.latency_ms,
        tuple(report.versions),
        report.vote,
        report.proven,
        report.primary,
        report.checksum,
    )


DECODE_ERRORS = (struct.error, ValueError)
"""The exceptions that decoding an inconsistent frame can raise."""
