"""The key browser's page for one key: its content, and the explanation of a read of it."""

from __future__ import annotations

from kvnode.browser.documents import (
    Json,
    Query,
    message_of,
    node_name,
    outcomes_of,
    placement,
    sibling_preview,
    type_name,
)
from kvnode.browser.members import members
from kvnode.core.messages.events import Detail, GetResult
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.requests.quorum.explain import name_dot
from kvnode.core.typed_keys import type_in
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.resolve import Confidence
from kvnode.core.versions.types.counter import COUNTER
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.values.headers import has_members, header_in
from kvnode.redis.values.stored import decode, length_of, read_range
from kvnode.reports.sibling_outcomes import Outcome, resolve_of
from kvnode.runtime.clients.codec import encode_sibling
from kvnode.runtime.clients.requests import Read, ScanRequest, ScanResult
from kvproto import kv_pb2
from kvproto.formats.expiry import stored_expiry
from kvproto.formats.timestamps import ms_of_hlc
from kvproto.text.formatting import plain_rule, printable

_SHOWN_BYTES = 1 << 16


def key_view(session: Session, query: Query) -> Steps[Json]:
    """Describe a key, even if it is absent or its members or parts cannot be read."""
    # This read also checks the caller's right to the key, so it must come first.
    read = Read(query.keyspace, query.key, query.collection, explain=True, with_versions=True)
    result: GetResult = yield from execute(read._replace(with_header=not query.collection))
    detail = result.detail
    assert detail is not None
    expires_ms = stored_expiry(result.expires_ms)
    document = _explanation(session, detail, Confidence(result.confidence)) | {
        "type": type_name(result),
        "expires_ms": expires_ms,
        "ttl_ms": max(0, expires_ms - session.host.wall_ms()),
        "ring": placement(session, query.collection or query.key),
    }
    try:
        if (yield from _is_emptied(session, query.key, result)):
            document["type"] = "absent"
        elif key_type := type_in(result.value):
            document["members"] = yield from members(session, query.key, key_type, query.cursor)
        elif result.value is not None:
            document["value"] = yield from _value(session, query, result.value)
        document["is_collection"] = not query.collection and (yield from _is_collection(query))
    except CommandError as error:
        document["error"] = message_of(error)
    return document


def _is_emptied(session: Session, key: bytes, result: GetResult) -> Steps[bool]:
    """Return whether a read has found the header of a typed key that has no members."""
    if (key_type := type_in(result.value)) is None:
        return False
    watermark = header_in(result).watermark(session.now_ms())
    return not (yield from has_members(session, key, key_type, watermark))


def _is_collection(query: Query) -> Steps[bool]:
    """Return whether a collection with a key's name has an entry."""
    scan = ScanRequest(query.keyspace, ScanDetail.KEYS, query.key, limit=1)
    while True:
        page: ScanResult = yield from execute(scan)
        if page.keys or not page.cursor:
            return bool(page.keys)
        scan = scan._replace(cursor=page.cursor)


def _value(session: Session, query: Query, stored: bytes) -> Steps[Json]:
    """Return the start of a value. Of a large value, only the first parts are read."""
    value = stored if query.collection else (yield from decode(session, query.key, stored))
    size = length_of(value)
    start = yield from read_range(session, query.key, value, 0, min(size, _SHOWN_BYTES + 1))
    return {
        "size": size,
        "parts": 0 if isinstance(value, bytes) else value.count,
        "text": printable(start, _SHOWN_BYTES, keep="\n\t"),
        "hex": start[:_SHOWN_BYTES].hex(),
    }


def _explanation(session: Session, detail: Detail, confidence: Confidence) -> Json:
    is_merged = detail.rule == COUNTER.rule  # A typed key's header is stored like a counter.
    siblings = [*map(encode_sibling, detail.siblings)]
    found = zip(siblings, outcomes_of(siblings, resolve_of(confidence.name.lower())), strict=True)
    return {
        "rule": "all versions are merged, so none loses" if is_merged else plain_rule(detail.rule),
        "versions": [] if is_merged else [_version(*each) for each in found],
        "replicas": [
            {
                "node": node_name(session, each.node),
                "answer": each.answer,
                "versions": each.versions,
                "vote": each.vote,
                "latency_us": each.latency_us,
                "is_fallback": not each.is_primary,
                "is_unproven": not each.is_proven,
                "is_repaired": each.node in detail.repaired,
            }
            for each in detail.replicas
        ],
    }


def _version(sibling: kv_pb2.Sibling, outcome: Outcome) -> Json:
    return {
        "dot": name_dot(Dot(sibling.actor, sibling.counter)),
        "written_ms": ms_of_hlc(sibling.timestamp),
        "won": sibling.won and outcome is not Outcome.AWAITS_MERGE,
        "outcome": outcome.name.lower(),
        "value": sibling_preview(sibling),
    }
