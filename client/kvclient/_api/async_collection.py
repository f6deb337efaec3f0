"""Collections: ordered sets of keys that are stored together in one partition.

Each key in a collection has its own quorums, conflicts, session guarantees and expiry, like any
other key. It is distinct from a key of the same name outside the collection.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import closing
from functools import partial
from time import monotonic
from typing import Any

from kvclient._api.async_cache_miss import range_marker
from kvclient._api.async_claims import AsyncClaims
from kvclient._api.async_typed import AsyncTypedKeys
from kvclient._api.async_update_queue import AsyncUpdateTurn
from kvclient._api.mixins import AsyncCollectionAccess
from kvclient._base.advice import refuse_lone_bound, refuse_unnamed_pattern
from kvclient._calls import responses, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.batches import RANGE_DELETE_KEYS
from kvclient._calls.formats import JSON, TEXT, Format, T, codec_format, decode_key
from kvclient._calls.scan_position import ScanPosition, Watch
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvclient._sessions.session import Session
from kvclient.errors import KVError, Overloaded, PartialFailure, Uncertain, unrepeatable
from kvclient.results import Claimed
from kvproto import kv_pb2 as pb

_NOT_BEGUN = (
    "this call has waited for the client's other deletes of the same entries, which failed, and "
    "has deleted nothing: call it again"
)


class AsyncCollection(AsyncCollectionAccess, AsyncClaims):
    """A named set of keys in one partition, sorted by their bytes, that supports range scans.

    Get one from a keyspace's `collection` method. A scan returns a key that exists throughout the
    scan exactly once, and may or may not return a key that is written or deleted meanwhile.

    `keys`, `count` and `delete_range` raise TypeError for a single unnamed bound: pass `prefix=` or
    `start=`. With the blocking client, a collection is true if it has an entry.
    """

    def __init__(self, port: AsyncConnection, name: str, session: Session | None, key: Key) -> None:
        super().__init__(port, name, session)
        self._collection = validation.key_bytes(key)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return aiter(self.keys())

    @property
    def key(self) -> bytes:
        """The name of the collection."""
        return self._collection

    def as_text(self) -> AsyncTypedCollection[str]:
        """Return a view of this collection whose values are str, stored as UTF-8.

        Returns:
            A view that shares the connection and the session. Making it sends no request.
        """
        return AsyncTypedCollection(self, TEXT)

    def as_json(self) -> AsyncTypedCollection[Any]:
        """Return a view of this collection whose values are Python objects, stored as JSON.

        Returns:
            A view that shares the connection and the session. Making it sends no request.
        """
        return AsyncTypedCollection(self, JSON)

    def as_model(self, model: type[T]) -> AsyncTypedCollection[T]:
        """Return a view of this collection whose values are instances of a class, stored as JSON.

        Args:
            model: A dataclass, a pydantic model, or another type that pydantic can convert, such
                as `list[Order]`.

        Returns:
            A view that shares the connection and the session. Making it sends no request.

        Raises:
            TypeError: pydantic cannot convert the type.
            ImportError: pydantic, which the extra `models` installs, is missing.
        """
        from kvclient._calls.models import model_format  # noqa: PLC0415 -- it needs pydantic

        return AsyncTypedCollection(self, model_format(model))

    def as_codec(
        self, dumps: Callable[[T], bytes | str], loads: Callable[[bytes], T]
    ) -> AsyncTypedCollection[T]:
        """Return a view of this collection whose values are converted by your own functions.

        Args:
            dumps: Encodes a value, as `msgpack.packb` does. A str is stored as UTF-8.
            loads: Decodes the stored bytes. Any error that it raises becomes a DecodeError.

        Returns:
            A view that shares the connection and the session. Making it sends no request.

        Raises:
            TypeError: An argument is not callable.
        """
        return AsyncTypedCollection(self, codec_format(dumps, loads))

    def range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[bytes, bytes]]:
        """List the keys of a range with their values, in the order of the keys' bytes.

        Only the range is read. For example, `room.range(reverse=True, limit=50)` reads the last
        fifty keys.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: Include only the keys that begin with this.
            reverse: List the last key first. `start` is still the lower bound.
            limit: The maximum number of rows. None means all.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of `(key, value)` pairs.

        Raises:
            MultipleValues: During iteration, if a key has siblings. The listing can be continued
                with the next key.
            InvalidRequest: An argument or the cursor is invalid.
            KVError: During iteration, if a page could not be read.
        """
        request = self._scan_request(
            pb.LIST_ITEMS, r, prefix, (start, end), consistency=consistency, reverse=reverse
        )
        return self._items_of(request, validation.row_limit(limit), cursor, timeout)

    @refuse_unnamed_pattern
    def items(self, prefix: Key = b"") -> AsyncListing[tuple[bytes, bytes]]:
        """List the keys with their values, in the order of the keys' bytes.

        Args:
            prefix: Include only the keys that begin with this.

        Returns:
            A one-pass iterator of `(key, value)` pairs.

        Raises:
            MultipleValues: During iteration, if a key has siblings. The listing can be continued
                with the next key.
            KVError: During iteration, if a page could not be read.
        """
        return self.range(prefix=prefix)

    @refuse_lone_bound
    def keys(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[bytes]:
        """List the keys of a range without their values, in the order of their bytes.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: Include only the keys that begin with this.
            reverse: List the last key first. `start` is still the lower bound.
            limit: The maximum number of rows. None means all.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of keys.

        Raises:
            InvalidRequest: An argument or the cursor is invalid.
            KVError: During iteration, if a page could not be read.
        """
        request = self._scan_request(
            pb.LIST_KEYS, r, prefix, (start, end), consistency=consistency, reverse=reverse
        )
        return self._keys_of(request, validation.row_limit(limit), cursor, timeout)

    def _candidates(
        self, start: bytes, end: bytes, *, reverse: bool, limit: int, timeout: float | None
    ) -> AsyncListing[bytes]:
        """List the keys of a range that have an unexpired value on any replica of a read quorum.

        `keys` reads a key again if the replicas differ on it, and so can miss both a key that is
        being deleted and its replacement. This listing can include deleted keys instead.
        """
        request = self._scan_request(
            pb.LIST_KEYS, None, b"", (start, end), consistency=None, reverse=reverse
        )
        request.candidates = True
        return self._keys_of(request, limit, None, timeout)

    @refuse_lone_bound
    async def count(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
        watch: Watch | None = None,
    ) -> int:
        """Count the keys of a range by scanning it.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: Include only the keys that begin with this.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.
            watch: Called after each page with the number of keys counted so far.

        Returns:
            The number of keys.

        Raises:
            KVError: An argument is invalid, or a page could not be read.
        """
        request = self._scan_request(
            pb.LIST_COUNT, r, prefix, (start, end), consistency=consistency
        )
        return await self._count_of(request, timeout, watch)

    @refuse_lone_bound
    async def delete_range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete the keys of a range, by scanning it and deleting them in batches of 1,000.

        This is not atomic. A key that is written meanwhile may remain. After an error the keys that
        were deleted stay deleted; call it again to delete the rest. No result that `get_or_set` is
        computing for this collection is stored. A client's concurrent calls for the same range
        share their work, and one of them counts the keys.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: Delete only the keys that begin with this.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page and for each batch. Defaults to the client's timeout.

        Returns:
            The number of keys that were deleted.

        Raises:
            PartialFailure: Some deletes failed. `results` covers only the last batch.
            KVError: An argument is invalid, or another request failed.
        """
        validation.consistency_level(consistency, w)
        listing = self.keys(start, end, prefix=prefix, consistency=consistency, timeout=timeout)
        span = self._scan_request(pb.LIST_KEYS, None, prefix, (start, end), consistency=consistency)
        scope = span.SerializeToString(), w
        return await self._delete_in_turn(
            scope, self._invalidation(w, consistency), listing, timeout
        )

    async def clear(self, *, timeout: float | None = None) -> None:
        """Delete all entries, as `delete_range` does without bounds. This is not atomic.

        Args:
            timeout: Seconds for each page and for each batch. Defaults to the client's timeout.

        Raises:
            Uncertain: Some entries may be gone. The error's `resolve` deletes the others, but
                keeps the entries that have been put since this call began.
            KVError: Any other failure. Some entries may be gone; call it again to delete the rest.
        """
        await self._clear(0, timeout)

    async def _clear(self, began: int, timeout: float | None) -> None:
        """Delete all entries, except those with a timestamp above `began` if that is not 0."""

        async def older(entry: pb.ListEntry) -> bytes | None:
            return None if 0 < began < entry.timestamp else entry.key

        what = pb.LIST_ITEMS if began else pb.LIST_KEYS  # Only items have timestamps.
        request = self._scan_request(what, None, b"", (None, None), consistency=None)
        listing = self._listing(ScanPosition(request, limit=None, cursor=None), timeout, older)
        invalidation = self._invalidation(None, None)
        try:
            await self._delete_in_turn(began, invalidation, listing, timeout)
        except (Uncertain, PartialFailure) as error:
            if error.outcome != "uncertain":
                raise
            uncertain = unrepeatable(Uncertain(str(error), replies=error.replies))
            uncertain.resolver = partial(self._clear, began or invalidation.timestamp)
            raise uncertain from error

    def _invalidation(self, w: int | None, consistency: str | None) -> Operation:
        """Return the write that stops `get_or_set` from storing what it is computing."""
        marker = range_marker(self._collection)
        return validation.delete(
            self._name, marker.key, w, consistency=consistency, collection=marker.collection
        )

    async def _delete_in_turn(
        self, scope: Hashable, invalidation: Operation, listing: AsyncListing[bytes],
        timeout: float | None,
    ) -> int:  # fmt: skip
        """Run `_delete_all`, unless a concurrent call with the same `scope` does its work."""
        connection, began = self._connection, monotonic()
        timeout_s = validation.timeout_seconds(timeout, connection.timeout_s)
        name = id(connection), id(self._session), self._name, self._collection, scope, timeout_s
        with closing(AsyncUpdateTurn(name)) as turn:
            await turn.wait(math.inf, stall_s=connection.bounds.postponed_times * timeout_s)
            if turn.is_covered:
                return 0
            if turn.has_failed_cover and monotonic() - began > timeout_s:
                raise Overloaded(_NOT_BEGUN)
            try:
                deleted = await self._delete_all(turn, invalidation, listing, timeout)
            except KVError:
                turn.cover(has_succeeded=False)
                raise
            turn.cover(has_succeeded=True)
            return deleted

    async def _delete_all(
        self, turn: AsyncUpdateTurn, invalidation: Operation, listing: AsyncListing[bytes],
        timeout: float | None,
    ) -> int:  # fmt: skip
        """Run an invalidation, delete a listing's keys with its quorum, and return their number."""
        await self._connection.finish(invalidation, timeout, self._session)
        responses.require_answer(invalidation)
        w, level, deleted = invalidation.quorum or None, invalidation.consistency or None, 0
        try:
            while keys := await _next_batch(listing):
                await self.delete_many(keys, w=w, consistency=level, timeout=timeout)
                deleted += len(keys)
                turn.note_progress()
        except KVError as error:
            if deleted:
                error.outcome = "uncertain"
                error.args = (f"deleted only {deleted:,} entries, so repeat the call: {error}",)
            raise
        return deleted

    async def claim(self, *, timeout: float | None = None) -> Claimed[bytes, bytes] | None:
        """Remove one of the first entries and return it. Each entry goes to at most one caller.

        A single worker gets the entries in key order, except that it can take a few seconds to
        notice a new entry before its position. Concurrent workers get them roughly in that order.
        An entry is lost if its worker crashes. A call that is cancelled puts its entry back.

        Args:
            timeout: Seconds for each request. Defaults to the client's timeout.

        Returns:
            The entry's key and value, or None if the collection is empty.

        Raises:
            Uncertain: The error's `entry` may have been removed for this caller. The error's
                `resolve` returns that entry if so, and otherwise claims another one.
            InvalidRequest: The next entry is a counter, or has siblings that the caller must
                merge. It stays in the collection, and the next call continues after it.
            KVError: Any other failure. No entry was removed.
        """
        return await self._claim(lambda item: item, timeout)

    def _scan_request(
        self,
        what: pb.ListWhat.ValueType,
        r: int | None,
        prefix: Key,
        bounds: tuple[Key | None, Key | None],
        *,
        consistency: str | None,
        reverse: bool = False,
    ) -> pb.ListRequest:
        return validation.listing(
            self._name,
            what,
            r,
            consistency=consistency,
            collection=self._collection,
            prefix=prefix,
            bounds=bounds,
            is_reverse=reverse,
        )


class AsyncTypedCollection(AsyncCollectionAccess, AsyncTypedKeys[T]):
    """A typed view of a collection, from `as_text`, `as_json`, `as_model` or `as_codec`.

    Attributes:
        raw: The collection itself, for bytes and for calls such as `get_record`.
        count: The collection's `count` method.
        delete_range: The collection's `delete_range` method.
        clear: The collection's `clear` method.
    """

    def __init__(self, raw: AsyncCollection, value_format: Format[T]) -> None:
        super().__init__(raw, value_format)
        self.raw = raw
        self.count = raw.count
        self.delete_range = raw.delete_range
        self.clear = raw.clear

    def __aiter__(self) -> AsyncIterator[str]:
        return aiter(self.keys())

    def range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[str, T]]:
        """List the keys of a range with their values, in the order of the keys' bytes.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: List only the keys that begin with this.
            reverse: List the last key first. `start` is still the lower bound.
            limit: The greatest number of rows. None means all.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page.

        Returns:
            A one-pass iterator of keys as str, each with its decoded value.

        Raises:
            DecodeError: During iteration, if a key or value cannot be decoded.
            MultipleValues: During iteration, if a key has siblings. After either of these errors
                the listing can be continued with the next key.
            KVError: During iteration, if a page could not be read.
        """
        listing = self.raw.range(
            start,
            end,
            prefix=prefix,
            reverse=reverse,
            limit=limit,
            cursor=cursor,
            r=r,
            consistency=consistency,
            timeout=timeout,
        )
        return listing.decoded(self._format.decode_item, self._format.decode_siblings)

    @refuse_lone_bound
    def keys(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[str]:
        """List the keys of a range, in the order of their bytes.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: List only the keys that begin with this.
            reverse: List the last key first. `start` is still the lower bound.
            limit: The greatest number of rows. None means all.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page.

        Returns:
            A one-pass iterator of keys as str.

        Raises:
            DecodeError: During iteration, if a key is not UTF-8. The listing can be continued.
            KVError: During iteration, if a page could not be read.
        """
        listing = self.raw.keys(
            start,
            end,
            prefix=prefix,
            reverse=reverse,
            limit=limit,
            cursor=cursor,
            r=r,
            consistency=consistency,
            timeout=timeout,
        )
        return listing.decoded(decode_key, self._format.decode_siblings)

    @refuse_unnamed_pattern
    def items(self, prefix: Key = b"") -> AsyncListing[tuple[str, T]]:
        """List the keys with their values, in the order of the keys' bytes.

        Args:
            prefix: List only the keys that begin with this.

        Returns:
            A one-pass iterator of keys as str, each with its decoded value.

        Raises:
            DecodeError: During iteration, if a key or value cannot be decoded.
            MultipleValues: During iteration, if a key has siblings. After either of these errors
                the listing can be continued with the next key.
            KVError: During iteration, if a page could not be read.
        """
        return self.range(prefix=prefix)

    async def claim(self, *, timeout: float | None = None) -> Claimed[str, T] | None:
        """Remove one of the first entries and return it. Each entry goes to at most one caller.

        A single worker gets the entries in key order, except that it can take a few seconds to
        notice a new entry before its position. Concurrent workers get them roughly in that order.
        An entry is lost if its worker crashes. A call that is cancelled puts its entry back.

        Args:
            timeout: Seconds for each request. Defaults to the client's timeout.

        Returns:
            The entry's key as str and its decoded value, or None if the collection is empty.

        Raises:
            Uncertain: The error's `entry` may have been removed for this caller. The error's
                `resolve` returns that entry if so, and otherwise claims another one.
            DecodeError: The next entry cannot be decoded. It stays in the collection, and the next
                call continues after it.
            InvalidRequest: The next entry is a counter, or has siblings that the caller must
                merge. It stays in the collection, and the next call continues after it.
            KVError: Any other failure. No entry was removed.
        """
        return await self.raw._claim(self._format.decode_item, timeout)  # noqa: SLF001 -- its own view


async def _next_batch(keys: AsyncIterator[bytes]) -> list[bytes]:
    """Return the next keys that `delete_range` deletes in one batch."""
    batch: list[bytes] = []
    while len(batch) < RANGE_DELETE_KEYS and (key := await anext(keys, None)) is not None:
        batch.append(key)
    return batch
