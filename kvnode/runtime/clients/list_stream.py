"""The `Lists` RPC: a stream on which a client requests several scan pages concurrently.

Invariants:
- A page that fails is answered with its failure, and the stream stays open.
- A request that cannot be parsed ends the stream.
- At most `CONCURRENT_PAGES` pages of a stream are in flight. Further requests stay unread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from kvnode.core.messages import ErrorCode, Failure, Outcome
from kvnode.core.scan_messages import ClientList
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.lists import ListCalls, encode_in_steps
from kvnode.runtime.clients.request_codec import encode_failure
from kvnode.runtime.clients.rights.permits import list_for_caller
from kvnode.runtime.clients.unary import parse
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvnode.runtime.clock import now_us
from kvnode.runtime.grpc_wire import OTHER_CLUSTER, Stream
from kvproto import kv_pb2
from kvproto.status import Code, StreamEnded
from kvproto.traces import extract

CONCURRENT_PAGES = 32


class ListStreams:
    """Serves the `Lists` streams of one node."""

    def __init__(
        self,
        listings: ListCalls,
        validator: Validator,
        latencies: Latencies,
        *,
        why_closed: Callable[[], str],
        fail: Callable[[BaseException], None],
    ) -> None:
        """Create the handler.

        Requests are rejected while `why_closed` returns a reason. `fail` is called with any
        unexpected exception.
        """
        self._listings = listings
        self._validator = validator
        self._latencies = latencies
        self._why_closed = why_closed
        self._fail = fail
        self._readers: dict[asyncio.Task[None], None] = {}

    def end(self) -> None:
        """End every stream, including those with pages in flight."""
        for reader in self._readers:
            reader.cancel()

    async def serve(self, calls: Stream) -> None:
        """Serve one client's stream until it ends.

        Raises:
            StreamEnded: The stream broke, or a request could not be parsed.
        """
        reader = asyncio.create_task(self._read_requests(calls))
        self._readers[reader] = None
        try:
            await asyncio.wait((reader,))
        finally:
            del self._readers[reader]
            reader.cancel()
        if not reader.cancelled():
            reader.result()

    async def _read_requests(self, calls: Stream) -> None:
        in_flight: dict[asyncio.Task[None], None] = {}
        loop, writing = asyncio.get_running_loop(), asyncio.Lock()

        def start(data: bytes) -> bool:
            """Start a page, and return whether the stream has reached its limit."""
            task = loop.create_task(self._answer(parse(kv_pb2.ListRequest, data), calls, writing))
            in_flight[task] = None
            task.add_done_callback(ended)
            return len(in_flight) >= CONCURRENT_PAGES

        def ended(task: asyncio.Task[None]) -> None:
            del in_flight[task]
            if not task.cancelled() and (bug := task.exception()) is not None:
                self._fail(bug)

        try:
            while await calls.read_each(start):
                if len(in_flight) >= CONCURRENT_PAGES:
                    await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*in_flight)
        except InvalidOperation as exc:
            raise StreamEnded(Code.INVALID_ARGUMENT, str(exc)) from exc
        finally:
            left = [*in_flight]
            for task in left:
                task.cancel()
            await asyncio.gather(*left, return_exceptions=True)

    async def _answer(self, wire: kv_pb2.ListRequest, calls: Stream, writing: asyncio.Lock) -> None:
        """Send the page for one request, or its failure."""
        began = now_us()
        try:
            request = self._validated(wire)
            trace = extract(wire).get(0)
            page = self._listings.page(request)
            result = await self._latencies.tracing.step("list", trace, page)
        except InvalidOperation as exc:
            result = Failure(0, exc.code, Outcome.NONE, str(exc), 0, ())
        if isinstance(result, Failure):
            response = kv_pb2.ListResponse(failure=encode_failure(result, self._validator))
        else:
            response = await encode_in_steps(self._validator, request, result)
        self._latencies.note("list", began, result.code if isinstance(result, Failure) else 0)
        response.id = wire.id
        if calls.is_writable:
            calls.write_nowait(response.SerializeToString())
            return
        with suppress(StreamEnded):  # the read loop reports why the stream ended
            async with writing:
                await calls.write(response.SerializeToString())

    def _validated(self, wire: kv_pb2.ListRequest) -> ClientList:
        if wire.cluster_id not in (b"", self._validator.topology.cluster_id):
            raise InvalidOperation(OTHER_CLUSTER, ErrorCode.UNAVAILABLE)
        if why := self._why_closed():
            raise InvalidOperation(why, ErrorCode.UNAVAILABLE)
        return list_for_caller(self._validator, wire, wire.timeout_ms)
