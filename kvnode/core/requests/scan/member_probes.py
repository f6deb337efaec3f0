"""Finds out whether a typed key that a scan has met has a member.

A header keeps its type after the key's last member is removed, until the cleanup job retires it. A
scan therefore lists a typed key only once a *probe*, a short scan of its members, has found one.

Invariant: a probe writes nothing but read repairs, so it cannot remove a concurrent addition.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeAlias

from kvnode.core.constants import PAGE_KEYS_SMALL
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import Failure, GetResult
from kvnode.core.messages.scans import ClientList, KeyRange, ListedKey, ListResult, ScanDetail
from kvnode.core.requests.key_ranges import behind_all
from kvnode.core.requests.quorum.internal_requests import InternalRequests
from kvnode.core.requests.scan.changing_keys import TOKEN_BYTES
from kvnode.core.settings import Limits
from kvnode.core.typed_keys import (
    CLAIM_HEAD,
    CLAIM_MARK,
    MEMBER_MARK,
    RETURNING,
    KeyType,
    is_pop_claim,
    type_in,
)
from kvproto.formats.timestamps import ms_of_hlc

_GROWTH = 16
"""A page that had no member is followed by one with this many times its limit."""

_Then: TypeAlias = Callable[[bool | Failure], None]


class Probe(NamedTuple):
    """The question whether a key has a member of a type above a watermark at time `now_ms`."""

    key: StorageKey
    key_type: KeyType
    watermark: int
    now_ms: int


def probe_for(
    key: StorageKey, read: GetResult | Failure, scan: ClientList, now_ms: int
) -> Probe | None:
    """Return the probe that a scan needs after it has read a key, or None if it needs none."""
    if isinstance(read, Failure) or not (read.detail and read.detail.header):
        return None
    if scan.what is ScanDetail.RECORDS or (key_type := type_in(read.value)) is None:
        return None
    if scan.what is ScanDetail.ITEMS and not scan.with_typed_keys:
        return None
    return Probe(key, key_type, read.detail.header.watermark(now_ms), now_ms)


class MemberProbes:
    """Runs the probes of a node's scans.

    Args:
        internal: Passes the results of the probes' pages on.
        limits: They say what becomes of an item whose pop was never confirmed.
        start: Starts a page in the node's own session, without queueing it behind the scan.
    """

    def __init__(
        self,
        internal: InternalRequests,
        limits: Limits,
        start: Callable[[ClientList], None],
    ) -> None:
        self._internal, self._limits = internal, limits
        self._start = start

    def run(self, probe: Probe, scan: ClientList, then: _Then) -> None:
        """Start a probe with the quorum and the deadline of a scan. `then` gets its answer."""
        first = probe.key + MEMBER_MARK + probe.key_type.letter
        span = KeyRange(
            first, behind_all(first), probe.key[TOKEN_BYTES:], is_plain=False,
            watermark=probe.watermark,
        )  # fmt: skip
        request = ClientList(
            0, scan.keyspace, span, ScanDetail.ITEMS, scan.r, 1, scan.deadline_us, is_bare=True,
            scope=scan.scope, is_use=False, accepts_loss=scan.accepts_loss,
        )  # fmt: skip
        self._request(probe, request, then)

    def _request(self, probe: Probe, request: ClientList, then: _Then) -> None:
        page_id = self._internal.expect(partial(self._on_page, probe, request, then))
        self._start(request._replace(id=page_id))

    def _on_page(
        self, probe: Probe, request: ClientList, then: _Then, page: ListResult | Failure
    ) -> None:
        if isinstance(page, Failure):
            then(page)
        elif any(self._counts(probe, row) for row in page.listed):
            then(True)
        elif not page.place:
            then(False)
        else:
            span, limit = request.span.after(page.place), _GROWTH * request.limit
            rest = request._replace(span=span, limit=min(limit, PAGE_KEYS_SMALL))
            self._request(probe, rest, then)

    def _counts(self, probe: Probe, row: ListedKey) -> bool:
        """Return whether an entry is a member, or a claim whose item the next command requeues."""
        if probe.key_type is not KeyType.LIST or not row.value.startswith(CLAIM_MARK):
            return row.timestamp > probe.watermark
        due_ms = ms_of_hlc(row.timestamp) + self._limits.pop_in_doubt_ms
        if due_ms > probe.now_ms or not is_pop_claim(row.key[len(probe.key) :], row.value):
            return False
        command, written, *_ = CLAIM_HEAD.unpack_from(row.value, len(CLAIM_MARK))
        is_requeued = self._limits.pop_in_doubt == "requeue" or command == RETURNING
        return bool(is_requeued and written > probe.watermark)
