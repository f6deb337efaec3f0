"""The public handle of a table. It validates arguments and converts records."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Generic, overload

from kvclient._api.async_typed import AsyncTypedKeys
from kvclient._api.tables.async_build import AsyncBuild, BuildWatch
from kvclient._api.tables.async_indexer import AsyncIndexer
from kvclient._api.tables.async_query import AsyncQuery
from kvclient._api.tables.async_store import AsyncScannedKeys, AsyncTableStore, is_no_record
from kvclient._api.tables.async_writes import (
    BATCH_RECORDS,
    AsyncRecordModification,
    Replacement,
    single_write,
    write_batch,
)
from kvclient._api.tables.definitions import Index, is_record
from kvclient._api.tables.layout import Layout, id_bytes
from kvclient._api.tables.model_view import ModelView
from kvclient._api.tables.own_indexes import QUERY_OPTIONS, OwnField, own_indexes
from kvclient._api.tables.selection import Selection
from kvclient._base.background import AsyncModifier
from kvclient._base.sources import AsyncSource, async_chunks, async_collected
from kvclient._base.ttl import TTL
from kvclient._calls import conditions, validation
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.batches import STUCK
from kvclient._calls.formats import BYTES, Format, T
from kvclient.errors import InvalidRequest, KVError, PartialFailure, Unavailable
from kvclient.results import BuildProgress
from kvproto.process.real_time import monotonic


class AsyncTable(Generic[T]):
    """Records that can be found by their fields. Get one from a keyspace's `table` method.

    A record is an ordinary JSON value under the key `NAME:ID`. Once a write has returned, every
    query finds the record under each of its values. Every write is conditional, so it needs a
    majority of the record's replicas.
    """

    def __init__(
        self,
        db: AsyncScannedKeys,
        name: str,
        value_format: Format[T],
        indexes: Mapping[str, Index] | None,
        field_of: Callable[[str], OwnField],
    ) -> None:
        self._db, self._format = db, value_format
        self._view = AsyncTypedKeys(db, value_format)
        self._layout = Layout(name)
        self._indexes = own_indexes({} if indexes is None else indexes, field_of)
        self._declares_indexes = indexes is not None
        model = ModelView(value_format, [*self._indexes.values()])
        self._indexer = AsyncIndexer(AsyncTableStore(db, self._layout), model)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} of {self._db!r}>"

    @property
    def name(self) -> str:
        """The table's name."""
        return self._layout.table

    def _key(self, record_id: str) -> bytes:
        return self._layout.record(id_bytes(record_id))

    @overload
    async def get(
        self, record_id: str, default: None = None, *, timeout: float | None = None
    ) -> T | None: ...

    @overload
    async def get(self, record_id: str, default: T, *, timeout: float | None = None) -> T: ...

    async def get(
        self, record_id: str, default: T | None = None, *, timeout: float | None = None
    ) -> T | None:
        """Read a record.

        Args:
            record_id: The record's id.
            default: The result if the record is absent.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The record, or `default`.

        Raises:
            DecodeError: The stored value does not fit the table's model.
            KVError: The read failed.
        """
        return await self._view.get(self._key(record_id), default, timeout=timeout)

    async def get_many(
        self, ids: AsyncSource[str], *, timeout: float | None = None
    ) -> list[T | None]:
        """Read many records.

        Args:
            ids: An iterable of ids.
            timeout: Seconds for the whole batch. By default each record has the client's timeout.

        Returns:
            The records in the order of `ids`, with None for each absent one.

        Raises:
            PartialFailure: Some records could not be read or decoded. `results` has each id's
                record or error.
        """
        validation.require_several(ids, "ids must be an iterable of ids")
        keys = [*map(self._key, await async_collected(ids))]
        try:
            return await self._view.get_many(keys, timeout=timeout)
        except PartialFailure as failure:
            skipped = len(self._layout.prefix)
            results = {key[skipped:].decode(): each for key, each in failure.results.items()}
            raise PartialFailure(results) from None

    async def ttl(self, record_id: str, *, timeout: float | None = None) -> float | None:
        """Read the time until a record expires.

        Args:
            record_id: The record's id.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The seconds, `math.inf` if the record does not expire, or None if it is absent.

        Raises:
            KVError: The read failed.
        """
        return await self._view.ttl(self._key(record_id), timeout=timeout)

    def items(self, *, timeout: float | None = None) -> AsyncListing[tuple[str, T]]:
        """List all records, in no particular order. This scans the whole keyspace.

        Other keys with the table's prefix, such as a counter or a set, are left out.

        Args:
            timeout: Seconds for each request. Defaults to the client's timeout.

        Returns:
            A one-pass iterator of pairs of id and record.

        Raises:
            KVError: During iteration, as for the `items` of a view.
        """

        def decoded(item: tuple[bytes, bytes]) -> tuple[str, T] | None:
            # A model such as `list[int]` has records that are no JSON objects.
            if not is_record(item[1]) and self._indexer.model.as_read(item[1]) is None:
                return None
            key, record = self._format.decode_item(item)
            return key.removeprefix(f"{self.name}:"), record

        listing = self._db.items(prefix=self._layout.prefix, timeout=timeout)
        records = listing._ignoring(is_no_record)  # noqa: SLF001
        return records.decoded(decoded, self._format.decode_siblings)

    def find(
        self,
        /,
        *,
        start: object = None,
        end: object = None,
        reverse: bool = False,
        timeout: float | None = None,
        **index: object,
    ) -> AsyncQuery[T]:
        """Select the records that have a value in an index, as in `posts.find(tag="python")`.

        Args:
            start: The first value of the index's order, inclusive. None means no bound.
            end: The end of the order, exclusive. With any bound, records without an order are left
                out.
            reverse: Return the last record first. `start` is still the lower bound.
            timeout: Seconds for each batch of reads. Defaults to the client's timeout.
            **index: The name of exactly one index, with the value to find. It passes through the
                field's validators and serializers, as it would in a record.

        Returns:
            The query, to loop over or to read a `page` of. Making it sends no request.

        Raises:
            TypeError: The table has no such index, or a value or bound has another type than its
                field.
            InvalidRequest: The index has no order to bound.
        """
        if len(index) != 1 or not index.keys() <= self._indexes.keys():
            raise TypeError(
                f"find() takes the value of exactly one index of {sorted(self._indexes)}, and "
                f"the options {', '.join(QUERY_OPTIONS)}, but got {sorted(index)}"
            )
        ((name, value),) = index.items()
        validation.timeout_seconds(timeout, 0)
        selection = Selection.of(self._indexes[name], value, start, end, reverse=reverse)
        return AsyncQuery(self._indexer, self._format, selection, timeout)

    async def put(
        self,
        record_id: str,
        record: T,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Store a record, and index it.

        Args:
            record_id: The record's id, of up to 1,024 bytes.
            record: An instance of the table's model, or a dict if it has none.
            ttl: The record's TTL, as for a keyspace's `put`.
            keep_ttl: Keep the record's current expiry; `ttl` then applies only if it is absent.
            timeout: Seconds for the whole call, as for `modify`.

        Raises:
            TypeError: The record does not fit the table's model.
            InvalidRequest: The record is too large, or an index cannot hold the value of a field.
            Uncertain: The record may have been written. The error's `resolve` completes the call.
            KVError: Any other failure. The record is unchanged.
        """
        if timeout is not None and ttl is None and not keep_ttl:
            validation.refuse_timeout_as_ttl(timeout)
        write = self._replacement(record_id, record, ttl, keep_ttl=keep_ttl)
        await single_write(self._indexer, write).write(timeout)

    def _replacement(self, record_id: str, record: T, ttl: TTL, *, keep_ttl: bool) -> Replacement:
        validation.ttl_milliseconds(ttl)
        stored = validation.value_bytes(self._format.encode(record))
        return Replacement(id_bytes(record_id), stored, ttl, conditions.flag("keep_ttl", keep_ttl))

    async def modify(
        self,
        record_id: str,
        change: AsyncModifier[T],
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> T | None:
        """Change a record atomically, as a view's `modify` does, and index the result.

        Args:
            record_id: The record's id.
            change: Called with the record, which it may change in place, or with None if it is
                absent. Returns the new record, or `kvclient.DELETE`. It can run several times.
            ttl: A new TTL, which is stored only if the record changes. With None, the record keeps
                its expiry, and a new one gets the keyspace's default TTL.
            keep_ttl: Apply `ttl` only if the record is absent.
            timeout: Seconds for the whole call. A client's writes of one record take turns, and by
                default each has the client's timeout, counted from its turn.

        Returns:
            The new record, or None if it is now absent.

        Raises:
            InvalidRequest: The record is too large, or an index cannot hold the value of a field.
            KVError: As for a view's `modify`.
        """
        validation.require_callable("change", change)
        validation.ttl_milliseconds(ttl)
        modification = AsyncRecordModification.of(
            self._indexer,
            self._format,
            id_bytes(record_id),
            change,
            ttl=ttl,
            keep_ttl=conditions.flag("keep_ttl", keep_ttl) or ttl is None,
            always_writes=False,
        )
        return await modification.modify(timeout)

    async def touch(self, record_id: str, *, ttl: TTL, timeout: float | None = None) -> bool:
        """Give a record and its index entries a new TTL. This writes the record again.

        Args:
            record_id: The record's id.
            ttl: Seconds or a timedelta, `math.inf` for no expiry, or an `ExpiresAt`.
            timeout: Seconds for the whole call, as for `modify`.

        Returns:
            Whether the record exists.

        Raises:
            Uncertain: The TTL may have been set. The error's `resolve` completes the call.
            KVError: Any other failure. The record is unchanged.
        """
        if ttl is None:
            raise InvalidRequest("touch has no TTL to set: pass ttl=seconds, or math.inf for none")
        validation.ttl_milliseconds(ttl)
        renewal = AsyncRecordModification.of(
            self._indexer,
            BYTES,
            id_bytes(record_id),
            lambda stored: stored,
            ttl=ttl,
            keep_ttl=False,
            always_writes=True,
        )
        return await renewal.write_if_present(timeout)

    async def delete(self, record_id: str, *, timeout: float | None = None) -> bool:
        """Delete a record and its index entries. Deleting an absent record is not an error.

        It also removes the entries that earlier writes and deletes of the record have left behind.

        Args:
            record_id: The record's id.
            timeout: Seconds for the whole call, as for `modify`.

        Returns:
            Whether the record existed. Of several concurrent callers, one gets True.

        Raises:
            Uncertain: The record may have been deleted, or may still have entries. The error's
                `resolve` completes the call, and so does a further `delete`.
            KVError: Any other failure. The record is unchanged.
        """
        removal = single_write(self._indexer, Replacement(id_bytes(record_id), None))
        return await removal.write_if_present(timeout)

    async def put_many(
        self,
        items: Mapping[str, T] | AsyncSource[tuple[str, T] | tuple[str, T, TTL]],
        *,
        ttl: TTL = None,
        timeout: float | None = None,
    ) -> None:
        """Store and index many records. Each write succeeds or fails by itself.

        Args:
            items: A mapping, or an iterable of any length of `(id, record)` or `(id, record, ttl)`.
                The last item with an id wins.
            ttl: The TTL of the items that have none of their own.
            timeout: Seconds for the whole batch. By default each request has the client's timeout.

        Raises:
            PartialFailure: Some writes failed. `results` has None or the error for each id. Each
                Uncertain can be resolved.
            TypeError: An id or a record has the wrong type.
            InvalidRequest: An id or a TTL is invalid. After this error or a TypeError nothing was
                written, except earlier items of an iterator.
        """

        def replacement(item: Any) -> Replacement:
            if not isinstance(item, tuple | list) or len(item) not in (2, 3):
                raise TypeError("an item must be (id, record) or (id, record, ttl)")
            own = item[2] if len(item) == 3 else None
            return self._replacement(item[0], item[1], ttl if own is None else own, keep_ttl=False)

        pairs = items.items() if isinstance(items, Mapping) else items
        await self._write_all(pairs, replacement, timeout)

    async def delete_many(self, ids: AsyncSource[str], *, timeout: float | None = None) -> None:
        """Delete many records. Each delete succeeds or fails by itself.

        Args:
            ids: An iterable of ids, of any length.
            timeout: Seconds for the whole batch. By default each request has the client's timeout.

        Raises:
            PartialFailure: Some deletes failed. `results` has None or the error for each id. Each
                Uncertain can be resolved.
            TypeError: `ids` is a single id, or contains something that is not a str.
        """
        validation.require_several(ids, "ids must be an iterable of ids")
        await self._write_all(ids, lambda each: Replacement(id_bytes(each), None), timeout)

    async def _write_all(
        self, source: object, convert: Callable[[Any], Replacement], timeout: float | None
    ) -> None:
        timeout_s = validation.timeout_seconds(timeout, 0)
        until = None if timeout is None else monotonic() + timeout_s
        results: dict[str, KVError | None] = {}
        stuck: KVError | None = None
        async for chunk in async_chunks(source):
            for batch in _batches(chunk, convert):
                if stuck is None:
                    errors = await write_batch(self._indexer, [*batch.values()], until)
                    if len(errors) == len(batch) and all(map(_is_outage, errors.values())):
                        stuck = Unavailable(STUCK)
                else:
                    errors = dict.fromkeys(batch, stuck)
                for each in batch:
                    results[each.decode()] = errors.get(each) or results.get(each.decode())
        if any(results.values()):
            raise PartialFailure(results)

    async def build_indexes(
        self, *, watch: BuildWatch | None = None, cursor: str | None = None, rewrite: bool = False
    ) -> BuildProgress:
        """Build new indexes, and repair all others. Other processes can go on writing meanwhile.

        Call it once after you have added or changed an index, and after writes that bypassed the
        table. It scans the keyspace, and writes each record that lacks an entry again. It adds an
        indexed field that only the model has, and keeps all other values and the expiry. If an
        index is new, it first waits for five seconds.

        Args:
            watch: Called after each batch of records or entries, with the progress of this call.
            cursor: The `cursor` of the last progress of an interrupted build, to continue there.
            rewrite: Store an indexed field as the model reads it, if a validator changes it. By
                default such a record is reported.

        Returns:
            The totals of this call.

        Raises:
            PartialFailure: An index cannot hold some records, or their fields would change. A new
                one stays incomplete. `errors` has up to about 1,000 of their ids. Correct or delete
                them, and call this again.
            IndexIncomplete: Other processes keep writing such records, or a restore of the keyspace
                has not ended.
            InvalidRequest: The cursor is invalid, or the table's indexes have changed since.
            KVError: A request failed. The build can be continued or repeated.
        """
        if watch is not None:
            validation.require_callable("watch", watch)
        build = AsyncBuild(self._indexer, watch, rewrites=conditions.flag("rewrite", rewrite))
        return await build.build(cursor)

    async def drop_unused_indexes(self) -> list[str]:
        """Delete the stored indexes that this handle does not declare, with their entries.

        Writers maintain a removed index, or the old form of a changed one, until you call this. Do
        so once no process declares it any more. It takes ten seconds and a scan of the keyspace.

        Returns:
            The names of the dropped indexes.

        Raises:
            InvalidRequest: The handle was made without `indexes`. To drop all, pass `indexes={}`.
            KVError: A request failed. Call this again.
        """
        if not self._declares_indexes:
            raise InvalidRequest(
                f"this would drop every index of table {self.name!r}: pass the indexes to keep to "
                "table(), or indexes={} to keep none"
            )
        return await AsyncBuild(self._indexer).drop_unused()


def _is_outage(error: KVError) -> bool:
    return error.retry_safe or error.outcome != "not applied"


def _batches(
    items: Iterable[Any], convert: Callable[[Any], Replacement]
) -> Iterator[dict[bytes, Replacement]]:
    """Yield writes by their ids. All items are validated first, unless they are an iterator."""
    writes = map(convert, items) if isinstance(items, Iterator) else iter([*map(convert, items)])
    while batch := {each.record_id: each for each in islice(writes, BATCH_RECORDS)}:
        yield batch
