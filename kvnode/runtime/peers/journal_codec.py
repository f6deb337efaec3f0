"""Encodes and decodes the messages that read a member's journal for the change feed."""

from __future__ import annotations

from kvnode.core.codes import Status
from kvnode.core.journal_messages import (
    JournalEntry,
    JournalFilter,
    JournalRequest,
    JournalResponse,
)
from kvnode.core.keys import StorageKey, is_storage_key
from kvproto import peer_pb2


def encode_journal_filter(row: peer_pb2.JournalFilter, wanted: JournalFilter) -> None:
    """Encode a filter into an empty protobuf message."""
    row.head, row.shard, row.shards = wanted


def decode_journal_filter(row: peer_pb2.JournalFilter) -> JournalFilter:
    """Decode a filter. Raise ValueError if its shard does not exist."""
    if row.shard >= row.shards:
        raise ValueError(f"a journal filter selects shard {row.shard} of {row.shards}")
    return JournalFilter(row.head, row.shard, row.shards)


def encode_journal_request(row: peer_pb2.JournalRequest, request: JournalRequest) -> None:
    """Encode a request into an empty protobuf message."""
    row.id, wanted, row.journal_id, row.after, row.limit, row.wake_ms = request
    encode_journal_filter(row.filter, wanted)


def decode_journal_request(row: peer_pb2.JournalRequest) -> JournalRequest:
    """Decode a request. Raise ValueError if its filter is invalid."""
    wanted = decode_journal_filter(row.filter)
    return JournalRequest(row.id, wanted, row.journal_id, row.after, row.limit, row.wake_ms)


def encode_journal_response(row: peer_pb2.JournalResponse, response: JournalResponse) -> None:
    """Encode a response into an empty protobuf message."""
    row.id, row.status, row.journal_id = response.id, response.status, response.journal_id
    row.trimmed, row.end, row.reached = response.trimmed, response.end, response.reached
    row.expired_until, row.will_wake = response.expired_until, response.will_wake
    if response.entries:
        positions, times, fingerprints, keys, expiries = zip(*response.entries, strict=True)
        row.position.extend(positions)
        row.time.extend(times)
        row.fingerprint.extend(fingerprints)
        row.key.extend(keys)
        row.expired_ms.extend(expiries)


def decode_journal_response(row: peer_pb2.JournalResponse) -> JournalResponse:
    """Decode a response. Raise ValueError if its columns are inconsistent or invalid."""
    keys = [*map(StorageKey, row.key)]
    columns = row.position, row.time, row.fingerprint, row.expired_ms
    if any(len(column) != len(keys) for column in columns):
        raise ValueError("a journal response has parallel lists of different lengths")
    if not all(map(is_storage_key, keys)):
        raise ValueError("a journal response has a key that is not in the storage key format")
    entries = tuple(
        map(JournalEntry, row.position, row.time, row.fingerprint, keys, row.expired_ms)
    )
    return JournalResponse(
        row.id, Status(row.status), row.journal_id, row.trimmed, row.end, row.expired_until,
        entries, row.reached, row.will_wake,
    )  # fmt: skip
