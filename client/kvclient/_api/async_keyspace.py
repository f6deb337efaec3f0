"""Keyspace handles: scans, collections, tables, typed views and sessions."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any, Never, cast, overload

from kvclient._api.async_collection import AsyncCollection, AsyncTypedCollection
from kvclient._api.async_commands import AsyncCommands
from kvclient._api.async_feed import AsyncFeed
from kvclient._api.async_typed import AsyncTypedKeys
from kvclient._api.containers.async_handles import AsyncHandles
from kvclient._api.mixins import AsyncRawAccess
from kvclient._api.tables.async_store import AsyncScannedKeys
from kvclient._api.tables.async_table import AsyncTable
from kvclient._api.tables.definitions import Index
from kvclient._api.tables.own_indexes import OwnField
from kvclient._base.advice import hide_catch_alls, refuse_unnamed_pattern, wrong_call
from kvclient._calls import validation
from kvclient._calls.async_feed_reader import read_page
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.entry_position import EntryPosition
from kvclient._calls.feed_results import ChangePage, decode_page
from kvclient._calls.formats import JSON, JSON_OBJECT, TEXT, Format, T, codec_format, decode_key
from kvclient._calls.members import RAW, codec_of
from kvclient._calls.scan_position import ScanPosition, Watch
from kvclient._calls.validation import Key
from kvclient.results import Row
from kvproto import kv_pb2 as pb
from kvproto.formats.expiry import stored_expiry


class AsyncKeyspace(
    AsyncScannedKeys,
    AsyncCommands,
    AsyncHandles[bytes, bytes],
    AsyncFeed[bytes, bytes],
    AsyncRawAccess,
):
    """Reads, writes and scans the keys of one keyspace.

    A scan reads r replicas of each partition. It returns a key that exists throughout the scan
    exactly once, and may or may not return a key that is written or deleted meanwhile.
    """

    _codec = RAW

    @property
    def _commands(self) -> AsyncCommands:
        return self

    async def _read_changes(
        self, request: pb.ChangesRequest, timeout: float | None
    ) -> ChangePage[bytes, bytes]:
        return await read_page(self._connection, request, timeout)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return aiter(self.keys())

    def collection(self, key: Key) -> AsyncCollection:
        """Return a collection: a named, ordered set of keys that are stored in one partition.

        A collection does not have to be created. It exists as long as it contains a key.

        Args:
            key: The name of the collection, such as "room:7".

        Returns:
            A handle that shares the connection and the session. Making it sends no request.

        Raises:
            InvalidRequest: The name is empty or too long.
        """
        return AsyncCollection(self._connection, self._name, self._session, key)

    @overload
    def table(
        self, name: str, model: None = None, *, indexes: Mapping[str, Index] | None = None
    ) -> AsyncTable[Any]: ...

    @overload
    def table(
        self, name: str, model: type[T], *, indexes: Mapping[str, Index] | None = None
    ) -> AsyncTable[T]: ...

    def table(
        self, name: str, model: type[T] | None = None, *, indexes: Mapping[str, Index] | None = None
    ) -> AsyncTable[Any]:
        """Return a table: records that can be found by their fields.

        A table does not have to be created. Its first write or query stores the declarations of
        the indexes. If it already has records, a new index needs one call of `build_indexes`.

        Args:
            name: Up to 64 letters, digits, `_`, `-` or `.`. A record's key is `NAME:ID`.
            model: The class of the records, as for `as_model`. Without one, they are dicts.
            indexes: An `Index` for each name that `find` is to take.

        Returns:
            A handle that shares the connection and the session. Making it sends no request.

        Raises:
            TypeError: pydantic cannot convert the model, or it has no such field as an index names.
            InvalidRequest: The name of the table or of an index is invalid.
        """
        if model is None:
            return AsyncTable(self, name, JSON_OBJECT, indexes, OwnField.untyped)
        value_format = self.as_model(model)._format  # noqa: SLF001 -- its own view
        from kvclient._api.tables.model_hooks import own_field  # noqa: PLC0415 -- it needs pydantic

        return AsyncTable(self, name, value_format, indexes, partial(own_field, cast("Any", model)))

    def as_text(self) -> AsyncTypedKeyspace[str]:
        """Return a view of this keyspace whose values are str, stored as UTF-8.

        Returns:
            A view that shares the connection and the session. Making it sends no request.
        """
        return AsyncTypedKeyspace(self, TEXT)

    def as_json(self) -> AsyncTypedKeyspace[Any]:
        """Return a view of this keyspace whose values are Python objects, stored as JSON.

        Returns:
            A view that shares the connection and the session. Making it sends no request.
        """
        return AsyncTypedKeyspace(self, JSON)

    def as_model(self, model: type[T]) -> AsyncTypedKeyspace[T]:
        """Return a view of this keyspace whose values are instances of a class, stored as JSON.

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

        return AsyncTypedKeyspace(self, model_format(model))

    def as_codec(
        self, dumps: Callable[[T], bytes | str], loads: Callable[[bytes], T]
    ) -> AsyncTypedKeyspace[T]:
        """Return a view of this keyspace whose values are converted by your own functions.

        Args:
            dumps: Encodes a value, as `msgpack.packb` does. A str is stored as UTF-8.
            loads: Decodes the stored bytes. Any error that it raises becomes a DecodeError.

        Returns:
            A view that shares the connection and the session. Making it sends no request.

        Raises:
            TypeError: An argument is not callable.
        """
        return AsyncTypedKeyspace(self, codec_format(dumps, loads))

    @refuse_unnamed_pattern
    @hide_catch_alls
    def keys(  # noqa: D417 -- the catch-all parameter is hidden
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
        **unknown: Never,
    ) -> AsyncListing[bytes]:
        """List the keys, in no particular order: `async for key in db.keys()`.

        Args:
            prefix: Include only the keys that begin with this.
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
        if unknown:
            raise wrong_call("keys", unknown)
        request = validation.listing(
            self._name, pb.LIST_KEYS, r, consistency=consistency, prefix=prefix
        )
        return self._keys_of(request, None, cursor, timeout)

    @refuse_unnamed_pattern
    def key_types(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[bytes, str]]:
        """List the keys as `keys` does, each with its type.

        Args:
            prefix: Include only the keys that begin with this.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of keys, each with "value", "hash", "set", "sorted_set", "list",
            "stream" or "hyperloglog". A counter is a "value".

        Raises:
            InvalidRequest: An argument or the cursor is invalid.
            KVError: During iteration, if a page could not be read.
        """

        async def with_type(entry: pb.ListEntry) -> tuple[bytes, str]:
            return entry.key, entry.type or "value"

        request = validation.listing(
            self._name, pb.LIST_KEYS, r, consistency=consistency, prefix=prefix
        )
        position = ScanPosition(request, limit=None, cursor=cursor)
        return self._listing(position, timeout, with_type)

    @refuse_unnamed_pattern
    def collections(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[bytes]:
        """List the collections that have entries, in no particular order.

        Args:
            prefix: Include only the names that begin with this.
            cursor: The `cursor` of an earlier listing of the same collections, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of collection names.

        Raises:
            InvalidRequest: An argument or the cursor is invalid.
            KVError: During iteration, if a page could not be read.
        """
        request = validation.listing(
            self._name, pb.LIST_COLLECTIONS, r, consistency=consistency, prefix=prefix
        )
        return self._keys_of(request, None, cursor, timeout)

    @refuse_unnamed_pattern
    def collection_rows(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[bytes, Row]]:
        """List the entries of all collections.

        The entries of one collection are adjacent and in order. A page holds entries of many
        collections, so this is much faster than listing many small collections one by one.

        Args:
            prefix: Include only the collections whose names begin with this.
            cursor: The `cursor` of an earlier listing of the same collections, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of pairs of collection name and `Row`.

        Raises:
            MultipleValues: During iteration, if a key has siblings that clients must merge, such as
                those of `update`. The listing can be continued with the next key.
            InvalidRequest: An argument or the cursor is invalid.
            KVError: During iteration, if a page could not be read.
        """

        async def row(entry: pb.ListEntry) -> tuple[bytes, Row] | None:
            name = entry.collection
            within = self.collection(name)
            value = await within._value_of(entry, request, timeout, is_copied=True)  # noqa: SLF001
            if value is None:
                return None
            return name, Row(entry.key, value, stored_expiry(entry.expires_ms))

        request = validation.listing(
            self._name, pb.LIST_COLLECTIONS, r, consistency=consistency, prefix=prefix
        )
        position = EntryPosition(request, limit=None, cursor=cursor)
        return self._listing(position, timeout, row)

    @refuse_unnamed_pattern
    def items(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[bytes, bytes]]:
        """List the keys with their values, in no particular order.

        Args:
            prefix: Include only the keys that begin with this.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of `(key, value)` pairs.

        Raises:
            WrongType: During iteration, at a typed key such as a hash, which has no single value.
            MultipleValues: During iteration, if a key has siblings. After either of these errors
                the listing can be continued with the next key.
            InvalidRequest: An argument or the cursor is invalid.
            KVError: During iteration, if a page could not be read.
        """
        request = validation.listing(
            self._name, pb.LIST_ITEMS, r, consistency=consistency, prefix=prefix
        )
        return self._items_of(request, None, cursor, timeout)

    @refuse_unnamed_pattern
    async def count(
        self,
        prefix: Key = b"",
        *,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
        watch: Watch | None = None,
    ) -> int:
        """Count the keys by scanning the keyspace.

        Args:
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
        request = validation.listing(
            self._name, pb.LIST_COUNT, r, consistency=consistency, prefix=prefix
        )
        return await self._count_of(request, timeout, watch)


class AsyncTypedKeyspace(AsyncTypedKeys[T], AsyncHandles[str, T], AsyncFeed[str, T]):
    """A typed view of a keyspace, from `as_text`, `as_json`, `as_model` or `as_codec`.

    Attributes:
        raw: The keyspace itself, for bytes and for calls such as `get_record`.
        count: The keyspace's `count` method.
    """

    def __init__(self, raw: AsyncKeyspace, value_format: Format[T]) -> None:
        super().__init__(raw, value_format)
        self.raw = raw
        self._name = raw.name
        self.count = raw.count
        self._codec = codec_of(value_format)

    def __aiter__(self) -> AsyncIterator[str]:
        return aiter(self.keys())

    @property
    def _commands(self) -> AsyncCommands:
        return self.raw

    async def _read_changes(
        self, request: pb.ChangesRequest, timeout: float | None
    ) -> ChangePage[str, T]:
        page = await self.raw._read_changes(request, timeout)  # noqa: SLF001
        return decode_page(page, self._format)

    def collection(self, key: Key) -> AsyncTypedCollection[T]:
        """Return a view of a collection, in the same format.

        Args:
            key: The name of the collection, which need not exist yet.

        Returns:
            A view that shares the connection and the session. Making it sends no request.

        Raises:
            InvalidRequest: The name is empty or too long.
        """
        return AsyncTypedCollection(self.raw.collection(key), self._format)

    @refuse_unnamed_pattern
    @hide_catch_alls
    def keys(  # noqa: D417 -- the catch-all parameter is hidden
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
        **unknown: Never,
    ) -> AsyncListing[str]:
        """List the keys, in no particular order.

        Args:
            prefix: List only the keys that begin with this.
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
        if unknown:
            raise wrong_call("keys", unknown)
        listing = self.raw.keys(
            prefix=prefix, cursor=cursor, r=r, consistency=consistency, timeout=timeout
        )
        return listing.decoded(decode_key, self._format.decode_siblings)

    @refuse_unnamed_pattern
    def items(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[tuple[str, T]]:
        """List the keys with their values, in no particular order.

        Args:
            prefix: List only the keys that begin with this.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page.

        Returns:
            A one-pass iterator of keys as str, each with its decoded value.

        Raises:
            DecodeError: During iteration, if a key or value cannot be decoded.
            WrongType: During iteration, at a typed key such as a hash, which has no single value.
            MultipleValues: During iteration, if a key has siblings. After any of these errors the
                listing can be continued with the next key.
            KVError: During iteration, if a page could not be read.
        """
        listing = self.raw.items(
            prefix=prefix, cursor=cursor, r=r, consistency=consistency, timeout=timeout
        )
        return listing.decoded(self._format.decode_item, self._format.decode_siblings)

    @refuse_unnamed_pattern
    def collections(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[str]:
        """List the collections that have entries, in no particular order.

        Args:
            prefix: List only the names that begin with this.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page.

        Returns:
            A one-pass iterator of names as str.

        Raises:
            DecodeError: During iteration, if a key is not UTF-8. The listing can be continued.
            KVError: During iteration, if a page could not be read.
        """
        listing = self.raw.collections(
            prefix=prefix, cursor=cursor, r=r, consistency=consistency, timeout=timeout
        )
        return listing.decoded(decode_key, self._format.decode_siblings)


class AsyncSessionClient(AsyncKeyspace):
    """A session with read-your-writes and monotonic reads, on a connection that may be shared.

    Every AsyncClient is itself a session, and `start_session` creates additional sessions. Those do
    not need to be closed.
    """

    def keyspace(self, name: str) -> AsyncKeyspace:
        """Return a handle for another keyspace.

        Args:
            name: The keyspace's name. Whether it exists is checked by the first read or write.

        Returns:
            A handle that shares the connection and the session. Making it sends no request.

        Raises:
            InvalidRequest: The name is empty or too long.
        """
        return AsyncKeyspace(self._connection, name, self._session)

    def start_session(self, token: str | None = None) -> AsyncSessionClient:
        """Start a separate session on this connection, for example for one user of a server.

        Args:
            token: A token from `session.export()`, to resume that session. Without one, the session
                is new.

        Returns:
            A handle for the same keyspace that uses the new session. Making it sends no request.

        Raises:
            InvalidRequest: The token is damaged or belongs to another cluster. With asyncio, a
                token of another cluster is detected only by the session's calls.
        """
        session = self._connection.new_session(token)
        return AsyncSessionClient(self._connection, self._name, session)
