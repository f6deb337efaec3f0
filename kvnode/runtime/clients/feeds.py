"""Runs the calls of the change feed for every front end. It knows no wire format.

A call can wait for a long time while it does no work, so it bypasses admission control.

Invariants:
- The caller has the read right on the prefix when a call begins, and again when it is answered.
- The core runs at most `FEED_CALLS_MAX` calls of clients, including those whose client has gone.
- A node that stops serving fails its calls at once, and their clients continue at other nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count

from kvnode.core.constants import KEY_BYTES_MAX, OVERLOADED_RETRY_MS
from kvnode.core.messages.events import ErrorCode, Event, Failure, Outcome
from kvnode.core.messages.feed import ChangesAbandoned, ChangesRequest, ChangesResult, ClientChanges
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.rights import Role
from kvnode.runtime.access.principals import CALLER, Principal
from kvnode.runtime.clients.feed_cursors import open_cursor, seal_cursor
from kvnode.runtime.clients.requests import FeedRequest
from kvnode.runtime.clients.rights.permits import require
from kvnode.runtime.clients.validation import InvalidOperation, Validator, require_epoch
from kvnode.runtime.waits import Waits

FEED_CALLS_MAX = 1_024
"""The most calls that clients may have in flight at one node."""
PAGE_CHANGES = 1_000
"""The most changes in a page."""
WAIT_MS_MAX = 60_000
"""The longest wait of a call. A longer one is capped, not refused."""
_RIGHTS_CHECK_S = 1.0
_SESSION = 0
"""The session of all calls, whose ids are unique in the node."""


class FeedService:
    """Serves pages of the change feed with this node as their coordinator.

    Args:
        validator: Provides the topology, the time and the cipher for cursors.
        submit: Passes an event to the core.
        why_closed: Calls are rejected while this returns a reason.
    """

    def __init__(
        self,
        validator: Validator,
        *,
        submit: Callable[[Event], None],
        why_closed: Callable[[], str],
    ) -> None:
        self._validator = validator
        self._submit = submit
        self._why_closed = why_closed
        self._ids = count(1)
        self._waits = Waits()
        self._calls: dict[int, asyncio.Future[ChangesResult | Failure]] = {}
        self.pages = self.events = self.expired_cursors = self.refused = 0

    @property
    def in_flight(self) -> int:
        """The number of calls that the core has not answered yet."""
        return len(self._calls)

    async def changes(
        self, request: FeedRequest, principal: Principal, *, is_internal: bool = False
    ) -> ChangesResult | Failure:
        """Return one page with a sealed cursor. Cancelling the call ends its wait.

        Args:
            request: The request, which has not been validated.
            principal: The caller, who needs the read right on the prefix.
            is_internal: The caller is a job of this node, which `FEED_CALLS_MAX` does not refuse.
                Its pages have the replicas' reports of expiries.
        """
        try:
            self._require_available(request, is_internal=is_internal)
            _require_right(request, principal)
            valid = self._validate(request)._replace(reports_expiries=is_internal)
            page = await self._run(valid, request, principal)
        except InvalidOperation as exc:
            retry_ms = OVERLOADED_RETRY_MS if exc.code is ErrorCode.OVERLOADED else 0
            page = Failure(0, exc.code, Outcome.NONE, str(exc), retry_ms, (), exc.reason)
        if isinstance(page, Failure):
            self.expired_cursors += page.code is ErrorCode.CURSOR_EXPIRED
            return page
        self.pages += 1
        self.events += len(page.changes)
        return page._replace(cursor=seal_cursor(self._validator, request, page.cursor))

    async def poll(self, request: FeedRequest, principal: Principal) -> ChangesResult | Failure:
        """Return one page as `changes` does, but stop waiting for a change at `end_waits`."""
        if request.wait_ms:
            async with self._waits.until_ended():
                return await self.changes(request, principal)
        return await self.changes(request._replace(wait_ms=0), principal)

    def end_waits(self) -> None:
        """Make every `poll` return its page without a further wait, because the node stops."""
        self._waits.end()

    def answer(self, page: ChangesResult | Failure) -> None:
        """Pass the core's response to its call. It is dropped if the call has ended."""
        if not (call := self._calls.pop(page.id)).done():
            call.set_result(page)

    def abort(self, why: str) -> None:
        """Fail all calls without waiting for the core."""
        for call_id, call in self._calls.items():
            if not call.done():
                call.set_result(Failure(call_id, ErrorCode.UNAVAILABLE, Outcome.NONE, why, 0, ()))

    def _require_available(self, request: FeedRequest, *, is_internal: bool) -> None:
        if why := self._why_closed():
            raise InvalidOperation(why, ErrorCode.UNAVAILABLE)
        require_epoch(self._validator.topology, request.epoch)
        if len(self._calls) >= FEED_CALLS_MAX and not is_internal:
            self.refused += 1
            text = f"this node serves at most {FEED_CALLS_MAX:,} calls of the change feed at once"
            raise InvalidOperation(text, ErrorCode.OVERLOADED)

    async def _run(
        self, valid: ChangesRequest, request: FeedRequest, principal: Principal
    ) -> ChangesResult | Failure:
        self._calls[valid.id] = asyncio.get_running_loop().create_future()
        call = self._calls[valid.id]
        self._submit(ClientChanges(_SESSION, valid))
        try:
            if not principal.is_unrestricted:
                while not call.done():
                    await asyncio.wait([call], timeout=_RIGHTS_CHECK_S)
                    _require_right(request, principal)
            return await call
        finally:
            if valid.id in self._calls:
                self._submit(ChangesAbandoned(_SESSION, valid.id))

    def _validate(self, request: FeedRequest) -> ChangesRequest:
        """Return the core's request, or raise InvalidOperation."""
        validator, cursor = self._validator, b""
        if (size := len(request.prefix)) > KEY_BYTES_MAX:
            raise InvalidOperation(f"prefix must be at most {KEY_BYTES_MAX:,} bytes, got {size:,}")
        (index, shards), partitions = request.shard, validator.topology.partitions
        if not 0 <= index < shards <= partitions:
            raise InvalidOperation(
                f"shard i of m needs 0 <= i < m <= {partitions:,}, which is the number of "
                f"partitions; got {index:,} of {shards:,}"
            )
        name = request.keyspace or DEFAULT_KEYSPACE
        if request.cursor:
            cursor, epoch = open_cursor(validator, request)
            require_epoch(validator.topology, epoch)
            if validator.topology.keyspace(name) is None:
                text = f"the cursor has expired, because keyspace {name!r} was dropped"
                raise InvalidOperation(text, ErrorCode.CURSOR_EXPIRED)
        wait_us = 1_000 * min(request.wait_ms, WAIT_MS_MAX)
        keyspace = validator.keyspace(name)
        scope = validator.scope(keyspace, region=request.region)
        return ChangesRequest(
            id=next(self._ids),
            keyspace=keyspace,
            cursor=cursor,
            deadline_us=validator.deadline(request.timeout_ms) + wait_us,
            prefix=request.prefix,
            shard=request.shard,
            snapshot=request.snapshot,
            limit=min(request.limit or PAGE_CHANGES, PAGE_CHANGES),
            wait_us=wait_us,
            region=scope.regions[0] if scope else "",
            is_region_named=bool(request.region),
        )


def _require_right(request: FeedRequest, principal: Principal) -> None:
    token = CALLER.set(principal)
    try:
        require(Role.READ, request.keyspace or DEFAULT_KEYSPACE, request.prefix)
    finally:
        CALLER.reset(token)
