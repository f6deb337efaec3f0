"""Reads several token ranges of a keyspace at once, and returns their pages in scan order.

One page after another would keep a single node busy, and only while the client waits for it. This
module divides the tokens into ranges, and has a replica of each range coordinate its pages. A node
ends a range with an ordinary cursor, so the caller sees the pages of an ordinary scan, and can
resume after any of them.

The first range is narrow. Each finished range shows how densely the keys lie, and later ranges are
sized to fit into their buffers, so that they do not wait for the caller to reach them. The rest of
a keyspace that the node calls sparse is one range.

Invariants:
- At most `RANGES` ranges are open. Each holds or awaits at most `_PAGES` pages with entries.
- While nodes report that they serve other clients, only one page is in flight.
- Every request but the first has a cursor, so nodes notice if the keyspace was dropped or flushed.
- Requests start only during `page` or when a page arrives, so an abandoned scan ends by itself.

All methods must be called in the client's event loop.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvclient._calls.scan_pages import page_of
from kvclient._routing.operation import ConnectionState
from kvclient._routing.outages import QuorumLost
from kvclient.errors import KVError, Unavailable
from kvproto import kv_pb2 as pb

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

RANGES = 4
"""The number of token ranges that one scan reads at once."""
_PAGES = 2
"""A range pauses while this many of its pages wait for the caller."""
_TOKEN_BITS = 64
_TOKENS = 1 << _TOKEN_BITS
_FIRST_WIDTH, _MIN_WIDTH, _MAX_WIDTH = _TOKENS >> 12, _TOKENS >> 32, _TOKENS >> 4
"""The widths of ranges, in tokens. The maximum divides even a scan that returns no entries."""
_RANGE_ENTRIES, _RANGE_BYTES = 3_600, 3 << 19
"""The intended contents of a range, which fit into `_PAGES` full pages."""
_GROWTH = 256
"""The most by which a range is wider than the one from which its width is estimated."""


@dataclass(slots=True)
class _TokenRange:
    """The tokens from `first` up to `end`, with the pages that wait for the caller."""

    first: int
    end: int
    cursor: bytes
    pages: deque[pb.ListResponse] = field(default_factory=deque)
    task: asyncio.Task[None] | None = None
    error: KVError | None = None
    is_complete: bool = False
    fullness: float = 0.0
    """The contents read so far, as a multiple of the intended contents."""


class ReadAhead:
    """The pages of one scan that have been requested before the caller needs them."""

    def __init__(self) -> None:
        self.counted = 0
        """The sum of the counts of all pages that have arrived, including those that wait."""
        self.is_abandoned = False
        """Whether the caller needs no more pages. Any thread may set this."""
        self._ranges: deque[_TokenRange] = deque()
        self._request = pb.ListRequest()
        """The caller's latest request, whose cursor is at or before every open range."""
        self._timeout_s = 0.0
        self._width = _FIRST_WIDTH
        self._is_throttled = False
        self._shunned: set[str] = set()
        """The addresses that were slow or failed. They are tried again only after the others."""

    async def page(
        self, cluster: ClusterConnection, request: pb.ListRequest, timeout_s: float
    ) -> pb.ListResponse:
        """Return the page for a request that continues the previous page, or raise KVError.

        After an error or a cancellation, the next call starts again from its request's cursor.
        """
        if request.collection or request.limit:  # It lies in one partition, or may end early.
            return await page_of(cluster, request, timeout_s)
        self._request.CopyFrom(request)
        self._timeout_s = timeout_s
        if not self._ranges:
            self._ranges.append(_TokenRange(0, _FIRST_WIDTH, request.cursor))
        try:
            return await self._next_page(cluster, timeout_s)
        except BaseException:
            self._keep_ranges(0)
            raise

    async def _next_page(self, cluster: ClusterConnection, timeout_s: float) -> pb.ListResponse:
        loop, head = asyncio.get_running_loop(), self._ranges[0]
        deadline = loop.time() + timeout_s
        is_prefetched = head.task is not None or head.error is not None
        has_waited = False
        while not head.pages:
            if head.error is not None:
                # A request that began before this call may have met an outage that is now over.
                left_s = deadline - loop.time()
                is_final = left_s < timeout_s / 2 or (
                    has_waited and isinstance(head.error, QuorumLost)
                )
                if is_final or not is_prefetched:
                    raise head.error
                head.error, is_prefetched = None, False
                self._start(cluster, head, left_s)
            if cluster.is_closed:
                raise Unavailable("the client was closed during the scan")
            if (task := head.task) is None:
                task = self._start(cluster, head, timeout_s)
            await asyncio.wait((task,))
            has_waited = True
            if not task.cancelled():
                task.result()
        page = head.pages.popleft()
        self._request.cursor = page.next
        if head.is_complete and not head.pages:
            self._ranges.popleft()
            if page.next and not self._ranges:
                self._open_range(head.end)
        self._request_more(cluster)
        return page

    def _open_range(self, first: int) -> None:
        end = min(first + self._width, _TOKENS)
        self._ranges.append(_TokenRange(first, end, self._request.cursor))

    def _keep_ranges(self, count: int) -> None:
        """Cancel and discard all open ranges but the first `count`."""
        while len(self._ranges) > count:
            span = self._ranges.pop()
            self.counted -= sum(page.count for page in span.pages)
            if span.task is not None:
                span.task.cancel()

    def _request_more(self, cluster: ClusterConnection) -> None:
        """Request a page for each range that has capacity for one."""
        ranges = self._ranges
        if cluster.is_closed or self.is_abandoned or not ranges:
            return
        most = 1 if self._is_throttled else RANGES
        while len(ranges) < most and ranges[-1].end < _TOKENS and self._request.cursor:
            self._open_range(ranges[-1].end)
        for each in [each for each in ranges if not each.is_complete][:most]:
            in_flight = sum(other.task is not None for other in ranges)
            if in_flight < most and not (each.task or each.error) and len(each.pages) < _PAGES:
                self._start(cluster, each, self._timeout_s)

    def _start(
        self, cluster: ClusterConnection, span: _TokenRange, timeout_s: float
    ) -> asyncio.Task[None]:
        span.task = cluster.spawn(self._fetch(cluster, span, timeout_s))
        return span.task

    async def _fetch(self, cluster: ClusterConnection, span: _TokenRange, timeout_s: float) -> None:
        request = pb.ListRequest()
        request.CopyFrom(self._request)
        request.cursor = span.cursor
        request.first_token, request.end_token = span.first, span.end % _TOKENS
        preferred = self._coordinator(cluster, span)
        try:
            page = await page_of(
                cluster, request, timeout_s, preferred=preferred, shunned=self._shunned
            )
        except KVError as error:
            span.error = error
            return
        finally:
            span.task = None
        self._accept(span, page)
        self._request_more(cluster)

    def _coordinator(self, cluster: ClusterConnection, span: _TokenRange) -> str:
        """Return the address of a connected replica of the range, or "" if there is none.

        A replica reads its own keys, and needs only a digest from the others.
        """
        router, topology = cluster.engine.router, cluster.topology
        token = random.randrange(span.first, span.end)
        replicas = router.owners_of[token >> _TOKEN_BITS - topology.partition_bits]
        if (settings := topology.keyspaces.get(self._request.keyspace)) is not None:
            replicas = replicas[: settings.n]
        for replica in replicas if span.first else ():
            cluster.dial(replica)
        ready = [
            each.address
            for each in replicas
            if each.state is ConnectionState.READY and each not in router.slow
        ]
        return random.choice([each for each in ready if each not in self._shunned] or [""])

    def _accept(self, span: _TokenRange, page: pb.ListResponse) -> None:
        self.counted += page.count
        self._is_throttled = page.throttled
        span.cursor, span.is_complete = page.next, page.ends_token_range or not page.next
        span.fullness += max(len(page.entries) / _RANGE_ENTRIES, page.ByteSize() / _RANGE_BYTES)
        if span.is_complete:
            width = (span.end - span.first) / max(span.fullness, 1 / _GROWTH)
            # Throttled ranges are read one by one, so dividing them only adds round trips.
            most = _TOKENS if page.throttled else _MAX_WIDTH
            self._width = _TOKENS if page.sparse else max(_MIN_WIDTH, min(int(width), most))
        if span.pages and not page.entries:
            # An empty page takes no place in the buffer, so a sparse range never has to pause.
            last = span.pages[-1]
            last.next, last.count = page.next, last.count + page.count
        else:
            span.pages.append(page)


async def fetch_page(
    request: pb.ListRequest, ahead: ReadAhead | None, cluster: ClusterConnection, timeout_s: float
) -> pb.ListResponse:
    """Return one page of a scan, through its read-ahead if it has one."""
    return await (page_of if ahead is None else ahead.page)(cluster, request, timeout_s)
