"""Encodes and decodes the requests for slices of a key range, from which scan pages are built.

A slice request is sent as an anti-entropy keys request with extra fields.
"""

from __future__ import annotations

from typing import cast

from kvnode.core.constants import SLICE_KEYS
from kvnode.core.keys import Partition, StorageKey, is_storage_key
from kvnode.core.messages.events import Status
from kvnode.core.messages.scans import KeyRange, SliceRequest, SliceResponse
from kvnode.core.versions.record import FOREVER
from kvproto import peer_pb2

_STATUSES = tuple(Status)


def encode_slice_request(row: peer_pb2.AskKeys, request: SliceRequest) -> None:
    """Encode a request for a slice, one replica's share of a scan page, as a protobuf message."""
    span = request.span
    row.id, row.partition, row.start, row.end = request.id, request.partition, span.start, span.end
    row.slice.head, row.slice.plain, row.slice.reverse = span.head, span.is_plain, span.is_reverse
    row.slice.limit, row.slice.room = request.limit, request.max_bytes
    row.slice.records, row.slice.alone = request.with_records, request.is_only_replica
    row.slice.brief, row.slice.entries_only = request.is_digest_only, span.is_entries_only
    row.slice.hides_members, row.slice.xor = span.hides_members, request.xor
    row.slice.relays_hints, row.slice.survey = request.relays_hints, request.is_survey
    if span.watermark is not None:
        row.slice.watermark = span.watermark


def decode_slice_request(row: peer_pb2.AskKeys) -> SliceRequest:
    """Decode a request for a slice, one replica's share of a scan page."""
    fields = row.slice
    span = KeyRange(
        row.start,
        row.end,
        fields.head,
        is_plain=fields.plain,
        is_reverse=fields.reverse,
        is_entries_only=fields.entries_only,
        hides_members=fields.hides_members,
        watermark=fields.watermark if fields.HasField("watermark") else None,
    )
    return SliceRequest(
        row.id,
        Partition(row.partition),
        span,
        fields.limit,
        fields.room,
        with_records=fields.records,
        is_only_replica=fields.alone,
        is_digest_only=fields.brief,
        xor=fields.xor,
        relays_hints=fields.relays_hints,
        is_survey=fields.survey,
    )


def encode_slice(row: peer_pb2.TellSlice, response: SliceResponse) -> None:
    """Encode a slice, one replica's share of a scan page, as a protobuf message."""
    row.id, row.status, row.place, row.looked = (
        response.id,
        response.status,
        response.place,
        response.examined,
    )
    row.key.extend(response.keys)
    row.state.extend(response.states)
    if response.expiries.count(FOREVER) < len(response.expiries):
        row.lasts.extend(response.expiries)
    row.record.extend(response.records)
    if response.changing:
        row.changing.extend(response.changing)
    if response.empty:
        row.empty.extend(response.empty)
    if response.is_lost:
        row.lost = True
    row.digest, row.xor, row.behind = response.digest, response.xor, response.is_behind


def decode_slice(row: peer_pb2.TellSlice) -> SliceResponse:
    """Decode a slice, one replica's share of a scan page.

    Raises:
        ValueError: The columns are inconsistent or hold invalid values.
    """
    count = len(row.key)
    lasts = tuple(row.lasts) or (FOREVER,) * count
    if not (len(row.state) == len(lasts) == count <= SLICE_KEYS):
        raise ValueError(
            f"a replica's scan response must have at most {SLICE_KEYS:,} keys, and one state and "
            "one expiry time for each key"
        )
    if len(row.record) not in (0, count) or not all(map(is_storage_key, row.key)):
        raise ValueError(
            "a replica's scan response has invalid keys, or different numbers of records and keys"
        )
    if row.status >= len(_STATUSES):
        raise ValueError(f"a replica's scan response has the unknown status {row.status}")
    keys = cast("tuple[StorageKey, ...]", tuple(row.key))
    return SliceResponse(
        row.id,
        _STATUSES[row.status],
        keys,
        tuple(row.state),
        lasts,
        tuple(row.record),
        row.place,
        row.looked,
        row.digest,
        row.xor,
        row.behind,
        tuple(row.changing),
        row.lost,
        tuple(map(Partition, row.empty)),
    )
