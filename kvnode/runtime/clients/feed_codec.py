"""Decodes the requests of the change feed, and encodes its pages."""

from __future__ import annotations

import asyncio

from kvnode.core.keys import decode_key
from kvnode.core.messages.feed import ChangeKind, ChangesResult, KeyChange
from kvnode.core.versions.resolve import Confidence
from kvnode.runtime.clients.codec import encode_sibling
from kvnode.runtime.clients.lists import STEP_ROWS
from kvnode.runtime.clients.requests import FeedRequest
from kvproto import kv_pb2
from kvproto.formats.expiry import stored_expiry
from kvproto.policy.visible_siblings import visible_values


def decode_changes(wire: kv_pb2.ChangesRequest) -> FeedRequest:
    """Convert a ChangesRequest into a request for a page."""
    return FeedRequest(
        wire.keyspace, wire.cursor, wire.prefix, (wire.shard, wire.shards or 1), wire.snapshot,
        wire.limit, wire.wait_ms, wire.timeout_ms, wire.epoch, wire.region,
    )  # fmt: skip


async def encode_changes(page: ChangesResult, wire_id: int = 0) -> bytes:
    """Encode a page, and yield to the event loop between steps: a full page takes several ms."""
    response = kv_pb2.ChangesResponse(
        id=wire_id, cursor=page.cursor, caught_up=page.caught_up, in_snapshot=page.in_snapshot
    )
    for number, change in enumerate(page.changes, 1):
        _fill(response.changes.add(), change)
        if not number % STEP_ROWS:
            await asyncio.sleep(0)
    return response.SerializeToString()


def _fill(message: kv_pb2.KeyChange, change: KeyChange) -> None:
    _, name, entry = decode_key(change.key)
    if change.kind is ChangeKind.CHANGED:
        assert change.key_type is not None
        message.kind, message.key, message.type = kv_pb2.KEY_CHANGED, name, change.key_type.word
        return
    message.key, state = entry or name, change.state
    if entry:
        message.collection = name
    message.context, message.timestamp = state.context, state.timestamp
    if change.kind is not ChangeKind.PUT:
        message.kind, message.expired = kv_pb2.KEY_DELETED, change.kind is ChangeKind.EXPIRED
        return
    message.kind, message.value = kv_pb2.KEY_PUT, state.value or b""
    message.expires_ms = stored_expiry(state.expires_ms)
    if state.detail is not None and state.confidence == Confidence.SIBLINGS:
        values = visible_values(map(encode_sibling, state.detail.siblings), is_absent=False)
        if len(values) > 1:
            message.siblings.extend(values)
            message.context = state.detail.merged or state.context
