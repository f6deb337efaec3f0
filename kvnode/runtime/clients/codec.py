"""Encodes operation results for clients, and builds rejections.

A response frame is a batch of results in columnar form, with one repeated field per attribute.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache

import grpc

from kvnode.core.messages.events import (
    Detail,
    DigestResult,
    ErrorCode,
    Failure,
    GetResult,
    Outcome,
    PutResult,
    Result,
    SiblingReport,
)
from kvnode.core.versions.resolve import Confidence
from kvnode.runtime.clients.request_codec import encode_failure
from kvnode.runtime.clients.validation import Validator, name_node
from kvproto import kv_pb2
from kvproto.formats.mergeable import is_mergeable
from kvproto.transport.large import LARGE_BYTES, with_values

FORMAT = 1
_NODE_BYTES = 2
STATUSES = {
    ErrorCode.INVALID_REQUEST: grpc.StatusCode.INVALID_ARGUMENT,
    ErrorCode.UNKNOWN_KEYSPACE: grpc.StatusCode.NOT_FOUND,
    ErrorCode.UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,
    ErrorCode.UNCERTAIN: grpc.StatusCode.DEADLINE_EXCEEDED,
    ErrorCode.TIMEOUT: grpc.StatusCode.DEADLINE_EXCEEDED,
    ErrorCode.OVERLOADED: grpc.StatusCode.RESOURCE_EXHAUSTED,
    ErrorCode.STORAGE_FULL: grpc.StatusCode.RESOURCE_EXHAUSTED,
    ErrorCode.CORRUPT_DATA: grpc.StatusCode.DATA_LOSS,
    ErrorCode.UNAUTHENTICATED: grpc.StatusCode.UNAUTHENTICATED,
    ErrorCode.PERMISSION_DENIED: grpc.StatusCode.PERMISSION_DENIED,
    ErrorCode.STALE_EPOCH: grpc.StatusCode.FAILED_PRECONDITION,
    ErrorCode.INTERNAL: grpc.StatusCode.INTERNAL,
    ErrorCode.CURSOR_EXPIRED: grpc.StatusCode.OUT_OF_RANGE,
}
"""The gRPC status that a unary call returns for each error code."""


def encode_results(
    frame: kv_pb2.PipelineResponse,
    results: Sequence[Result],
    validator: Validator,
    explain_bytes: int,
) -> bytes:
    """Add results to a frame whose header is filled in, and serialize it."""
    gets: list[GetResult] = []
    puts: list[PutResult] = []
    digests: list[DigestResult] = []
    for result in results:
        if isinstance(result, GetResult):
            gets.append(result)
        elif isinstance(result, PutResult):
            puts.append(result)
        elif isinstance(result, DigestResult):
            digests.append(result)
        else:
            frame.failures.append(encode_failure(result, validator))
    if puts:
        fill_put_results(frame.puts, puts)
    if digests:
        ids, hashes = zip(*digests, strict=True)
        columns = frame.digests
        columns.id.extend(ids)
        columns.digest.extend(hashes)
    if gets:
        values = _fill_gets(frame.gets, gets, validator, explain_bytes)
        # Checking the first value is enough, because large values get frames of their own.
        if len(values[0]) >= LARGE_BYTES:
            return with_values(frame, "gets", "value", values)
        frame.gets.value.extend(values)
    return frame.SerializeToString()


def fill_put_results(columns: kv_pb2.PutResults, puts: Sequence[PutResult]) -> None:
    """Append put results to the columns of a frame."""
    ids, contexts, acked, newer, latest, numbers, weak = zip(*puts, strict=True)
    columns.id.extend(ids)
    columns.context.extend(contexts)
    columns.acked.extend(map(pack_nodes, acked))
    if any(newer):
        columns.newer.extend(newer)
    if any(latest):
        columns.latest.extend(latest)
    if any(numbers):
        columns.number.extend(numbers)
    if True in weak:
        columns.weak.extend(weak)


def encode_detail(
    detail: Detail, confidence: int, validator: Validator, explain_bytes: int
) -> kv_pb2.Detail:
    """Encode the siblings, replica votes and explanation of a read.

    Sibling values are included up to a total of `explain_bytes`. Siblings that the client must
    merge are always included in full, because its next write would otherwise replace values that it
    never saw.
    """
    message = kv_pb2.Detail(repair_failed=detail.repair_failed, merged=detail.merged)
    is_merged = confidence == Confidence.SIBLINGS or any(
        is_mergeable(sibling.write_id) for sibling in detail.siblings
    )
    room = math.inf if is_merged else explain_bytes
    for sibling in detail.siblings:
        fits = len(sibling.value) <= room
        room -= len(sibling.value) if fits else 0
        message.siblings.append(encode_sibling(sibling, with_value=fits))
    message.votes.extend(
        kv_pb2.Vote(node=name_node(validator, owner), sibling=index)
        for owner, index in detail.votes
    )
    if detail.is_explained:
        message.explain.CopyFrom(_encode_explain(detail, validator))
    return message


def encode_sibling(sibling: SiblingReport, *, with_value: bool = True) -> kv_pb2.Sibling:
    """Encode one sibling."""
    return kv_pb2.Sibling(
        actor=sibling.actor,
        counter=sibling.counter,
        timestamp=sibling.timestamp,
        value=sibling.value if with_value else b"",
        tombstone=sibling.is_tombstone,
        expires_ms=sibling.expires_ms,
        won=sibling.won,
        write_id=sibling.write_id,
        left_out=not with_value,
    )


def _fill_gets(
    columns: kv_pb2.GetResults, gets: Sequence[GetResult], validator: Validator, explain_bytes: int
) -> Sequence[bytes]:
    """Fill all columns except the values, and return those, because they may be large."""
    ids, values, contexts, timestamps, confidences, details, _, digests, _ = zip(*gets, strict=True)
    columns.id.extend(ids)
    if None in values:
        columns.found.extend([int(value is not None) for value in values])
        values = tuple(value or b"" for value in values)
    columns.context.extend(contexts)
    columns.timestamp.extend(timestamps)
    if any(confidences):
        columns.confidence.extend(confidences)
    if any(digests):
        columns.digest.extend(digests)
    if any(details):
        for op_id, confidence, detail in zip(ids, confidences, details, strict=True):
            if detail is not None:
                message = encode_detail(detail, confidence, validator, explain_bytes)
                message.id = op_id
                columns.details.append(message)
    return values


def _encode_explain(detail: Detail, validator: Validator) -> kv_pb2.Explain:
    return kv_pb2.Explain(
        rule=detail.rule,
        replicas=[
            kv_pb2.ReplicaReport(
                node=name_node(validator, report.node),
                answer=report.answer,
                latency_ms=report.latency_us / 1_000,
                versions=report.versions,
                vote=report.vote,
                proven=report.is_proven,
                primary=report.is_primary,
                checksum=report.checksum,
            )
            for report in detail.replicas
        ],
        repaired=[name_node(validator, node) for node in detail.repaired],
    )


@lru_cache(maxsize=1_024)
def pack_nodes(numbers: tuple[int, ...]) -> bytes:
    """Encode numeric node ids for the wire: two bytes each, little-endian."""
    return struct.pack(f"<{len(numbers)}H", *numbers)


def unpack_nodes(data: bytes) -> tuple[int, ...]:
    """Decode the output of `pack_nodes`. A trailing odd byte is ignored."""
    return struct.unpack_from(f"<{len(data) // _NODE_BYTES}H", data)


def never_begun(
    op_id: int, outcome: Outcome, code: ErrorCode, text: str, *, retry_ms: int = 0
) -> Failure:
    """Return the failure for an operation that was never started."""
    return Failure(op_id, code, outcome, text, retry_ms, ())


def refuse_all(
    gets: Iterable[int], puts: Iterable[int], code: ErrorCode, text: str, retry_ms: int
) -> list[Result]:
    """Return a failure for each of the gets and puts, none of which was started."""
    failures: list[Result] = [
        never_begun(op_id, Outcome.NONE, code, text, retry_ms=retry_ms) for op_id in gets
    ]
    failures += [
        never_begun(op_id, Outcome.NOT_APPLIED, code, text, retry_ms=retry_ms) for op_id in puts
    ]
    return failures
