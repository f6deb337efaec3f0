"""Decodes scan requests (ListRequest), and encodes their pages (ListResponse)."""

from __future__ import annotations

import asyncio
from typing import assert_never

from kvnode.core.keys import decode_key, sort_part_at
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.ring.topology import Consistency
from kvnode.core.versions.saved import saved
from kvnode.runtime.clients.requests import ScanRequest, ScanResult
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2

STEP_ROWS = 256
"""Rows encoded before yielding to the event loop. This many take at most a millisecond."""
_DETAILS = tuple(ScanDetail)


def decode_scan(wire: kv_pb2.ListRequest) -> ScanRequest:
    """Convert a ListRequest into a scan request.

    Raises:
        InvalidOperation: The field `what` has an unknown value.
    """
    if not 0 <= wire.what < len(_DETAILS):
        raise InvalidOperation(f"unknown value {wire.what} in the scan request's field 'what'")
    return ScanRequest(
        wire.keyspace, _DETAILS[wire.what], wire.collection, wire.prefix, wire.start, wire.end,
        wire.reverse, wire.limit, wire.cursor, wire.r, wire.with_entries, wire.bare,
        consistency=wire.consistency or ("" if wire.region else Consistency.GLOBAL),
        region=wire.region, first_token=wire.first_token, end_token=wire.end_token,
        epoch=wire.epoch, with_typed_keys=wire.with_typed_keys, lists_candidates=wire.candidates,
    )  # fmt: skip


async def encode_page(request: ScanRequest, result: ScanResult) -> kv_pb2.ListResponse:
    """Encode a page, and yield to the event loop between steps: a full page takes several ms."""
    response = kv_pb2.ListResponse(count=result.total, next=result.cursor)
    if not request.collection and (request.first_token or request.end_token):
        response.in_token_range = True
        response.ends_token_range, response.throttled = result.is_at_end_token, result.is_throttled
        response.sparse = result.is_sparse
        response.latched = result.is_latched
    for at in range(0, len(result.rows), STEP_ROWS):
        if at:
            await asyncio.sleep(0)
        _add_rows(response, request, result, slice(at, at + STEP_ROWS))
    return response


def _add_rows(
    response: kv_pb2.ListResponse, request: ScanRequest, result: ScanResult, step: slice
) -> None:
    add, keys, rows = response.entries.add, result.keys[step], result.rows[step]
    match ScanDetail.ITEMS if request.with_entries else request.what:
        case ScanDetail.KEYS | ScanDetail.COLLECTIONS:
            for key, row in zip(keys, rows, strict=True):
                if row.key_type is None:
                    add().key = key  # twice as fast as passing a keyword argument
                else:
                    add(key=key, type=row.key_type.word, expires_ms=row.expires_ms)
        case ScanDetail.ITEMS:
            for key, row in zip(keys, rows, strict=True):
                entry = add()
                entry.key, entry.value, entry.context = key, row.value, row.context
                entry.timestamp, entry.expires_ms = row.timestamp, row.expires_ms
                entry.confidence = row.confidence  # type: ignore[assignment]
                if row.key_type is not None:
                    entry.type = row.key_type.word
                if request.with_entries:
                    entry.collection = decode_key(row.key).partition_part
        case ScanDetail.RECORDS:
            for key, row in zip(keys, rows, strict=True):
                entry = add()
                entry.key = key
                entry.value = saved(result.keyspace, row.key, row.value, row.timestamp)
                if sort_part_at(row.key) < len(row.key):
                    entry.collection = decode_key(row.key).partition_part
        case ScanDetail.COUNT:
            pass  # a count has no rows
        case unknown:
            assert_never(unknown)
