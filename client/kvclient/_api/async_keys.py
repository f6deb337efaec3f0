"""The reads, writes and batches that keyspaces and collections have in common."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import closing
from functools import partial
from typing import Never, TypeVar, overload

from kvclient._api.async_caching import AsyncCaching
from kvclient._api.async_counters import AsyncCounters
from kvclient._api.async_expiry import AsyncExpiry
from kvclient._api.async_modification import AsyncModifying
from kvclient._api.async_update_queue import AsyncUpdateTurn
from kvclient._api.mixins import AsyncItemAccess
from kvclient._base.advice import (
    explain_missing,
    hide_catch_alls,
    refuse_unnamed_pattern,
    wrong_call,
)
from kvclient._base.key_names import describe
from kvclient._base.sources import AsyncSource, async_chunks
from kvclient._base.ttl import TTL
from kvclient._calls import large_values, responses, validation
from kvclient._calls.async_connection_base import LEAST_S
from kvclient._calls.async_scan_iterators import AsyncListing, RowT, is_whole
from kvclient._calls.batches import BatchResults
from kvclient._calls.listed_values import replacing_value
from kvclient._calls.read_ahead import ReadAhead
from kvclient._calls.scan_position import ScanPosition, Watch
from kvclient._calls.update_loop import (
    Change,
    Merge,
    ResultT,
    merged_value,
    put_keeping_ttl,
    require_merged,
    updated,
)
from kvclient._calls.validation import Items, Key, Value
from kvclient._routing.operation import Operation
from kvclient.errors import MultipleValues, Uncertain, WrongType, unrepeatable
from kvclient.results import Record, Row, WriteResult
from kvproto import kv_pb2 as pb
from kvproto.formats.expiry import stored_expiry
from kvproto.process.real_time import monotonic

DefaultT = TypeVar("DefaultT")


class AsyncKeys(AsyncCaching, AsyncModifying, AsyncCounters, AsyncExpiry, AsyncItemAccess):
    """Reads and writes the keys of a keyspace or of a collection."""

    def __repr__(self) -> str:
        within = f" collection={self._collection!r}" if self._collection else ""
        where = self._connection.describe()
        return f"<{type(self).__name__} keyspace={self._name!r}{within} {where}>"

    @overload
    async def get(
        self,
        key: Key,
        default: None = None,
        *,
        merge: Merge | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> bytes | None: ...

    @overload
    async def get(
        self,
        key: Key,
        default: DefaultT,
        *,
        merge: Merge | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> bytes | DefaultT: ...

    async def get(
        self,
        key: Key,
        default: DefaultT | None = None,
        *,
        merge: Merge | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> bytes | DefaultT | None:
        """Read the value of a key.

        Args:
            key: The key, as str or bytes.
            default: The result if the key is absent.
            merge: Combines concurrent values, as for `update`. With it, the result includes every
                sibling instead of only the winner. Nothing is written.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The value, or `default` if the key is absent.

        Raises:
            MultipleValues: The key has siblings, in a keyspace with `resolve = "siblings"`, and
                `merge` was not given.
            KVError: The read failed.
        """
        operation = validation.get(
            self._name, key, r, consistency=consistency, collection=self._collection
        )
        await self._connection.finish(operation, timeout, self._session)
        value = responses.value_of(operation) if merge is None else merged_value(operation, merge)
        return default if value is None else value

    async def get_record(
        self,
        key: Key,
        *,
        explain: bool = False,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> Record | None:
        """Read a key's value together with its causal context and its siblings.

        Args:
            key: The key, as str or bytes.
            explain: Also report what each replica answered and which rule chose the result.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The record, or None if the key is absent. With `explain`, an absent key has a record
            too, whose `value` is None.

        Raises:
            KVError: The read failed.
        """
        operation = validation.get(
            self._name,
            key,
            r,
            consistency=consistency,
            explain=explain,
            collection=self._collection,
        )
        await self._connection.finish(operation, timeout, self._session)
        return responses.record_of(operation)

    async def get_pieces(
        self,
        key: Key,
        *,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[bytes] | None:
        """Read a value of any size in pieces, without holding all of it in memory.

        Args:
            key: The key, as str or bytes.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each read of pieces. Defaults to the client's timeout.

        Returns:
            An iterator of the value's pieces in order, or None if the key is absent.

        Raises:
            MultipleValues: The key has siblings, in a keyspace with `resolve = "siblings"`.
            Unavailable: During iteration, if the value was replaced meanwhile.
            CorruptData: During iteration, if a piece is missing or damaged.
            KVError: A read failed, at the call or during iteration.
        """
        operation = validation.get(
            self._name, key, r, consistency=consistency, collection=self._collection
        )
        await self._connection.finish(operation, timeout, self._session, as_stored=True)
        try:
            steps = large_values.pieces_of(operation, self._connection.topology)
        except MultipleValues:
            await self._connection.fill([operation], timeout)
            # This raises MultipleValues again, now that the chunked sibling values have been
            # assembled.
            responses.value_of(operation)
            raise
        return None if steps is None else self._connection.stream_pieces(steps, timeout)

    @hide_catch_alls
    async def put(  # noqa: D417 -- the catch-all parameters are hidden
        self,
        key: Key,
        value: Value,
        *extra: Never,
        ttl: TTL = None,
        keep_ttl: bool = False,
        context: bytes | None = None,
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
        **unknown: Never,
    ) -> WriteResult:
        """Store a value, and return once w replicas have acknowledged it.

        Args:
            key: The key, as str or bytes.
            value: The value, as bytes, bytearray or memoryview.
            ttl: Seconds or a timedelta until the value expires, `math.inf` for no expiry, or an
                `ExpiresAt`. Defaults to the keyspace's TTL, if any.
            keep_ttl: Keep the key's current expiry time, or its lack of one; `ttl` then applies
                only if the key is absent. The call reads the key first, so it needs the read right.
            context: From an earlier `get_record`. The write then replaces only the versions that
                the read returned; concurrent writes remain as siblings. This is not
                compare-and-set.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The write's context and timestamp, and the nodes that acknowledged it.

        Raises:
            InvalidRequest: An argument is invalid, such as a `timeout` of 300 s or more without a
                `ttl`.
            Uncertain: The write may have been applied. The error's `resolve` completes it.
            KVError: Any other failure. Nothing was written.
        """
        if extra or unknown:
            raise wrong_call("put", unknown)
        if timeout is not None and ttl is None and not keep_ttl:
            validation.refuse_timeout_as_ttl(timeout)
        operation = validation.put(
            self._name,
            key,
            value,
            w,
            consistency=consistency,
            ttl=ttl,
            context=context,
            collection=self._collection,
        )
        if keep_ttl:
            steps = put_keeping_ttl(operation)
            await self._connection.finish_steps(steps, timeout, self._session, as_stored=True)
        else:
            await self._connection.finish(operation, timeout, self._session)
        return self._connection.write_result(self._session, operation)

    @hide_catch_alls
    async def delete(  # noqa: D417 -- the catch-all parameter is hidden
        self,
        key: Key,
        *extra: Never,
        context: bytes | None = None,
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> WriteResult:
        """Delete a key, which may be absent. A collection of the same name is not affected.

        Args:
            key: The key, as str or bytes.
            context: From an earlier `get_record`. Only the versions that the read returned are then
                deleted; concurrent writes remain.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The tombstone's context and timestamp, and the nodes that acknowledged it. This does
            not say whether the key existed, so testing its truth raises TypeError.

        Raises:
            Uncertain: The delete may have been applied. The error's `resolve` completes it.
            KVError: Any other failure. Nothing was deleted.
        """
        if extra:
            raise wrong_call("delete")
        operation = validation.delete(
            self._name,
            key,
            w,
            consistency=consistency,
            context=context,
            collection=self._collection,
        )
        await self._connection.finish(operation, timeout, self._session)
        return self._connection.write_result(self._session, operation)

    @explain_missing("change")
    @explain_missing("merge")
    async def update(
        self,
        key: Key,
        change: Change,
        *,
        merge: Merge,
        r: int | None = None,
        ttl: TTL = None,
        keep_ttl: bool = False,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> bytes | None:
        """Change a value, and merge the result with concurrent changes so that none is lost.

        The client reads, and writes the changed value with the read's context. In any keyspace,
        that version stays a sibling of concurrent ones until it is merged, deleted, replaced or
        expired. The client then merges the siblings that it finds. Others can arrive later, so
        read the key with `get(key, merge=merge)`. This is not atomic, as `modify` is.

        Args:
            key: The key, as str or bytes.
            change: Called once with the value, or with None if the key is absent. Returns the new
                value, or `kvclient.DELETE` to delete the key. For an absent key, None changes
                nothing.
            merge: Combines concurrent values, given newest first. Every client must compute the
                same bytes from the same values.
            r: Replicas that must answer the read. Defaults to the keyspace's r. With 0, the update
                succeeds wherever a put does: if there is no read quorum, `change` gets whatever
                one node has, or None, and the result may lack other changes.
            ttl: A new TTL, as for `put`. With None, the key keeps its expiry, and a new key gets
                the keyspace's default TTL. A merge of concurrent values keeps their latest expiry.
                A `touch` that comes while `change` runs stays in effect.
            keep_ttl: Apply `ttl` only if the key is absent.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call. A client's updates of one key take turns, and by
                default each has the client's timeout, counted from its turn.

        Returns:
            The value that the key has in the end, or None if it is absent.

        Raises:
            Uncertain: The change may have been applied, and may still have siblings. The error's
                `resolve` completes it without calling `change` again.
            TypeError: `change` or `merge` returned None for a value, or returned a coroutine.
            KVError: Any other failure. Nothing was written.
        """
        if not callable(change):
            raise wrong_call("update")
        steps = updated(
            self._name,
            key,
            change,
            merge=merge,
            r=r,
            ttl=ttl,
            keep_ttl=keep_ttl,
            consistency=consistency,
            collection=self._collection,
            make_resolvable=partial(self._connection.make_resolvable, self._session),
        )
        name = (id(self._connection), self._name, self._collection, validation.key_bytes(key))
        try:
            with closing(AsyncUpdateTurn(name)) as turn:
                timeout_s, began = validation.timeout_seconds(timeout, math.inf), monotonic()
                await turn.wait(timeout_s / 2)
                left_s = timeout and max(LEAST_S, timeout_s - (monotonic() - began))
                return await self._connection.finish_steps(steps, left_s, self._session)
        except Uncertain as error:
            unrepeatable(error)
            raise

    async def put_many(
        self,
        items: Items | AsyncSource[tuple[Key, Value]],
        *,
        ttl: TTL = None,
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> list[WriteResult]:
        """Store many values. Each write succeeds or fails by itself.

        Args:
            items: A mapping, or an iterable of any length of `(key, value)` or `(key, value, ttl)`.
            ttl: The TTL of the items whose own TTL is missing or None; see `put`.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole batch. By default each key has the client's timeout,
                counted from when it is started.

        Returns:
            The result of each write, in the order of `items`.

        Raises:
            PartialFailure: Some writes failed, for example because a value is too large for the
                nodes. `results` has each key's result or error. Each Uncertain can be resolved.
            TypeError: A key or value has the wrong type.
            InvalidRequest: A key or TTL is invalid, or `w` is out of range. After this error or a
                TypeError nothing was written, except possibly earlier items of an iterator.
        """
        puts = partial(validation.puts, self._name, w=w, consistency=consistency, ttl=ttl)
        convert = partial(self._connection.write_result, self._session)
        return await self._batch(puts, items, convert, timeout)

    async def delete_many(
        self,
        keys: AsyncSource[Key],
        *,
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> list[WriteResult]:
        """Delete many keys. Each delete succeeds or fails by itself; an absent key is no error.

        Args:
            keys: An iterable of any length, such as a list or the result of `keys`.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole batch. By default each key has the client's timeout,
                counted from when it is started.

        Returns:
            The result of each delete, in the order of `keys`. Testing its truth raises TypeError.

        Raises:
            PartialFailure: Some deletes failed. `results` has each key's result or error. Each
                Uncertain can be resolved. A key that does not exist, but names a collection with
                entries, has a WrongType. The entries stay: use `collection(name).clear()`.
            TypeError: `keys` is a single key, or contains something that is not a key.
            InvalidRequest: A key is empty, too long or a pattern, as for `delete`, or `w` is out of
                range. After this error or a TypeError nothing was deleted, except earlier keys of
                an iterator.
        """
        deletes = partial(validation.deletes, self._name, w=w, consistency=consistency)
        convert = partial(self._connection.write_result, self._session)
        return responses.DeleteResults(await self._batch(deletes, keys, convert, timeout))

    async def get_many(
        self,
        keys: AsyncSource[Key],
        *,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> list[bytes | None]:
        """Read the values of many keys. Each read succeeds or fails by itself.

        Args:
            keys: An iterable of any length, such as a list or the result of `keys`.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole batch. By default each key has the client's timeout,
                counted from when it is started.

        Returns:
            The values in the order of `keys`, with None for each absent key.

        Raises:
            PartialFailure: Some reads failed. `results` has each key's value or error.
            TypeError: `keys` is a single key, or contains something that is not a key.
            InvalidRequest: A key is empty or too long, or `r` is out of range.
        """
        gets = partial(validation.gets, self._name, r=r, consistency=consistency)
        return await self._batch(gets, keys, responses.value_of, timeout)

    async def _batch(
        self,
        operations_of: Callable[..., Iterable[tuple[Key, Operation]]],
        source: object,
        convert: Callable[[Operation], ResultT],
        timeout: float | None,
    ) -> list[ResultT]:
        """Run the operations for a source's items. An explicit timeout is for all of them."""
        results = BatchResults(convert)
        ends_at = monotonic() + validation.timeout_seconds(timeout, self._connection.timeout_s)
        async for chunk in async_chunks(source):
            operations = operations_of(chunk, collection=self._collection)
            left_s = None if timeout is None else max(LEAST_S, ends_at - monotonic())
            async for part in self._connection.finish_all(operations, left_s, self._session):
                results.take(part)
        return results.all()

    @refuse_unnamed_pattern
    def rows(
        self,
        prefix: Key = b"",
        *,
        cursor: str | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> AsyncListing[Row]:
        """List the keys with their values and expiry times, for example to copy them.

        Args:
            prefix: Include only the keys that begin with this.
            cursor: The `cursor` of an earlier listing of the same keys, to continue it.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for each page. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of `Row`, in the same order as `items`.

        Raises:
            MultipleValues: During iteration, if a key has siblings that clients must merge, such as
                those of `update`. The listing can be continued with the next key.
            WrongType: During iteration, at a typed key such as a hash, which has no single value.
                The listing can be continued with the next key.
            InvalidRequest: An argument or the cursor is invalid.
            KVError: During iteration, if a page could not be read.
        """

        async def row(entry: pb.ListEntry) -> Row | None:
            value = await self._value_of(entry, request, timeout, is_copied=True)
            return None if value is None else Row(entry.key, value, stored_expiry(entry.expires_ms))

        request = validation.listing(
            self._name,
            pb.LIST_ITEMS,
            r,
            consistency=consistency,
            prefix=prefix,
            collection=self._collection,
        )
        request.with_typed_keys = True
        position = ScanPosition(request, limit=None, cursor=cursor)
        return self._listing(position, timeout, row)

    def _listing(
        self,
        position: ScanPosition,
        timeout: float | None,
        convert: Callable[[pb.ListEntry], Awaitable[RowT | None]],
    ) -> AsyncListing[RowT]:
        """Return the listing that fetches a scan's pages, and converts their entries to rows."""
        return AsyncListing(
            position, lambda page, ahead: self._connection.page(page, timeout, ahead), convert
        )

    def _keys_of(
        self, request: pb.ListRequest, limit: int | None, cursor: str | None, timeout: float | None
    ) -> AsyncListing[bytes]:
        """List keys without their values."""

        async def name(entry: pb.ListEntry) -> bytes:
            return entry.key

        position = ScanPosition(request, limit=limit, cursor=cursor)
        return self._listing(position, timeout, name)

    def _items_of(
        self, request: pb.ListRequest, limit: int | None, cursor: str | None, timeout: float | None
    ) -> AsyncListing[tuple[bytes, bytes]]:
        """List keys with the values that `get` would return."""

        async def item(entry: pb.ListEntry) -> tuple[bytes, bytes] | None:
            value = await self._value_of(entry, request, timeout)
            return None if value is None else (entry.key, value)

        request.with_typed_keys = True
        position = ScanPosition(request, limit=limit, cursor=cursor)
        return self._listing(position, timeout, item)

    async def _value_of(
        self,
        entry: pb.ListEntry,
        request: pb.ListRequest,
        timeout: float | None,
        *,
        is_copied: bool = False,
    ) -> bytes | None:
        """Return a listed key's value. A copy must not drop changes that `update` has kept."""
        if entry.type:
            raise _typed_key(entry.key)
        may_await_merge = is_copied and entry.confidence != pb.AGREED
        if is_whole(entry) and not may_await_merge:
            return entry.value
        level = request.consistency or None
        read = validation.get(
            self._name, entry.key, None, consistency=level, collection=self._collection
        )
        await self._connection.finish(read, timeout, self._session)
        try:
            value = responses.value_of(read)
            if is_copied:
                require_merged(read)
            if value is None and not self._collection:
                again = partial(replacing_value, self._name, entry.key)
                return await self._connection.call(again, timeout, name="get", keys=[entry.key])
        except MultipleValues as error:
            error.key, error.collection = entry.key, self._collection or None
            raise
        except WrongType as error:
            raise _typed_key(entry.key) from error
        return value

    async def _count_of(
        self, request: pb.ListRequest, timeout: float | None, watch: Watch | None
    ) -> int:
        """Count keys, in several partitions at once."""
        position, counted = ScanPosition(request, limit=None, cursor=None), 0
        ahead = ReadAhead()
        try:
            while (page := position.next_request()) is not None:
                counted += position.accept_page(await self._connection.page(page, timeout, ahead))
                if watch is not None:
                    watch(max(counted, ahead.counted))
        finally:
            ahead.is_abandoned = True
        return counted


def _typed_key(key: bytes) -> WrongType:
    error = WrongType(
        f"{describe(key)} is a typed key, such as a hash, so it has no single value to list: list "
        "db.key_types(), or view.raw.key_types(), and read each key with the calls for its type, "
        "or copy keys of every type with `kvnode export` and `kvnode import`. The listing can be "
        "continued with the next key"
    )
    error.key = key
    return error
