"""Methods that only one of the two clients has.

Each mixin has a sync and an async version. The async API inherits from the async version, so the
sync API that is generated from it inherits from the sync version.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Generic

from kvclient._base.advice import Advice, AsyncAdvice, refusal
from kvclient._calls import responses, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.commands import only_reply, request_of
from kvclient._calls.connection import Connection
from kvclient._calls.formats import Format, T
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.own_records import OwnRecords
from kvclient._calls.pipeline import Pipeline
from kvclient._calls.raw_keyspace import RawKeyspace
from kvclient._calls.validation import Key, Value
from kvclient._routing.kinds import PEEK
from kvclient.errors import DecodeError, WrongType


class ItemAccess(KeyspaceView[Connection], Advice):
    """Adds `db[key]`, `db[key] = value`, `del db[key]` and `key in db`."""

    get: Callable[..., bytes | None]
    put: Callable[..., object]
    delete: Callable[..., object]

    def __getitem__(self, key: Key) -> bytes:
        value = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key: Key, value: Value) -> None:
        self.put(key, value)

    def __delitem__(self, key: Key) -> None:
        # Unlike a dict, raise no KeyError for an absent key: checking would cost a read, whose
        # result could be stale.
        self.delete(key)

    def __contains__(self, key: object) -> bool:
        if not isinstance(key, str | bytes):
            return False
        operation = validation.get(self._name, key, None, collection=self._collection)
        operation.kind = PEEK
        self._connection.finish(operation, None, self._session)
        if not isinstance(operation.error, WrongType):
            return responses.is_found(operation)
        # Only a command can see whether a typed key still has members.
        pipeline = Pipeline(request_of(self._name, [("EXISTS", key)]), repeat_writes=False)
        return bool(only_reply(self._connection.run_pipeline(pipeline, None)))


class AsyncItemAccess(AsyncAdvice):
    """Empty async counterpart of `ItemAccess`: `db[key] = value`, `del` and `in` cannot be
    awaited.
    """


class TypedItemAccess(Advice, Generic[T]):
    """Adds dict-style access (`view[key]`, `del`, `in`) to a typed view."""

    _raw: ItemAccess
    _format: Format[T]
    put: Callable[..., object]

    def __getitem__(self, key: Key) -> T:
        with self._format.decoding_siblings(key):
            stored = self._raw[key]
        return self._format.decode(key, stored)

    def __setitem__(self, key: Key, value: T) -> None:
        self.put(key, value)

    def __delitem__(self, key: Key) -> None:
        del self._raw[key]

    def __contains__(self, key: object) -> bool:
        return key in self._raw


class AsyncTypedItemAccess(AsyncAdvice, Generic[T]):
    """Empty async counterpart of `TypedItemAccess`: `view[key] = value`, `del` and `in` cannot be
    awaited.
    """


class CollectionAccess:
    """Makes a collection or its view true if it has an entry, which takes one read."""

    keys: Callable[..., Iterator[object]]

    def __bool__(self) -> bool:
        try:
            return next(self.keys(limit=1), None) is not None
        except DecodeError:  # A view has found a key that is not text.
            return True


class AsyncCollectionAccess:
    """Async counterpart of `CollectionAccess`, which only explains the truth test."""

    if not TYPE_CHECKING:
        __bool__ = refusal(
            "a truth test cannot be awaited: use `await x.count()`, or read x.keys(limit=1)"
        )


class RawAccess(KeyspaceView[Connection]):
    """Adds the only raw access that the CLI needs with the sync client."""

    def _own_record(self, key: bytes, timeout: float) -> bytes | None:
        """Return the record that is stored under a key itself, as `OwnRecords.read` does."""
        read = partial(OwnRecords(self._name).read, key)
        return self._connection.call(read, timeout, name="get", keys=[key])


class AsyncRawAccess(KeyspaceView[AsyncConnection]):
    """Adds `stored()`, which reads and writes a keyspace's bytes exactly as the nodes store
    them.
    """

    def stored(self) -> RawKeyspace:
        """Return raw access to the keyspace, which the CLI uses for backups and large files.

        Returns:
            A handle that does not assemble large values from their parts.
        """
        return RawKeyspace(self._connection, self._name)
