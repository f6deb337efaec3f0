"""Keyspace handles: scans, collections, typed views and sessions."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from typing import Any

from kvclient._api.async_collection import AsyncCollection, AsyncTypedCollection
from kvclient._api.async_keys import AsyncKeys
from kvclient._api.async_typed import AsyncTypedKeys
from kvclient._api.mixins import AsyncRawAccess
from kvclient._calls import validation
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.entry_position import EntryPosition
from kvclient._calls.formats import JSON, TEXT, Format, T, decode_key
from kvclient._calls.scan_position import Watch
from kvclient._calls.validation import Key
from kvclient.results import Row
from kvproto import kv_pb2 as pb
from kvproto.expiry import stored_expiry


class AsyncKeyspace(AsyncKeys, AsyncRawAccess):
    """Gets and puts in one keyspace."""

    def collection(self, key: Key) -> AsyncCollection:
        """Return the keys that lie together, and in order, under one: `db.collection("room:7")`.

        It need not be made, and is there as long as anything is in it.
        """
        return AsyncCollection(self._connection, self._name, self._session, key)

    def as_text(self) -> AsyncTypedKeyspace[str]:
        """Return a view of this keyspace whose values are str, stored as UTF-8.

        The view shares the connection and the session, and making it sends no request.
        """
        return AsyncTypedKeyspace(self, TEXT)

    def as_json(self) -> AsyncTypedKeyspace[Any]:
        """Return a view of this keyspace whose values are Python objects, stored as JSON.

        The view shares the connection and the session, and making it sends no request.
        """
        return AsyncTypedKeyspace(self, JSON)

    def keys(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[bytes]:
        """Return all keys that begin with `prefix`, one by one: `async for key in db.keys()`.

        In no order that means anything, from r owners of each. One that is there all the while is
        told once; one that comes or goes meanwhile may be told. The time-out is that of each page.
        `cursor`: of an earlier listing of the same keys, which this one takes up.
        """
        asked = validation.listing(self._name, pb.LIST_KEYS, r, prefix=prefix)
        return self._keys_of(asked, None, cursor, timeout)

    def collections(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[bytes]:
        """Return the keys of all collections that have anything in them, as `keys` does."""
        asked = validation.listing(self._name, pb.LIST_COLLECTIONS, r, prefix=prefix)
        return self._keys_of(asked, None, cursor, timeout)

    def collection_rows(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[bytes, Row]]:
        """Return the entries of all collections, as pairs of collection name and row.

        The entries of one collection are adjacent and in order. A page holds entries of many
        collections, so this is much faster than listing many small collections one by one.

        Args:
            prefix: Only collections whose names begin with this are listed.
            cursor: From an earlier listing of the same collections, which this one continues.
            r: Replicas to read. Defaults to the keyspace's r.
            timeout: Seconds for each page.

        Raises:
            MultipleValues: During iteration, for an entry with siblings. Iteration can continue.
            KVError: During iteration, if a page cannot be read.
        """

        async def row(entry: pb.ListEntry) -> tuple[bytes, Row] | None:
            name = entry.collection
            value = await self.collection(name)._value_of(entry, timeout)  # noqa: SLF001
            if value is None:
                return None
            return name, Row(entry.key, value, stored_expiry(entry.expires_ms))

        asked = validation.listing(self._name, pb.LIST_COLLECTIONS, r, prefix=prefix)
        walk = EntryPosition(asked, cursor=cursor)
        return AsyncListing(walk, lambda page: self._connection.page(page, timeout), row)

    def items(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[bytes, bytes]]:
        """Return keys with their values, likewise.

        Raises, on the way: MultipleValues where the keyspace keeps concurrent values; the next one
        comes after that.
        """
        asked = validation.listing(self._name, pb.LIST_ITEMS, r, prefix=prefix)
        return self._items_of(asked, None, cursor, timeout)

    async def count(
        self,
        prefix: Key = b"",
        *,
        r: int | None = None,
        timeout: float | None = None,
        watch: Watch | None = None,
    ) -> int:
        """Return how many keys begin with `prefix`. Looks at each; `watch` is told how many there
        are so far, time and again."""
        asked = validation.listing(self._name, pb.LIST_COUNT, r, prefix=prefix)
        return await self._count_of(asked, timeout, watch)


class AsyncTypedKeyspace(AsyncTypedKeys[T]):
    """A keyspace whose values are text or JSON. Its `as_text` and `as_json` return one.

    Attributes:
        raw: The keyspace itself, for bytes and for calls such as `get_record`.
        count: The keyspace's `count` method.
    """

    def __init__(self, raw: AsyncKeyspace, value_format: Format[T]) -> None:
        super().__init__(raw, value_format)
        self.raw = raw
        self.count = raw.count

    def collection(self, key: Key) -> AsyncTypedCollection[T]:
        """Return a view of a collection, in the same format.

        Args:
            key: The name of the collection, which need not exist yet.

        Raises:
            InvalidRequest: The name is empty or too long.
        """
        return AsyncTypedCollection(self.raw.collection(key), self._format)

    def keys(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[str]:
        """List the keys, in no particular order.

        Args:
            prefix: List only the keys that begin with this.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            timeout: Seconds for each page.

        Returns:
            A one-pass iterator of keys as str.

        Raises:
            DecodeError: During iteration, if a key is not UTF-8. The listing can be continued.
            KVError: During iteration, if a page could not be read.
        """
        listing = self.raw.keys(prefix, cursor=cursor, r=r, timeout=timeout)
        return listing.decoded(decode_key, self._format.decode_siblings)

    def items(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[str, T]]:
        """List the keys with their values, in no particular order.

        Args:
            prefix: List only the keys that begin with this.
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
        listing = self.raw.items(prefix, cursor=cursor, r=r, timeout=timeout)
        return listing.decoded(self._format.decode_item, self._format.decode_siblings)

    def collections(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[str]:
        """List the collections that have entries, in no particular order.

        Args:
            prefix: List only the names that begin with this.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            timeout: Seconds for each page.

        Returns:
            A one-pass iterator of names as str.

        Raises:
            DecodeError: During iteration, if a key is not UTF-8. The listing can be continued.
            KVError: During iteration, if a page could not be read.
        """
        listing = self.raw.collections(prefix, cursor=cursor, r=r, timeout=timeout)
        return listing.decoded(decode_key, self._format.decode_siblings)


class AsyncSessionClient(AsyncKeyspace):
    """The interface of a session, over a connection that others may use too.

    AsyncClient is one; further ones are made by `start_session`. Nothing needs to be closed.
    """

    def keyspace(self, name: str) -> AsyncKeyspace:
        """Return the same interface on another keyspace; connection and session are shared."""
        return AsyncKeyspace(self._connection, name, self._session)

    def start_session(self, token: str | None = None) -> AsyncSessionClient:
        """Return the same interface over this connection, for a session of its own.

        For parts of a program that act for different users. It has seen nothing yet, or what a
        token of `session.export()` says.

        Raises: InvalidRequest if the token is damaged; if it is another cluster's, its calls do.
        """
        session = self._connection.new_session(token)
        return AsyncSessionClient(self._connection, self._name, session)
