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
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.lists import ListCalls, encode_in_steps
from kvnode.runtime.clients.rights.permits import list_for_caller
from kvnode.runtime.clients.unary import parse
from kvnode.runtime.clients.validation import InvalidOperation, Validator, encode_failure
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
        slots, writing = asyncio.Semaphore(CONCURRENT_PAGES), asyncio.Lock()

        async def answer(asked: kv_pb2.ListRequest) -> None:
            page = await self._page(asked)
            page.id = asked.id
            with suppress(StreamEnded):  # the read loop reports why the stream ended
                async with writing:
                    await calls.write(page.SerializeToString())

        def ended(task: asyncio.Task[None]) -> None:
            del in_flight[task]
            slots.release()
            if not task.cancelled() and (bug := task.exception()) is not None:
                self._fail(bug)

        try:
            while (data := await calls.read()) is not None:
                asked = parse(kv_pb2.ListRequest, data)
                await slots.acquire()
                task = asyncio.create_task(answer(asked))
                in_flight[task] = None
                task.add_done_callback(ended)
            await asyncio.gather(*in_flight)
        except InvalidOperation as exc:
            raise StreamEnded(Code.INVALID_ARGUMENT, str(exc)) from exc
        finally:
            left = [*in_flight]
            for task in left:
                task.cancel()
            await asyncio.gather(*left, return_exceptions=True)

    async def _page(self, asked: kv_pb2.ListRequest) -> kv_pb2.ListResponse:
        began = now_us()
        page, code = await self._page_or_failure(asked)
        self._latencies.note("list", began, code)
        return page

    async def _page_or_failure(self, asked: kv_pb2.ListRequest) -> tuple[kv_pb2.ListResponse, int]:
        """Return the response and its error code, which is 0 on success."""
        try:
            if asked.cluster_id not in (b"", self._validator.topology.cluster_id):
                raise InvalidOperation(OTHER_CLUSTER, ErrorCode.UNAVAILABLE)
            if why := self._why_closed():
                raise InvalidOperation(why, ErrorCode.UNAVAILABLE)
            request = list_for_caller(self._validator, asked, asked.timeout_ms)
            trace = extract(asked).get(0)
            page = self._listings.page(request)
            result = await self._latencies.tracing.step("list", trace, page)
        except InvalidOperation as exc:
            result = Failure(0, exc.code, Outcome.NONE, str(exc), 0, ())
        if isinstance(result, Failure):
            failure = encode_failure(result, self._validator)
            return kv_pb2.ListResponse(failure=failure), result.code
        return await encode_in_steps(self._validator, request, result), 0
