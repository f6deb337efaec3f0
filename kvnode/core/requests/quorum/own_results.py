"""Builds the results of reads and scans from this node's own records, in place of a quorum's.

kvnode.core.requests.quorum.own_copy decides when those records may be used.

Invariant: a result is the one that a quorum of equal replicas would give. A record that is damaged
or has siblings gives none, because only other replicas can repair it or add their votes.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.constants import SLICE_STEP
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientGet, Failure, GetResult
from kvnode.core.messages.scans import ClientList, ListedKey, ListResult, ScanDetail
from kvnode.core.requests.quorum.optimistic_read import common_result, may_be_optimistic
from kvnode.core.requests.quorum.typed_results import NO_DETAIL, typed_result
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.context import sign_context
from kvnode.core.versions.dvvset import EMPTY, Record, Version
from kvnode.core.versions.record import DamagedRecord, decode, has_siblings, visible_value
from kvnode.core.versions.resolve import Confidence, decide

_COUNT, _ITEMS, _KEYS = ScanDetail.COUNT, ScanDetail.ITEMS, ScanDetail.KEYS


def own_result(
    request: ClientGet, data: bytes, cluster_key: bytes, wall_ms: int
) -> GetResult | Failure | None:
    """Return the result of a read that has found this record, or None if it needs a quorum."""
    now_ms = request.at_ms or wall_ms
    if not may_be_optimistic(request):
        return None
    if (result := common_result(request, data, cluster_key, now_ms)) is None:
        record, winner = _resolved(request.key, data, now_ms)
        if winner is None:
            return None
        result = GetResult(
            request.id, None if winner.is_absence(now_ms) else winner.value,
            sign_context(cluster_key, request.key, record.context), winner.timestamp,
            Confidence.AGREED, NO_DETAIL._replace(versions=record.versions), winner.expires_ms,
        )  # fmt: skip
        typed = typed_result(result, record.versions, with_header=request.with_header)
        if type(typed) is not GetResult:
            return typed
        result = typed
    return result._replace(is_own_copy=True)


def is_member_scan(request: ClientList) -> bool:
    """Return whether `own_page` can serve a scan of a collection."""
    is_simple = request.is_bare and not (request.span.hides_members or request.lists_candidates)
    return is_simple and request.what in (_ITEMS, _KEYS, _COUNT)


def own_page(
    request: ClientList, pairs: Sequence[tuple[bytes, bytes]], wall_ms: int, *, is_last: bool
) -> ListResult | None:
    """Return the page of a scan that has found these records, or None if it needs a quorum."""
    rows, what, watermark = [], request.what, request.span.watermark or 0
    for name, data in pairs:
        key = StorageKey(name)
        found = visible_value(key, data) or _resolved(key, data, wall_ms)[1]
        if found is None:
            return None
        is_absent = found.is_tombstone or 0 < found.expires_ms <= wall_ms
        if not is_absent and found.timestamp > watermark:
            row = (found.value, b"", found.timestamp, found.expires_ms) if what is _ITEMS else ()
            rows.append(ListedKey(key, *row))
    if len(pairs) == SLICE_STEP and not rows:
        return None  # The replicas pass a long run of removed members faster.
    place = b"" if is_last else pairs[-1][0] + (b"" if request.span.is_reverse else b"\x00")
    listed = () if what is _COUNT else tuple(rows)
    return ListResult(request.id, listed, len(rows), place, is_own_copy=True)


def _resolved(key: StorageKey, data: bytes, now_ms: int) -> tuple[Record, Version | None]:
    """Return a record and the version that a read shows, which is None if it needs a quorum."""
    try:
        record = decode(key, data)
    except DamagedRecord:
        return EMPTY, None
    if has_siblings(data):
        return record, None
    decision = decide(record, owners=(), unanswered=0, now_ms=now_ms, resolve=Resolve.NEWEST)
    return record, decision.winner
