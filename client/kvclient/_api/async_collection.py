"""AsyncCollection: keys that lie together and in order, for programs that have an event loop.

Laws: those of `collection`. Tests: tests/unit/client/api/test_collection.py.
Source: docs/client.md. Left out: item access, which cannot be awaited.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from kvclient._api.async_keys import AsyncKeys
from kvclient._api.async_typed import AsyncTypedKeys
from kvclient._calls import validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.batches import RANGE_DELETE_KEYS
from kvclient._calls.formats import JSON, TEXT, Format, T, decode_key
from kvclient._calls.scan_position import Watch
from kvclient._calls.validation import Key
from kvclient._sessions.session import Session
from kvproto import kv_pb2 as pb


class AsyncCollection(AsyncKeys):
    """The keys that lie together, and in order, under one key of a keyspace."""

    def __init__(
        self, connection: AsyncConnection, name: str, session: Session | None, key: Key
    ) -> None:
        super().__init__(connection, name, session)
        self._collection = validation.key_bytes(key)

    @property
    def key(self) -> bytes:
        """What it is called in its keyspace."""
        return self._collection

    def as_text(self) -> AsyncTypedCollection[str]:
        """Return a view of this collection whose values are str, stored as UTF-8.

        The view shares the connection and the session, and making it sends no request.
        """
        return AsyncTypedCollection(self, TEXT)

    def as_json(self) -> AsyncTypedCollection[Any]:
        """Return a view of this collection whose values are Python objects, stored as JSON.

        The view shares the connection and the session, and making it sends no request.
        """
        return AsyncTypedCollection(self, JSON)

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
        timeout: float | None = None,
    ) -> AsyncListing[tuple[bytes, bytes]]:
        """Return keys with their values from `start` on, before `end`, in order: of their bytes.

        None means no bound, and an empty `end` matches nothing.
        The last fifty: `async for key, value in room.range(reverse=True, limit=50)`. What is read
        is what is in the range. One that is there all the while is told once; one that comes or
        goes meanwhile may be told. The time-out is that of each page. `cursor`: of an earlier
        listing of the same range, which this one takes up.

        Raises, on the way: MultipleValues where the keyspace keeps concurrent values; the next one
        comes after that.
        """
        asked = self._asked(pb.LIST_ITEMS, r, prefix, (start, end), reverse=reverse)
        return self._items_of(asked, validation.row_limit(limit), cursor, timeout)

    def items(self, prefix: Key = b"") -> AsyncListing[tuple[bytes, bytes]]:
        """Return all keys with their values, in order; or those that begin with `prefix`.

        The first argument is a prefix here, but a start key in `range`, `keys`, `count` and
        `delete_range`. Pass it by keyword.
        """
        return self.range(prefix=prefix)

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
        timeout: float | None = None,
    ) -> AsyncListing[bytes]:
        """Return the keys of a range alone, as `range` does."""
        asked = self._asked(pb.LIST_KEYS, r, prefix, (start, end), reverse=reverse)
        return self._keys_of(asked, validation.row_limit(limit), cursor, timeout)

    async def count(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        r: int | None = None,
        timeout: float | None = None,
        watch: Watch | None = None,
    ) -> int:
        """Return how many keys are in a range. Looks at each; `watch` is told how many there are so
        far, time and again."""
        asked = self._asked(pb.LIST_COUNT, r, prefix, (start, end))
        return await self._count_of(asked, timeout, watch)

    async def delete_range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key = b"",
        w: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete the keys of a range, each for itself; return how many there were.

        None means no bound, and an empty `end` deletes nothing.
        What is put meanwhile may stay. After an error what was deleted is: ask again for the rest.
        The time-out is that of each thousand.

        Raises: PartialFailure with those of the last thousand.
        """
        deleted = 0
        listed = self.keys(start, end, prefix=prefix, timeout=timeout)
        while keys := await _next_batch(listed):
            deleted += len(await self.delete_many(keys, w=w, timeout=timeout))
        return deleted

    def _asked(
        self,
        what: pb.ListWhat.ValueType,
        r: int | None,
        prefix: Key,
        bounds: tuple[Key | None, Key | None],
        *,
        reverse: bool = False,
    ) -> pb.ListRequest:
        return validation.listing(
            self._name,
            what,
            r,
            collection=self._collection,
            prefix=prefix,
            bounds=bounds,
            is_reverse=reverse,
        )


class AsyncTypedCollection(AsyncTypedKeys[T]):
    """A collection whose values are text or JSON. Its `as_text` and `as_json` return one.

    Attributes:
        raw: The collection itself, for bytes and for calls such as `get_record`.
        count: The collection's `count` method.
        delete_range: The collection's `delete_range` method.
    """

    def __init__(self, raw: AsyncCollection, value_format: Format[T]) -> None:
        super().__init__(raw, value_format)
        self.raw = raw
        self.count = raw.count
        self.delete_range = raw.delete_range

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
        timeout: float | None = None,
    ) -> AsyncListing[tuple[str, T]]:
        """List the keys of a range with their values, in the order of the keys' bytes.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: List only the keys that begin with this.
            reverse: List the last key first.
            limit: The greatest number of rows. None means all.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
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
            timeout=timeout,
        )
        return listing.decoded(self._format.decode_item, self._format.decode_siblings)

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
        timeout: float | None = None,
    ) -> AsyncListing[str]:
        """List the keys of a range, in the order of their bytes.

        Args:
            start: The first key, inclusive. None means no bound.
            end: The end key, exclusive. None means no bound, and an empty key matches nothing.
            prefix: List only the keys that begin with this.
            reverse: List the last key first.
            limit: The greatest number of rows. None means all.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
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
            timeout=timeout,
        )
        return listing.decoded(decode_key, self._format.decode_siblings)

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


async def _next_batch(keys: AsyncIterator[bytes]) -> list[bytes]:
    """Return the next keys that `delete_range` deletes in one batch."""
    batch: list[bytes] = []
    while len(batch) < RANGE_DELETE_KEYS and (key := await anext(keys, None)) is not None:
        batch.append(key)
    return batch
