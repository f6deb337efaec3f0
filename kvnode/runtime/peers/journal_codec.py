"""Encodes and decodes the messages that read a member's journal for the change feed."""

from __future__ import annotations

import struct

from kvnode.core.base.codes import Status
from kvnode.core.keys import StorageKey, is_storage_key
from kvnode.core.messages.journal import (
    JournalCopy,
    JournalEntry,
    JournalFilter,
    JournalRequest,
    JournalResponse,
    JournalSource,
)
from kvnode.core.replica.journal_format import block_key, decode_block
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
    row.id, wanted, row.journal_id, row.after, row.limit, row.wake_ms = request[:6]
    row.member, row.keeps_expiries = request.member, request.keeps_expiries
    encode_journal_filter(row.filter, wanted)


def decode_journal_request(row: peer_pb2.JournalRequest) -> JournalRequest:
    """Decode a request. Raise ValueError if its filter is invalid."""
    wanted = decode_journal_filter(row.filter)
    return JournalRequest(
        row.id, wanted, row.journal_id, row.after, row.limit, row.wake_ms, row.member,
        row.keeps_expiries,
    )  # fmt: skip


def encode_journal_copy(row: peer_pb2.JournalCopy, copy: JournalCopy) -> None:
    """Encode a part of a departing member's journal into an empty protobuf message."""
    row.id, (row.member, row.journal_id, row.keyspace), row.after, row.reached, blocks = copy
    row.position.extend([position for position, _ in blocks])
    row.block.extend([block for _, block in blocks])


def decode_journal_copy(row: peer_pb2.JournalCopy) -> JournalCopy:
    """Decode a part of a journal. Raise ValueError if its blocks are invalid or out of order."""
    blocks, last = tuple(zip(row.position, row.block, strict=True)), row.after
    for position, block in blocks:
        try:
            entries = [*decode_block(block_key(b"", position), block)]
        except struct.error as exc:
            raise ValueError("a journal block is cut short") from exc
        if not (entries and last < entries[0].position):
            raise ValueError("a journal block is empty or out of order")
        last = position
    if last > row.reached:
        raise ValueError("a part of a journal ends before its last block")
    source = JournalSource(row.member, row.journal_id, row.keyspace)
    return JournalCopy(row.id, source, row.after, row.reached, blocks)


def encode_journal_response(row: peer_pb2.JournalResponse, response: JournalResponse) -> None:
    """Encode a response into an empty protobuf message."""
    row.id, row.status, row.journal_id = response.id, response.status, response.journal_id
    row.trimmed, row.end, row.reached = response.trimmed, response.end, response.reached
    row.expired_until, row.will_wake = response.expired_until, response.will_wake
    row.member, row.reached_time = response.member, response.reached_time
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
        entries, row.reached, row.will_wake, row.member, row.reached_time,
    )  # fmt: skip
