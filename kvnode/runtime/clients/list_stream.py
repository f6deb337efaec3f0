"""The `Lists` RPC: a stream on which a client requests several scan pages concurrently.

Each request is passed to the pump as soon as its bytes arrive, so requests that arrive together
share a turn and the frames to other replicas. The pages that a turn completes share one write.

At most `CONCURRENT_PAGES` pages of a stream are in flight. Further requests stay unread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.core.messages.events import ErrorCode, Event, Failure, Instant, Outcome, SessionId
from kvnode.core.messages.scans import ClientList, ClientLists, ListResult
from kvnode.runtime.clients.call_stream import CallStream, Delivery
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.lists import STEP_ROWS, decode_scan, encode_page
from kvnode.runtime.clients.request_codec import encode_failure
from kvnode.runtime.clients.requests import ScanRequest
from kvnode.runtime.clients.rights.permits import scan_for_caller
from kvnode.runtime.clients.scans import scan_result
from kvnode.runtime.clients.unary import parse
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvnode.runtime.clock import now_us
from kvnode.runtime.grpc_wire import OTHER_CLUSTER
from kvproto import kv_pb2
from kvproto.formats.traces import extract
from kvproto.policy.concurrency import CONCURRENT_PAGES


class _PendingPage(NamedTuple):
    """A request whose response has not been written yet."""

    wire_id: int
    began: Instant
    valid: tuple[ScanRequest, ClientList] | None
    """The request and the core's form of it, or None if it was rejected."""


class ListStream(CallStream[ListResult | Failure]):
    """Serves the `Lists` stream of one client.

    Args:
        session: The session under which the core returns this stream's pages.
        validator: Checks the requests.
        latencies: Records the latency and the trace of each page.
        submit: Passes an event to the core.
        why_closed: Requests are rejected while this returns a reason.
    """

    def __init__(
        self,
        session: SessionId,
        validator: Validator,
        latencies: Latencies,
        *,
        submit: Callable[[Event], None],
        why_closed: Callable[[], str],
    ) -> None:
        super().__init__()
        self._session = session
        self._validator = validator
        self._latencies = latencies
        self._tracing = latencies.tracing
        self._submit = submit
        self._why_closed = why_closed
        self._last_id = 0
        self._pending: dict[int, _PendingPage] = {}
        """The pages in flight, by ids of the stream's own, because a client may repeat an id."""

    @property
    def is_busy(self) -> bool:
        """Whether a page is in flight."""
        return bool(self._pending)

    @property
    def _is_full(self) -> bool:
        return len(self._pending) >= CONCURRENT_PAGES

    def push(self, pages: Sequence[ListResult | Failure]) -> None:
        """Queue finished pages for the next write."""
        if self._tracing.open:
            self._tracing.end(self._session, pages)
        for page in pages:
            self._respond(page)

    def _on_request(self, data: bytes) -> bool:
        wire, began = parse(kv_pb2.ListRequest, data), now_us()
        self._last_id = page_id = self._last_id + 1
        try:
            if wire.cluster_id not in (b"", self._validator.topology.cluster_id):
                raise InvalidOperation(OTHER_CLUSTER, ErrorCode.UNAVAILABLE)
            if why := self._why_closed():
                raise InvalidOperation(why, ErrorCode.UNAVAILABLE)
            request = decode_scan(wire)
            scan = scan_for_caller(self._validator, page_id, request, wire.timeout_ms)
        except InvalidOperation as exc:
            self._pending[page_id] = _PendingPage(wire.id, began, None)
            self.push([Failure(page_id, exc.code, Outcome.NONE, str(exc), 0, (), exc.reason)])
        else:
            self._pending[page_id] = _PendingPage(wire.id, began, (request, scan))
            if wire.trace and (trace := extract(wire).get(0)) is not None:
                self._tracing.begin(self._session, page_id, "list", trace)
            self._submit(ClientLists(self._session, (scan,)))
        return self._is_full

    async def _encode(self, responses: Sequence[ListResult | Failure]) -> list[bytes]:
        """Encode about `STEP_ROWS` rows or one large page, so that turns can run in between."""
        messages, rows = [], 0
        for page in responses:
            if rows >= STEP_ROWS:
                await asyncio.sleep(0)
                break
            response = await self._encode_page(page)
            messages.append(response.SerializeToString())
            rows += len(response.entries)
        return messages

    async def _encode_page(self, page: ListResult | Failure) -> kv_pb2.ListResponse:
        wire_id, began, valid = self._pending[page.id]
        if isinstance(page, Failure):
            response = kv_pb2.ListResponse(failure=encode_failure(page, self._validator))
        else:
            assert valid is not None
            request, scan = valid
            response = await encode_page(request, scan_result(self._validator, scan, page))
        self._latencies.note("list", began, page.code if isinstance(page, Failure) else 0)
        response.id = wire_id
        return response

    def _release(self, response: ListResult | Failure, delivery: Delivery) -> None:
        del self._pending[response.id]

    def _abandon_calls(self) -> None:
        # The core completes the pages, and they are then dropped.
        self._tracing.forget(self._session)
