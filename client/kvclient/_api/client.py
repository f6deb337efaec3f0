"""Client: the client for programs without an event loop, safe to use from any of their threads.

Decides nothing about requests: makes them, waits for them and gives the answers back. Laws: a call
returns or raises, whatever becomes of the thread behind it; `close` is quiet, idempotent, and
happens by itself when the program ends.
Tests: tests/unit/client/api/test_client.py.
Source: docs/client.md.
Left out: coroutines; see AsyncClient.

Cost: a call wakes the shared thread and is woken by it, about 0.1 ms; from many threads at once
those wake-ups are shared, and `put_many` and `get_many` need one for all their keys.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import TracebackType
from typing import Any, Literal, Self

from kvclient._admin.admin_api import AdminApi
from kvclient._admin.convergence_api import ConvergenceApi
from kvclient._admin.users import Users
from kvclient._api.collection import Collection, TypedCollection
from kvclient._api.keys import Keys
from kvclient._api.typed import TypedKeys
from kvclient._calls import validation
from kvclient._calls.connection import Connection
from kvclient._calls.entry_position import EntryPosition
from kvclient._calls.formats import JSON, TEXT, Format, T, decode_key
from kvclient._calls.keyspace_view import (
    DEFAULT_TIMEOUT_S,
    STATUS_TIMEOUT_S,
    SessionOption,
    make_session,
)
from kvclient._calls.scan_iterators import Listing
from kvclient._calls.scan_position import Watch
from kvclient._calls.validation import Key
from kvclient._routing.router import Topology, parse_seeds
from kvclient._sessions.session import Session
from kvclient._transport.credentials import TLSOption, make_tls
from kvclient.bounds import BOUNDS, Bounds
from kvclient.results import Conflict, Metrics, Row, Status
from kvproto import kv_pb2 as pb
from kvproto.expiry import stored_expiry


class Keyspace(Keys):
    """Gets and puts in one keyspace."""

    def collection(self, key: Key) -> Collection:
        """Return the keys that lie together, and in order, under one: `db.collection("room:7")`.

        It need not be made, and is there as long as anything is in it.
        """
        return Collection(self._port, self._name, self._session, key)

    def as_text(self) -> TypedKeyspace[str]:
        """Return a view of this keyspace whose values are str, stored as UTF-8.

        The view shares the connection and the session, and making it sends no request.
        """
        return TypedKeyspace(self, TEXT)

    def as_json(self) -> TypedKeyspace[Any]:
        """Return a view of this keyspace whose values are Python objects, stored as JSON.

        The view shares the connection and the session, and making it sends no request.
        """
        return TypedKeyspace(self, JSON)

    def keys(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> Listing[bytes]:
        """Return all keys that begin with `prefix`, one by one: `for key in db.keys()`.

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
    ) -> Listing[bytes]:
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
    ) -> Listing[tuple[bytes, Row]]:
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

        def row(entry: pb.ListEntry) -> tuple[bytes, Row] | None:
            name = entry.collection
            value = self.collection(name)._value_of(entry, timeout)  # noqa: SLF001
            if value is None:
                return None
            return name, Row(entry.key, value, stored_expiry(entry.expires_ms))

        asked = validation.listing(self._name, pb.LIST_COLLECTIONS, r, prefix=prefix)
        walk = EntryPosition(asked, cursor=cursor)
        return Listing(walk, lambda page: self._port.page(page, timeout), row)

    def items(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> Listing[tuple[bytes, bytes]]:
        """Return keys with their values, likewise.

        Raises, on the way: MultipleValues where the keyspace keeps concurrent values; the next one
        comes after that.
        """
        asked = validation.listing(self._name, pb.LIST_ITEMS, r, prefix=prefix)
        return self._items_of(asked, None, cursor, timeout)

    def count(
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
        return self._count_of(asked, timeout, watch)


class TypedKeyspace(TypedKeys[T]):
    """A keyspace whose values are text or JSON. Its `as_text` and `as_json` return one.

    Attributes:
        raw: The keyspace itself, for bytes and for calls such as `get_record`.
        count: The keyspace's `count` method.
    """

    def __init__(self, raw: Keyspace, value_format: Format[T]) -> None:
        super().__init__(raw, value_format)
        self.raw = raw
        self.count = raw.count

    def collection(self, key: Key) -> TypedCollection[T]:
        """Return a view of a collection, in the same format.

        Args:
            key: The name of the collection, which need not exist yet.

        Raises:
            InvalidRequest: The name is empty or too long.
        """
        return TypedCollection(self.raw.collection(key), self._format)

    def keys(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> Listing[str]:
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
    ) -> Listing[tuple[str, T]]:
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
    ) -> Listing[str]:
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


class SessionClient(Keyspace):
    """The interface of a session, over a connection that others may use too.

    Client is one; further ones are made by `start_session`. Nothing needs to be closed.
    """

    def keyspace(self, name: str) -> Keyspace:
        """Return the same interface on another keyspace; connection and session are shared."""
        return Keyspace(self._port, name, self._session)

    def start_session(self, token: str | None = None) -> SessionClient:
        """Return the same interface over this connection, for a session of its own.

        For parts of a program that act for different users. It has seen nothing yet, or what a
        token of `session.export()` says.

        Raises: InvalidRequest if the token is damaged, or of another cluster.
        """
        self._port.require_open()
        session = Session(token, bounds=self._port.bounds)
        self._port.cluster.bind(session)
        return SessionClient(self._port, self._name, session)


class Client(SessionClient, ConvergenceApi, AdminApi, Users):
    """A client of one cluster.

    Args:
        seeds: "host:port", a comma list of them, or an iterable; the rest is discovered.
        keyspace: of the client's own methods.
        timeout: seconds for each call that names none, and for finding the cluster now.
        session: a token to resume, None for a new session, False for none.
        tls: of a cluster that speaks TLS: what nodes are shown, or a folder that `kvnode certs` has
            made. None: as KVNODE_CERTS says, else all is said in clear.
        user: who is calling: by the certificate in that folder, or by `password`; else as
            KVNODE_USER and KVNODE_PASSWORD say, or the administrator.
        password: theirs.

    Raises: Unavailable, saying what was tried, if no seed answers.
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
        validation.keyspace_name(keyspace)
        seen = make_session(session, bounds)
        port = Connection(
            parse_seeds(seeds),
            timeout_s=validation.timeout_seconds(timeout, DEFAULT_TIMEOUT_S),
            session=seen,
            bounds=bounds,
            tls=make_tls(tls, user, password),
        )
        super().__init__(port, keyspace, seen)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    @property
    def metrics(self) -> Metrics:
        """Counters since the client connected."""
        return self._port.cluster.engine.metrics

    @property
    def topology(self) -> Topology:
        """The members and the order in which they are asked."""
        return self._port.cluster.topology

    def status(self, *, timeout: float = STATUS_TIMEOUT_S) -> dict[str, Status | None]:
        """Return what each node says about itself; None for one that does not answer."""
        timeout_s = self._port.opened(validation.timeout_seconds(timeout, STATUS_TIMEOUT_S))
        return self._port.thread.call(self._port.cluster.status(timeout_s))

    def conflicts(
        self,
        keyspace: str | None = None,
        *,
        state: Literal["open", "settled"] | None = None,
        timeout: float | None = None,
    ) -> list[Conflict]:
        """Return the keys with concurrent versions, of one keyspace or of all: those that are open,
        then those that were settled in the last days, unless one state is asked for.
        `timeout` applies to each page of a node's list."""
        timeout_s = self._port.opened(validation.timeout_seconds(timeout, self._port.timeout_s))
        return self._port.thread.call(
            self._port.cluster.conflicts(keyspace or "", state or "", timeout_s)
        )

    def close(self) -> None:
        """Disconnect. Calls of other threads end as at their deadline. Idempotent."""
        self._port.close()
