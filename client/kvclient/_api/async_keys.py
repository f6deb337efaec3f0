"""Gets and puts, for programs that have an event loop: of a keyspace's keys, or of those in a
collection.

Tests: tests/unit/client/api/test_async_client.py, test_collection.py.
Source: docs/client.md. Left out: item access, which cannot be awaited.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

from kvclient._api.async_counters import AsyncCounters
from kvclient._api.async_expiry import AsyncExpiry
from kvclient._api.mixins import AsyncItemAccess
from kvclient._base.ttl import TTL
from kvclient._calls import large_values, responses, validation
from kvclient._calls.async_scan_iterators import AsyncListing, is_whole
from kvclient._calls.batches import BatchResults
from kvclient._calls.scan_position import ScanPosition, Watch
from kvclient._calls.update_loop import Change, Merge, put_keeping_ttl, updated
from kvclient._calls.validation import Items, Key, Value
from kvclient.errors import MultipleValues
from kvclient.results import Record, Row, WriteResult
from kvproto import kv_pb2 as pb
from kvproto.expiry import stored_expiry


class AsyncKeys(AsyncCounters, AsyncExpiry, AsyncItemAccess):
    """Gets and puts of the keys in one place: a keyspace, or a collection in it."""

    async def get(
        self, key: Key, *, r: int | None = None, timeout: float | None = None
    ) -> bytes | None:
        """Return the value of a key, or None if it is absent.

        Raises: MultipleValues where the keyspace keeps concurrent values; KVError.
        """
        operation = validation.get(self._name, key, r, collection=self._collection)
        await self._connection.finish(operation, timeout, self._session)
        return responses.value_of(operation)

    async def get_record(
        self,
        key: Key,
        *,
        explain: bool = False,
        r: int | None = None,
        timeout: float | None = None,
    ) -> Record | None:
        """Return a key's value with its context; None if absent, unless it is to be explained."""
        operation = validation.get(self._name, key, r, explain=explain, collection=self._collection)
        await self._connection.finish(operation, timeout, self._session)
        return responses.record_of(operation)

    async def get_pieces(
        self, key: Key, *, r: int | None = None, timeout: float | None = None
    ) -> AsyncIterator[bytes] | None:
        """Return the value of a key piece by piece, however large it is; None if it is absent.

        Each piece has the time-out for itself. Raises: as get, also on the way.
        """
        operation = validation.get(self._name, key, r, collection=self._collection)
        await self._connection.finish(operation, timeout, self._session, as_stored=True)
        try:
            steps = large_values.pieces_of(operation, self._connection.topology)
        except MultipleValues:
            await self._connection.fill([operation], timeout)
            responses.value_of(operation)  # the same, with whole values
            raise
        return None if steps is None else self._taken(steps, timeout)

    async def _taken(
        self, steps: Iterable[large_values.Step], timeout: float | None
    ) -> AsyncIterator[bytes]:
        for step in steps:
            if isinstance(step, bytes):
                yield step
            else:
                await self._connection.finish_all_stored(step, timeout, None)

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        context: bytes | None = None,
        w: int | None = None,
        timeout: float | None = None,
    ) -> WriteResult:
        """Store a value, and return once w replicas have acknowledged it.

        A call that is cancelled may or may not have taken effect.

        Args:
            key: The key, as str or bytes.
            value: The value to store.
            ttl: Seconds or a timedelta until the value expires, `math.inf` for no expiry, or an
                `ExpiresAt`. Defaults to the keyspace's TTL, if any.
            keep_ttl: Keep the key's current expiry time, or its lack of one; `ttl` then applies
                only if the key is absent. The expiry is read first and is not locked, so a TTL
                that another client sets between the read and the write can be overwritten.
            context: From an earlier `get_record`. The write then replaces only the versions that
                the read returned; concurrent writes remain as siblings.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The write's context and timestamp, and the nodes that acknowledged it.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        operation = validation.put(
            self._name, key, value, w, ttl=ttl, context=context, collection=self._collection
        )
        if keep_ttl:
            steps = put_keeping_ttl(operation)
            await self._connection.finish_steps(steps, timeout, self._session, as_stored=True)
        else:
            await self._connection.finish(operation, timeout, self._session)
        return responses.write_of(operation, self._connection.names)

    async def delete(
        self,
        key: Key,
        *,
        context: bytes | None = None,
        w: int | None = None,
        timeout: float | None = None,
    ) -> WriteResult:
        """Delete a key; deleting an absent one is no error."""
        operation = validation.delete(
            self._name, key, w, context=context, collection=self._collection
        )
        await self._connection.finish(operation, timeout, self._session)
        return responses.write_of(operation, self._connection.names)

    async def update(
        self,
        key: Key,
        change: Change,
        *,
        merge: Merge,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bytes | None:
        """Change a key's value beside others who do, so that no change is lost; return what stands
        in the end.

        Args:
            key: whose.
            change: called once, with the value or None, returns the new one, or None to delete it.
            merge: makes one value of several that came about at once: what has all that they had.
            ttl: The TTL of the new value, as for `put`.
            keep_ttl: Keep the expiry time of the value that is changed; `ttl` then applies only if
                the key is absent. A merge of concurrent values gets the latest of their expiries.
                A `touch` between the read and the write is overwritten.
            timeout: for all of it, in seconds.

        Raises: Uncertain if it is changed and may stand beside another change; KVError.
        """
        steps = updated(
            self._name,
            key,
            change,
            merge=merge,
            ttl=ttl,
            keep_ttl=keep_ttl,
            collection=self._collection,
        )
        return await self._connection.finish_steps(steps, timeout, self._session)

    async def put_many(
        self,
        items: Items,
        *,
        ttl: TTL = None,
        w: int | None = None,
        timeout: float | None = None,
    ) -> list[WriteResult]:
        """Store many values. Each write succeeds or fails by itself.

        Args:
            items: A mapping, or an iterable of any length of `(key, value)` or `(key, value, ttl)`.
            ttl: The TTL of the items that have none of their own, or None as theirs; see `put`.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            timeout: Seconds for the whole batch. By default each key has the client's timeout,
                counted from when its turn comes.

        Returns:
            The result of each write, in the order of `items`.

        Raises:
            PartialFailure: Some writes failed. `results` has each key's result or error.
        """
        puts = validation.puts(self._name, items, w, ttl=ttl, collection=self._collection)
        results = BatchResults(lambda put: responses.write_of(put, self._connection.names))
        async for part in self._connection.finish_all(puts, timeout, self._session):
            results.take(part)
        return results.all()

    async def delete_many(
        self, keys: Iterable[Key], *, w: int | None = None, timeout: float | None = None
    ) -> list[WriteResult]:
        """Delete many keys. Each delete succeeds or fails by itself; an absent key is no error.

        Args:
            keys: An iterable of any length, such as a list or a generator (not an async one).
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            timeout: Seconds for the whole batch. By default each key has the client's timeout,
                counted from when its turn comes.

        Returns:
            The result of each delete, in the order of `keys`.

        Raises:
            PartialFailure: Some deletes failed. `results` has each key's result or error.
            TypeError: `keys` is a single key, or contains something that is not a key.
            InvalidRequest: A key is empty or too long, or `w` is out of range. After this error
                or a TypeError nothing was deleted, except earlier keys of an iterator.
        """
        deletes = validation.deletes(self._name, keys, w, collection=self._collection)
        results = BatchResults(lambda delete: responses.write_of(delete, self._connection.names))
        async for part in self._connection.finish_all(deletes, timeout, self._session):
            results.take(part)
        return results.all()

    async def get_many(
        self, keys: Iterable[Key], *, r: int | None = None, timeout: float | None = None
    ) -> list[bytes | None]:
        """Return the values of many keys, in their order; time-out and errors as of `put_many`."""
        gets = validation.gets(self._name, keys, r, collection=self._collection)
        results = BatchResults(responses.value_of)
        async for part in self._connection.finish_all(gets, timeout, self._session):
            results.take(part)
        return results.all()

    def rows(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[Row]:
        """Return keys with all that is needed to put them back, as `items` does."""

        async def row(entry: pb.ListEntry) -> Row | None:
            value = await self._value_of(entry, timeout)
            return None if value is None else Row(entry.key, value, stored_expiry(entry.expires_ms))

        asked = validation.listing(
            self._name, pb.LIST_ITEMS, r, prefix=prefix, collection=self._collection
        )
        walk = ScanPosition(asked, limit=None, cursor=cursor)
        return AsyncListing(walk, lambda page: self._connection.page(page, timeout), row)

    def _keys_of(
        self, asked: pb.ListRequest, limit: int | None, cursor: str | None, timeout: float | None
    ) -> AsyncListing[bytes]:
        """List keys alone."""

        async def name(entry: pb.ListEntry) -> bytes:
            return entry.key

        walk = ScanPosition(asked, limit=limit, cursor=cursor)
        return AsyncListing(walk, lambda page: self._connection.page(page, timeout), name)

    def _items_of(
        self, asked: pb.ListRequest, limit: int | None, cursor: str | None, timeout: float | None
    ) -> AsyncListing[tuple[bytes, bytes]]:
        """List keys with their values, as a get would tell them."""

        async def item(entry: pb.ListEntry) -> tuple[bytes, bytes] | None:
            value = await self._value_of(entry, timeout)
            return None if value is None else (entry.key, value)

        walk = ScanPosition(asked, limit=limit, cursor=cursor)
        return AsyncListing(walk, lambda page: self._connection.page(page, timeout), item)

    async def _value_of(self, entry: pb.ListEntry, timeout: float | None) -> bytes | None:
        if is_whole(entry):
            return entry.value
        try:
            return await self.get(entry.key, timeout=timeout)
        except MultipleValues as several:
            several.key = entry.key
            raise

    async def _count_of(
        self, asked: pb.ListRequest, timeout: float | None, watch: Watch | None
    ) -> int:
        """Count keys, page by page."""
        walk, counted = ScanPosition(asked, limit=None, cursor=None), 0
        while (page := walk.ask()) is not None:
            counted += walk.take(await self._connection.page(page, timeout))
            if watch is not None:
                watch(counted)
        return counted
