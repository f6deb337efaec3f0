"""AsyncClient: the client for programs that have an event loop.

Decides nothing about requests: makes them, waits for them and gives the answers back. Laws: a
cancelled call leaves nothing behind here (a put may have left: it is uncertain); all views share
one connection.
Tests: tests/unit/client/api/test_async_client.py.
Source: docs/client.md.
Left out: item access, which cannot be awaited.
"""

# ruff: noqa: ASYNC109 -- a time-out on every call is part of the interface
from __future__ import annotations

import asyncio
from collections.abc import Iterable
from types import TracebackType
from typing import Any, Literal, Self

from kvclient._admin.admin_api import AsyncAdminApi
from kvclient._admin.convergence_api import AsyncConvergenceApi
from kvclient._admin.users import AsyncUsers
from kvclient._api.async_collection import AsyncCollection, AsyncTypedCollection
from kvclient._api.async_keys import AsyncKeys
from kvclient._api.async_typed import AsyncTypedKeys
from kvclient._calls import validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.entry_position import EntryPosition
from kvclient._calls.formats import JSON, TEXT, Format, T, decode_key
from kvclient._calls.keyspace_view import (
    DEFAULT_TIMEOUT_S,
    STATUS_TIMEOUT_S,
    SessionOption,
    make_session,
)
from kvclient._calls.raw_keyspace import RawKeyspace
from kvclient._calls.scan_iterators import AsyncListing
from kvclient._calls.scan_position import Watch
from kvclient._calls.validation import Key
from kvclient._routing.router import Topology, parse_seeds
from kvclient._sessions.session import Session
from kvclient._transport.credentials import TLSOption, make_tls
from kvclient.bounds import BOUNDS, Bounds
from kvclient.results import Conflict, Metrics, Row, Status
from kvproto import kv_pb2 as pb
from kvproto.expiry import stored_expiry


class AsyncKeyspace(AsyncKeys):
    """Gets and puts in one keyspace."""

    def collection(self, key: Key) -> AsyncCollection:
        """Return the keys that lie together, and in order, under one: `db.collection("room:7")`.

        It need not be made, and is there as long as anything is in it.
        """
        return AsyncCollection(self._port, self._name, self._session, key)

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
        return AsyncListing(walk, lambda page: self._port.page(page, timeout), row)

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

    def stored(self) -> RawKeyspace:
        """Return the keyspace in the form in which it is stored: large values in parts."""
        return RawKeyspace(self._port, self._name)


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
        return AsyncKeyspace(self._port, name, self._session)

    def start_session(self, token: str | None = None) -> AsyncSessionClient:
        """Return the same interface over this connection, for a session of its own.

        For parts of a program that act for different users. It has seen nothing yet, or what a
        token of `session.export()` says.

        Raises: InvalidRequest if the token is damaged; if it is another cluster's, its calls do.
        """
        session = Session(token, bounds=self._port.bounds)
        return AsyncSessionClient(self._port, self._name, session)


class AsyncClient(AsyncSessionClient, AsyncConvergenceApi, AsyncAdminApi, AsyncUsers):
    """A client of one cluster, in the running event loop.

    Args:
        seeds: "host:port", a comma list of them, or an iterable; the rest is discovered.
        keyspace: of the client's own methods.
        timeout: seconds for each call that names none.
        session: a token to resume, None for a new session, False for none.
        tls: of a cluster that speaks TLS: what nodes are shown, or a folder that `kvnode certs` has
            made. None: as KVNODE_CERTS says, else all is said in clear.
        user: who is calling: by the certificate in that folder, or by `password`; else as
            KVNODE_USER and KVNODE_PASSWORD say, or the administrator.
        password: theirs.

    It connects at `async with`, or with its first call, within that call's time-out.
    """

    def __init__(
        self,
        seeds: str | Iterable[str],
        *,
        keyspace: str = "default",
        timeout: float = DEFAULT_TIMEOUT_S,
        session: SessionOption = None,
        bounds: Bounds = BOUNDS,
        tls: TLSOption = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        seen = make_session(session, bounds)
        port = AsyncConnection(
            parse_seeds(seeds),
            timeout_s=validation.timeout_seconds(timeout, DEFAULT_TIMEOUT_S),
            session=seen,
            bounds=bounds,
            tls=make_tls(tls, user, password),
        )
        super().__init__(port, keyspace, seen)

    async def __aenter__(self) -> Self:
        try:
            await self._port.connected(self._port.timeout_s)
        except asyncio.CancelledError:
            await self.close()  # it may just have connected, and nobody else will
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    @property
    def metrics(self) -> Metrics:
        """Counters since the client connected."""
        cluster = self._port.cluster
        return cluster.engine.metrics if cluster else Metrics()

    @property
    def topology(self) -> Topology:
        """The members and the order in which they are asked."""
        return self._port.topology

    async def status(self, *, timeout: float = STATUS_TIMEOUT_S) -> dict[str, Status | None]:
        """Return what each node says about itself; None for one that does not answer."""
        timeout_s = validation.timeout_seconds(timeout, STATUS_TIMEOUT_S)
        cluster, left_s = await self._port.connected(timeout_s)
        return await cluster.status(left_s)

    async def conflicts(
        self,
        keyspace: str | None = None,
        *,
        state: Literal["open", "settled"] | None = None,
        timeout: float | None = None,
    ) -> list[Conflict]:
        """Return the keys with concurrent versions, of one keyspace or of all: those that are open,
        then those that were settled in the last days, unless one state is asked for.
        `timeout` applies to each page of a node's list."""
        timeout_s = validation.timeout_seconds(timeout, self._port.timeout_s)
        cluster, left_s = await self._port.connected(timeout_s)
        return await cluster.conflicts(keyspace or "", state or "", left_s)

    async def close(self) -> None:
        """Disconnect. Calls under way end as at their deadline. Idempotent."""
        await self._port.close()
