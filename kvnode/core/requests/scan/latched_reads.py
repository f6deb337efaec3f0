"""Reads a scan page of one key under that key's latch, and so between two Redis commands.

Invariants:
- A read holds one latch, and waits for no other meanwhile.
- A read whose latch stays busy fails with a retryable error. It never goes on without the latch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeAlias

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ErrorCode, Failure, Instant, Outcome
from kvnode.core.messages.scans import ClientList, ListResult, ScanDetail
from kvnode.core.requests.key_ranges import behind_all
from kvnode.core.requests.latches.requester import Hold, Latches
from kvnode.core.requests.latches.table import READING
from kvnode.core.requests.quorum.internal_requests import InternalRequests
from kvnode.core.requests.scan.changing_keys import TOKEN_BYTES, latch_of

NESTED_WAIT_MS = 500
"""The longest wait of a scan whose caller holds latches, because two such callers can deadlock."""
_READS_AT_ONCE = 32
_POLL_US = 2_000
"""The pause between checks for a latch, which is granted between turns."""
_BUSY = "other commands kept a key busy while the scan waited for it; try again"

_Then: TypeAlias = Callable[[ListResult | Failure], None]


class _LatchedRead(NamedTuple):
    request: ClientList
    gives_up_at: int
    then: _Then
    is_wanted: Callable[[], object]

    def give_up(self) -> None:
        self.then(Failure(self.request.id, ErrorCode.TIMEOUT, Outcome.NONE, _BUSY, 0, ()))


def is_of_one_key(request: ClientList) -> bool:
    """Return whether a request is for the first page of a single token."""
    start, stop = request.span.start, request.stop
    end = latch_of(stop) if stop else 1 << 8 * TOKEN_BYTES
    return request.awaits_commands and len(start) == TOKEN_BYTES and end == latch_of(start) + 1


def narrowed_to(key: StorageKey, request: ClientList, *, with_members: bool) -> ClientList:
    """Return the request for one key of a scan."""
    what = ScanDetail.KEYS if request.what is ScanDetail.COUNT else request.what
    stop = behind_all(key) if with_members else key + b"\0"
    return request._replace(span=request.span.after(key), stop=stop, what=what, is_use=False)


class LatchedReads:
    """The pages that wait for a latch or hold one.

    Args:
        latches: The node's latches.
        internal: Passes the results of the pages on.
        start: Starts a page in the node's own session.
    """

    def __init__(
        self, latches: Latches, internal: InternalRequests, start: Callable[[ClientList], None]
    ) -> None:
        self._latches, self._internal, self._start = latches, internal, start
        self._queued: deque[_LatchedRead] = deque()
        self._waiting: dict[Hold, _LatchedRead] = {}
        self._running = 0

    def add(
        self,
        request: ClientList,
        now: Instant,
        then: _Then,
        is_wanted: Callable[[], object] = lambda: True,
    ) -> None:
        """Queue a read. `then` gets its page, or the failure of the wait or of the page."""
        wait_us = (request.deadline_us - now) // 2
        if request.held_latches:
            wait_us = min(wait_us, 1_000 * NESTED_WAIT_MS)
        self._queued.append(_LatchedRead(request, now + wait_us, then, is_wanted))

    def next_wake(self, now: Instant) -> Instant | None:
        """Return when `advance` must be called next."""
        return Instant(now + _POLL_US) if self._waiting or self._queued or self._running else None

    def advance(self, now: Instant) -> None:
        """Request latches, start the reads that have theirs, and end those that are overdue."""
        for _ in range(len(self._queued)):
            read = self._queued.popleft()
            if now >= read.gives_up_at or not read.is_wanted():
                read.give_up()
            elif len(self._waiting) + self._running < _READS_AT_ONCE:
                self._waiting[self._acquire(read.request)] = read
            else:
                self._queued.appendleft(read)
                break
        for hold, read in list(self._waiting.items()):
            if hold.is_granted:
                del self._waiting[hold]
                self._running += 1
                page_id = self._internal.expect(partial(self._on_page, hold, read))
                self._start(read.request._replace(id=page_id, awaits_commands=False))
            elif now >= read.gives_up_at or not read.is_wanted():
                del self._waiting[hold]
                self._latches.release(hold)
                read.give_up()

    def _acquire(self, request: ClientList) -> Hold:
        wanted = {request.keyspace.name: {latch_of(request.span.start): READING}}
        return self._latches.acquire(wanted, overtakes=bool(request.held_latches))

    def _on_page(self, hold: Hold, read: _LatchedRead, page: ListResult | Failure) -> None:
        self._running -= 1
        self._latches.release(hold)
        if isinstance(page, Failure):
            read.then(page._replace(id=read.request.id))
        else:
            read.then(page._replace(id=read.request.id, is_latched=not hold.lacks_majority))
