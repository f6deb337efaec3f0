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
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from struct import Struct
from typing import Any, TypeAlias

from kvclient._base.key_names import Entry
from kvclient._base.tracing import trace_frame
from kvclient._routing.kinds import PEEK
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
from kvproto.formats.expiry import stored_expiry
from kvproto.formats.mergeable import awaits_merge
from kvproto.formats.reasons import decode_reason
from kvproto.policy.visible_siblings import visible_values
from kvproto.transport.large import LARGE_BYTES, with_values

WIRE_FORMAT = 1
_CONFIDENCES = tuple(Confidence)
_NODE = Struct("<H")

assert (GET_EXPLAIN, PUT_EXPLICIT) == (pb.GET_EXPLAIN, pb.PUT_EXPLICIT)
assert (pb.IN_COLLECTION, pb.GET_DIRECT) == (IN_COLLECTION, GET_DIRECT)
assert {code.name for code in Code} - {"UNSPECIFIED"} == set(pb.ErrorCode.keys()) - {
    "ERROR_UNSPECIFIED"
}
assert [confidence.name for confidence in Confidence] == pb.Confidence.keys()

Columns: TypeAlias = dict[str, list[Any] | None]
"""The repeated fields of one section of a frame, by name. None leaves a column empty."""
_id_of, _key_of = attrgetter("id"), attrgetter("key")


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
    keyspace_epoch: Callable[[str], int],
    now: float,
    slept_s: float = 0.0,
    connection: NodeConnection | None = None,
) -> bytes:
    """Encode operations as one PipelineRequest.

    Args:
        operations: The operations, no more than a frame may hold.
        epoch: The epoch of the client's topology.
        keyspace_epoch: Returns the oldest epoch in which a node may serve a keyspace.
        now: The current time in seconds, on the clock of the deadlines.
        slept_s: The total time for which that clock was suspended. It is added to the send time, so
            that the node does not mistake a suspension for network delay.
        connection: The destination. A direct read asks one node for the value and others for
            digests. With several regions, it also has the region that the frame names.
    """
    keyspaces: dict[str, int] = {}
    gets: list[Operation] = []
    digests: list[Operation] = []
    puts: list[Operation] = []
    has_collections = is_traced = False
    for operation in operations:
        if operation.keyspace not in keyspaces:
            keyspaces[operation.keyspace] = len(keyspaces)
        if type(operation.key) is Entry:
            has_collections = True
        if operation.trace is not None:
            is_traced = True
        if operation.is_put:
            puts.append(operation)
        elif operation.direct is not None and connection in operation.direct.missing:
            digests.append(operation)
        else:
            gets.append(operation)

    # Protobuf fills a nested message from a dict in place, whereas it would copy a message.
    sections: dict[str, Any] = {}
    if gets:
        sections["gets"] = _get_columns(gets, now, connection)
    if digests:
        sections["digests"] = {"id": [*map(_id_of, digests)], "key": [*map(_key_of, digests)]}
    if puts:
        sections["puts"] = _put_columns(puts, now)
    if connection is not None and connection.request_region:
        sections["region"] = connection.request_region
        for name, members in (("gets", gets), ("puts", puts)):
            if any(levels := [each.consistency for each in members]):
                sections[name]["consistency"] = levels
    if any(epochs := [*map(keyspace_epoch, keyspaces)]):
        sections["keyspace_epochs"] = epochs
    if has_collections or len(keyspaces) > 1:
        for name, members in (("gets", gets), ("digests", digests), ("puts", puts)):
            if members:
                _qualify_keys(sections[name], members, keyspaces)

    is_large = len(puts) == 1 and len(puts[0].value or b"") >= LARGE_BYTES
    large_values = sections["puts"].pop("value") if is_large else None
    sent_ms = int((now + slept_s) * 1000)
    request = pb.PipelineRequest(
        format=WIRE_FORMAT, epoch=epoch, keyspaces=[*keyspaces], sent_ms=sent_ms, **sections
    )
    if is_traced:
        trace_frame(request, operations)
    if large_values is not None:
        return with_values(request, "puts", "value", large_values)
    return request.SerializeToString()


def _get_columns(gets: list[Operation], now: float, connection: NodeConnection | None) -> Columns:
    ids, keys, contexts, watermarks, quorums, timeouts, flags = [], [], [], [], [], [], []
    peeks = []
    deadline, timeout_ms = None, 0
    for get in gets:
        if get.kind is PEEK:
            peeks.append(get.id)
        if get.deadline != deadline:  # The operations of a batch share one deadline.
            deadline, timeout_ms = get.deadline, time_left_ms(get.deadline - now)
        ids.append(get.id)
        keys.append(get.key)
        contexts.append(get.context)
        watermarks.append(get.watermark)
        quorums.append(get.quorum)
        timeouts.append(timeout_ms)
        # In a direct read, the lead replica returns its own record instead of coordinating.
        match = get.direct
        is_direct = match is not None and not match.is_over and match.lead is connection
        flags.append(get.flags | GET_DIRECT if is_direct and connection else get.flags)
    return {
        "id": ids,
        "key": keys,
        "context": contexts if any(contexts) else None,
        "watermark": watermarks if any(watermarks) else None,
        "r": quorums if any(quorums) else None,
        "timeout_ms": timeouts,
        "flags": flags if any(flags) else None,
        "peeks": peeks or None,
    }


def _put_columns(puts: list[Operation], now: float) -> Columns:
    ids, keys, values, contexts, write_ids, timestamps = [], [], [], [], [], []
    expiries, generations, quorums, timeouts, flags = [], [], [], [], []
    keep_expiry = []
    deadline, timeout_ms, has_ttl = None, 0, False
    for put in puts:
        if put.kind.keeps_expiry:
            keep_expiry.append(put.id)
        has_ttl = has_ttl or put.clock_offset_ms != 0
        if put.deadline != deadline:  # The operations of a batch share one deadline.
            deadline, timeout_ms = put.deadline, time_left_ms(put.deadline - now)
        ids.append(put.id)
        keys.append(put.key)
        values.append(put.value or b"")
        contexts.append(put.context)
        write_ids.append(put.write_id)
        timestamps.append(put.timestamp)
        # Send an expiry only for an explicit TTL. The node applies the keyspace's default TTL
        # itself, because the client's copy of that setting may be out of date.
        expiries.append(put.expires_ms if put.ttl_ms else 0)
        generations.append(put.generation)
        quorums.append(put.quorum)
        timeouts.append(timeout_ms)
        flags.append(put.flags)
    return {
        "id": ids,
        "key": keys,
        "value": values if any(values) else None,
        "context": contexts if any(contexts) else None,
        "write_id": write_ids,
        "timestamp": timestamps,
        "expires_ms": expiries if any(expiries) else None,
        "clock_ms": _clock_column(puts, now) if has_ttl else None,
        "keep_expiry": keep_expiry or None,
        "generation": generations if any(generations) else None,
        "w": quorums if any(quorums) else None,
        "timeout_ms": timeouts,
        "flags": flags if any(flags) else None,
    }


def _clock_column(puts: list[Operation], now: float) -> list[int]:
    now_ms = int(1_000 * now)
    return [put.clock_offset_ms and put.clock_offset_ms + now_ms for put in puts]


def _qualify_keys(columns: Columns, operations: list[Operation], keyspaces: dict[str, int]) -> None:
    """Add the columns that name each key's keyspace and collection, where they are needed."""
    if len(keyspaces) > 1:
        columns["keyspace"] = [keyspaces[o.keyspace] for o in operations]
    if Entry not in map(type, map(_key_of, operations)):
        return
    entries = [o.key if isinstance(o.key, Entry) else Entry(b"", o.key) for o in operations]
    columns["key"] = [entry.key for entry in entries]
    columns["collection"] = [entry.collection for entry in entries]
    if "flags" in columns:  # Digest requests have no flags.
        columns["flags"] = [
            flag | IN_COLLECTION if entry.collection else flag
            for flag, entry in zip(columns["flags"] or [0] * len(entries), entries, strict=True)
        ]


def time_left_ms(left_s: float) -> int:
    """Return the timeout to send to a node: the time left minus 10 % (at most 20 ms), at least 1
    ms.
    """
    left = left_s * 1000
    return max(1, int(left - 20 if left > 200 else left * 0.9))


def read_gets(results: pb.GetResults, unanswered: dict[int, Operation]) -> list[Operation]:
    """Store get results in their operations, remove those from `unanswered`, and return them."""
    # Slicing is the cheapest way to copy a repeated field. All rows are built first, so that a
    # frame with inconsistent columns completes no operation.
    ids = results.id[:]
    zeros, blanks = [0] * len(ids), [b""] * len(ids)
    columns = (
        results.value[:] or blanks,
        results.found[:] or [1] * len(ids),
        results.context[:] or blanks,
        results.timestamp[:] or zeros,
        results.confidence[:] or zeros,
        results.digest[:] or zeros,
    )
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
    ids = results.id[:]
    zeros, blanks = [0] * len(ids), [b""] * len(ids)
    columns = (
        results.context[:] or blanks,
        results.acked[:] or blanks,
        results.newer[:] or zeros,
        results.latest[:] or zeros,
        results.number[:] or blanks,
        results.weak[:] or [False] * len(ids),
    )
    rows = list(zip(ids, *columns, strict=True))
    answered = []
    for number, context, acked, newer, latest, counted, is_weak in rows:
        operation = unanswered.pop(number, None)
        if operation is None or not operation.is_put:
            continue
        operation.seen = context
        operation.detail = acked
        operation.newer = newer
        operation.latest = latest
        operation.shown = counted
        operation.is_weak = is_weak
        answered.append(operation)
    return answered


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
        reason=decode_reason(failure.reason),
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
    values = visible_values(operation.detail.siblings, is_absent=False)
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
        awaits_merge(sibling.write_id, sibling.tombstone, sibling.expires_ms),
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
