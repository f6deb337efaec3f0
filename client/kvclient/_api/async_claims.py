"""Takes entries from a collection that serves as a work queue.

Invariants:
- An entry is returned only to the caller whose conditional delete has removed it.
- None is returned only after a listing from the collection's first key has found no entry that this
  call has not tried.
- An entry is decoded before it is deleted, so one that cannot be decoded is not lost.
- An entry whose caller is cancelled is put back, unless its key has been written since.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from kvclient._api.async_keys import AsyncKeys
from kvclient._base.ttl import exact_expiry
from kvclient._calls import conditions, validation
from kvclient._calls.claim_cursors import WINDOW_BYTES, ClaimCursor, Item
from kvclient._calls.cleanups import giving_back, has_begun
from kvclient._calls.scan_position import ScanPosition
from kvclient._routing.conditional import ConditionalOperation
from kvclient.errors import ConditionFailed, InvalidRequest, MultipleValues, Uncertain
from kvclient.results import Claimed
from kvproto import kv_pb2 as pb
from kvproto.formats.conditional import Action
from kvproto.process.real_time import monotonic

Decode: TypeAlias = Callable[[tuple[bytes, bytes]], tuple[Any, Any]]
"""Converts an entry's key and value to the form in which the caller receives them."""


class AsyncClaims(AsyncKeys):
    """The implementation of `claim`, for collections and their typed views."""

    async def _claim(self, decode: Decode, timeout: float | None) -> Claimed[Any, Any] | None:
        validation.timeout_seconds(timeout, self._connection.timeout_s)
        tried: set[Item] = set()
        with self._connection.claim_cursors.borrow(self._name, self._collection) as cursor:
            cursor.rewind_if_due(monotonic())
            while item := cursor.take() or await self._list_on(cursor, tried, timeout):
                tried.add(item)
                try:
                    claimed = await self._try_to_claim(item, decode, timeout)
                except InvalidRequest as error:
                    message = f"the entry {item[0]!r} cannot be claimed: {error}"
                    raise InvalidRequest(message, replies=error.replies) from None
                if claimed is not None:
                    return claimed
                cursor.note_collision()
        return None

    async def _list_on(
        self, cursor: ClaimCursor, tried: set[Item], timeout: float | None
    ) -> Item | None:
        """List further entries, from the start if there are none, and return the one to try."""
        items = []
        if cursor.start is not None:
            items = await self._list_untried(cursor.start, cursor.window, tried, timeout)
            # The listing includes the last entry if that could not be claimed.
            items = [item for item in items if item[0] != cursor.start]
        if not items:
            began = monotonic()
            items = await self._list_untried(None, cursor.window, tried, timeout)
            cursor.note_listing_from_start(began, monotonic())
        cursor.fill(items)
        return cursor.take()

    async def _list_untried(
        self, start: bytes | None, count: int, tried: set[Item], timeout: float | None
    ) -> list[Item]:
        request = validation.listing(
            self._name, pb.LIST_ITEMS, None, collection=self._collection, bounds=(start, None)
        )

        async def item_of(entry: pb.ListEntry) -> Item | None:
            try:
                value = await self._value_of(entry, request, timeout)
            except MultipleValues as siblings:
                # Try the entry anyway, so that the node explains why it cannot be claimed.
                value = siblings.values[0]
            return None if value is None else (entry.key, value, entry.expires_ms)

        position = ScanPosition(request, limit=count + len(tried), cursor=None)
        listing = self._listing(position, timeout, item_of)
        items: list[Item] = []
        size = 0
        while size < WINDOW_BYTES or len(items) == 1:
            if (item := await anext(listing, None)) is None:
                break
            if item not in tried:
                items.append(item)
                size += len(item[0]) + len(item[1])
        return items

    async def _try_to_claim(
        self, item: Item, decode: Decode, timeout: float | None
    ) -> Claimed[Any, Any] | None:
        """Delete a listed entry and return it, or return None if it is gone."""
        key, value, _ = item
        # A large value is not sent back as the condition. Its version takes its place.
        if len(value) <= self._connection.bounds.bulk_bytes:
            try:
                return await self._take(item, decode, timeout, equals=value)
            except ConditionFailed as failure:
                if not failure.version:
                    return None
        latest = await self.get_latest(key, timeout=timeout)
        if latest is None:
            return None
        item = key, latest.value, latest.expires_ms
        try:
            return await self._take(item, decode, timeout, version=latest.version)
        except ConditionFailed:
            return None

    async def _take(
        self, item: Item, decode: Decode, timeout: float | None, **condition: Any
    ) -> Claimed[Any, Any]:
        """Delete an entry on a condition of `delete_if`, and return it."""
        entry = Claimed(*decode(item[:2]))
        request = conditions.request_for(Action.DELETE, **condition)
        operation = ConditionalOperation(self._name, self._full_name(item[0]), request)
        delete = partial(self._write_conditionally, operation, conditions.version_of)
        return await self._connection.cleanups.undoing(
            partial(self._remove, entry, decode, delete, timeout),
            partial(self._give_back, item, operation),
        )

    async def _give_back(self, item: Item, delete: ConditionalOperation) -> None:
        """Complete the delete of a cancelled claim, which may be on its way, and then undo it."""
        key, value, expires_ms = item
        with giving_back(self._name, delete.key), suppress(ConditionFailed):
            if await self._connection.call(partial(has_begun, delete), None, name="claim"):
                await self._resume(delete, conditions.version_of, None)
                await self.put_if(key, value, absent=True, ttl=exact_expiry(expires_ms))

    async def _remove(
        self,
        entry: Claimed[Any, Any],
        decode: Decode,
        delete: Callable[[float | None], Awaitable[int]],
        timeout: float | None,
    ) -> Claimed[Any, Any]:
        """Run an entry's conditional delete and return the entry, or add it to the Uncertain."""
        try:
            await delete(timeout)
        except Uncertain as error:
            error.entry = entry
            if error.resolver is not None:
                error.resolver = partial(self._resolve_claim, entry, decode, error.resolver)
            raise
        return entry

    async def _resolve_claim(
        self,
        entry: Claimed[Any, Any],
        decode: Decode,
        delete: Callable[[float | None], Awaitable[int]],
        timeout: float | None,
    ) -> Claimed[Any, Any] | None:
        try:
            return await self._remove(entry, decode, delete, timeout)
        except ConditionFailed:
            return await self._claim(decode, timeout)
