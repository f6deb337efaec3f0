"""Typed views of a keyspace or a collection.

A view encodes the values that it is given, calls the object that it wraps, and decodes the result.
It has no state of its own, so its guarantees are those of the wrapped object. The conversions are
in `formats`. The subclasses that add listings are next to the classes that they wrap, in
`async_keyspace` and `async_collection`.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from functools import partial
from types import EllipsisType
from typing import Any, Never, overload

from kvclient._api.async_keys import AsyncKeys
from kvclient._api.mixins import AsyncTypedItemAccess
from kvclient._base.advice import explain_missing, hide_catch_alls, wrong_call
from kvclient._base.background import AsyncCompute, AsyncModifier
from kvclient._base.sources import AsyncSource, async_collected, async_converted
from kvclient._base.ttl import TTL
from kvclient._calls.async_connection_base import LEAST_S
from kvclient._calls.formats import Format, T, TypedItems, key_list
from kvclient._calls.update_loop import DELETE
from kvclient._calls.validation import Key, timeout_seconds
from kvclient.errors import ConditionFailed, PartialFailure, Uncertain
from kvclient.results import Latest, WriteResult
from kvproto.process.real_time import monotonic


class AsyncTypedKeys(AsyncTypedItemAccess[T]):
    """Base class of the typed views of keyspaces and collections.

    `delete`, `delete_many`, `touch`, `ttl`, `incr`, `decr`, `get_count`, `next_number` and `lock`
    need no encoding or decoding, so they are taken directly from the wrapped keyspace or
    collection.
    """

    _raw: AsyncKeys

    def __init__(self, raw: AsyncKeys, value_format: Format[T]) -> None:
        self._raw = raw
        self._format = value_format
        self.delete = raw.delete
        self.delete_many = raw.delete_many
        self.touch = raw.touch
        self.ttl = raw.ttl
        self.incr = raw.incr
        self.decr = raw.decr
        self.get_count = raw.get_count
        self.next_number = raw.next_number
        self.lock = raw.lock

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._raw!r}, each value {self._format.name}>"

    @overload
    async def get(
        self,
        key: Key,
        default: None = None,
        *,
        merge: Callable[[Sequence[T]], T] | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> T | None: ...

    @overload
    async def get(
        self,
        key: Key,
        default: T,
        *,
        merge: Callable[[Sequence[T]], T] | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> T: ...

    async def get(
        self,
        key: Key,
        default: T | None = None,
        *,
        merge: Callable[[Sequence[T]], T] | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> T | None:
        """Read and decode the value of a key.

        Args:
            key: The key, as str or bytes.
            default: The result for an absent key. It distinguishes absence from a JSON null.
            merge: Combines concurrent values, as for `update`. With it, the result includes every
                sibling instead of only the winner. Nothing is written.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The decoded value, or `default`.

        Raises:
            DecodeError: The stored value is not in the view's format.
            MultipleValues: The key has siblings, and `merge` was not given. The error's `values`
                are decoded.
            KVError: The read failed.
        """
        merge_bytes = None if merge is None else self._format.for_reading().encode_merge(key, merge)
        with self._format.decoding_siblings(key):
            stored = await self._raw.get(
                key, merge=merge_bytes, r=r, consistency=consistency, timeout=timeout
            )
        return self._format.decode_found(key, stored, default)

    @hide_catch_alls
    async def get_or_set(  # noqa: D417 -- the catch-all parameter is hidden
        self,
        key: Key,
        compute: AsyncCompute[T],
        *extra: Never,
        ttl: TTL = None,
        lease: float | timedelta = 5,
        wait: float | timedelta = 30,
        timeout: float | None = None,
    ) -> T:
        """Return a key's decoded value. If the key is absent, one caller computes and stores it.

        A stored value that is not in the view's format counts as absent, and is replaced.

        Args:
            key: The key, as str or bytes.
            compute: A function without arguments that returns the value. With asyncio it may return
                an awaitable. A JSON view caches None like any other value.
            ttl: The TTL of a computed value, as for `put`.
            lease: Seconds or a timedelta after which others take over if this caller dies.
            wait: Seconds or a timedelta to wait for other callers, before this one computes too.
            timeout: Seconds for each request, and for all those that fail together.

        Returns:
            The value as a `get` would decode it, even if this caller has computed it.

        Raises:
            TypeError: The format cannot represent the result, or a blocking client was given an
                async function. Nothing was stored.
            KVError: As for the keyspace's `get_or_set`.
        """
        if extra:
            raise wrong_call("get_or_set")
        return await self._raw._get_or_set(  # noqa: SLF001 -- its own view
            self._format, key, compute, ttl=ttl, lease=lease, wait=wait, timeout=timeout
        )

    @hide_catch_alls
    async def put(  # noqa: D417 -- the catch-all parameters are hidden
        self,
        key: Key,
        value: T,
        *extra: Never,
        ttl: TTL = None,
        keep_ttl: bool = False,
        context: bytes | None = None,
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
        **unknown: Never,
    ) -> WriteResult:
        """Encode and store a value.

        Args:
            key: The key, as str or bytes.
            value: A value of the view's type. In a JSON view, the keys of dicts must be str.
            ttl: Seconds or a timedelta until the value expires, `math.inf` for no expiry, or an
                `ExpiresAt`. Defaults to the keyspace's TTL, if any.
            keep_ttl: Keep the key's current expiry time; `ttl` then applies only if the key is
                absent. This is a read followed by a write, and is not atomic.
            context: Replace only the versions that the read with this context returned.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The write's context and timestamp, and the nodes that acknowledged it.

        Raises:
            TypeError: The format cannot represent a value of this type.
            InvalidRequest: The value cannot be encoded (NaN, a lone surrogate) or is too large.
            Uncertain: The write may have been applied. The error's `resolve` completes it.
            KVError: Any other failure. Nothing was written.
        """
        if extra or unknown:
            raise wrong_call("put", unknown)
        stored = self._format.encode(value)
        return await self._raw.put(
            key,
            stored,
            ttl=ttl,
            keep_ttl=keep_ttl,
            context=context,
            w=w,
            consistency=consistency,
            timeout=timeout,
        )

    async def modify(
        self,
        key: Key,
        change: AsyncModifier[T],
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> T | None:
        """Change a decoded value atomically, as the keyspace's `modify` does.

        The view of a model keeps the stored fields that its class lacks.

        Args:
            key: The key, as str or bytes. It must get no plain writes meanwhile.
            change: Called with a freshly decoded value, which it may change in place, or with None
                if the key is absent or holds a JSON null. Returns the new value, or
                `kvclient.DELETE` to delete the key. It can be called several times.
            ttl: A new TTL, as for `put`, which is stored only if the value changes. With None, the
                key keeps its expiry, and a new key gets the keyspace's default TTL.
            keep_ttl: Apply `ttl` only if the key is absent.
            timeout: Seconds for the whole call. A client's calls on one key take turns, and by
                default each has the client's timeout, counted from its turn.

        Returns:
            The new value as a `get` would decode it, or None if the key is now absent.

        Raises:
            DecodeError: The stored value is not in the view's format. Nothing was written.
            TypeError: `change` returned None for a value, or one that the format cannot represent.
            InvalidRequest: A nested object of a model has stored fields that its class lacks, and
                its successor may be either a copy or a replacement. Nothing was written.
            KVError: As for the keyspace's `modify`.
        """
        return await self._raw._modify(  # noqa: SLF001 -- its own view
            self._format, key, change, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout
        )

    @explain_missing("change")
    @explain_missing("merge")
    async def update(
        self,
        key: Key,
        change: Callable[[T | None], T | type[DELETE] | None],
        *,
        merge: Callable[[Sequence[T]], T],
        r: int | None = None,
        ttl: TTL = None,
        keep_ttl: bool = False,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> T | None:
        """Change a value, and merge the result with concurrent changes so that none is lost.

        This is not atomic, as `modify` is. Concurrent changes can also arrive later, so read the
        key with `get(key, merge=merge)`.
        The view of a model keeps the stored fields that its class lacks.

        Args:
            key: The key, as str or bytes.
            change: Called once with the decoded value, or with None if the key is absent or holds
                a JSON null. Returns the new value, or `kvclient.DELETE` to delete the key. If it
                was given None, it may return None, which changes nothing.
            merge: Combines concurrent values, given newest first. Every client must compute the
                same result from the same values.
            r: Replicas that must answer the read. Defaults to the keyspace's r. With 0, the update
                succeeds wherever a put does: if there is no read quorum, `change` gets whatever
                one node has, or None, and the result may lack other changes.
            ttl: A new TTL, as for `put`. With None, the key keeps its expiry, and a new key gets
                the keyspace's default TTL. A merge of concurrent values keeps their latest expiry.
                A `touch` between the read and the write is overwritten.
            keep_ttl: Apply `ttl` only if the key is absent.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call. A client's updates of one key take turns, and by
                default each has the client's timeout, counted from its turn.

        Returns:
            The decoded value that the key has in the end, or None if it is absent.

        Raises:
            DecodeError: The stored value is not in the view's format. Nothing was written.
            TypeError: `change` or `merge` returned None for a value, a coroutine, or a value that
                the format cannot represent.
            InvalidRequest: A model would lose stored fields, as for `modify`.
            Uncertain: The change may have been applied, and may still have siblings. The error's
                `resolve` completes it without calling `change` again.
            KVError: Any other failure. Nothing was written.
        """
        if not callable(change):
            raise wrong_call("update")
        update = partial(
            self._raw.update,
            key,
            self._format.encode_change(key, change),
            merge=self._format.encode_merge(key, merge),
            r=r,
            ttl=ttl,
            keep_ttl=keep_ttl,
            consistency=consistency,
        )
        return await self._update(key, lambda left_s: update(timeout=left_s), timeout)

    async def _update(
        self,
        key: Key,
        update: Callable[[float | None], Awaitable[bytes | None]],
        timeout: float | None,
    ) -> T | None:
        """Run an update or its `resolve`, and decode the result."""
        try:
            stored = await update(timeout)
        except Uncertain as error:
            if error.resolver is not None:
                error.resolver = partial(self._update, key, error.resolver)
            raise
        return self._format.decode_updated(key, stored)

    async def put_if(
        self,
        key: Key,
        value: T,
        *,
        absent: bool = False,
        present: bool = False,
        version: int | None = None,
        equals: T | EllipsisType = ...,
        ttl: TTL = None,
        keep_ttl: bool = False,
        exclusive: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Encode and store a value if a condition holds. Pass exactly one condition.

        Args:
            key: The key, as str or bytes.
            value: A value of the view's type. In a JSON view, the keys of dicts must be str.
            absent: Require that the key does not exist.
            present: Require that the key exists.
            version: Require that the key exists and has this version.
            equals: Require that the key has this value, even if another program has encoded it
                differently. In a JSON view, None stands for a JSON null.
            ttl: The value's TTL, as for `put`.
            keep_ttl: Keep the key's current expiry time, or its lack of one; `ttl` then applies
                only if the key is absent.
            exclusive: Promise that the key never gets plain writes, which saves a round trip.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The key's new version.

        Raises:
            ConditionFailed: The condition did not hold. The error's `value` is decoded, or is None
                if it is in another format.
            TypeError: The format cannot represent a value of this type.
            Uncertain: The write may have been applied. Call the error's `resolve` to find out.
            KVError: Any other failure. Nothing was written.
        """
        write = partial(
            self._raw.put_if,
            key,
            self._format.encode(value),
            absent=absent,
            present=present,
            version=version,
            ttl=ttl,
            keep_ttl=keep_ttl,
            exclusive=exclusive,
        )
        return await self._write_conditionally(key, write, equals, timeout)

    async def delete_if(
        self,
        key: Key,
        *,
        present: bool = False,
        version: int | None = None,
        equals: T | EllipsisType = ...,
        exclusive: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Delete a key if a condition holds. Pass exactly one condition.

        Args:
            key: The key, as str or bytes.
            present: Require that the key exists.
            version: Require that the key exists and has this version.
            equals: Require that the key has this value, as for `put_if`.
            exclusive: Promise that the key never gets plain writes, which saves a round trip.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The version of the deletion.

        Raises:
            ConditionFailed: The condition did not hold. The error's `value` is decoded, or is None
                if it is in another format.
            Uncertain: The key may have been deleted. Call the error's `resolve` to find out.
            KVError: Any other failure. Nothing was deleted.
        """
        write = partial(
            self._raw.delete_if, key, present=present, version=version, exclusive=exclusive
        )
        return await self._write_conditionally(key, write, equals, timeout)

    async def _write_conditionally(
        self,
        key: Key,
        write: Callable[..., Awaitable[int]],
        equals: T | EllipsisType,
        timeout: float | None,
    ) -> int:
        """Run a write. The nodes compare bytes, so if they have another encoding of `equals`,
        run it again with that.
        """
        expected = stored = None if equals is ... else self._format.encode(equals)
        until = monotonic() + timeout_seconds(timeout, self._raw._connection.timeout_s)  # noqa: SLF001
        while True:
            try:
                return await write(equals=stored, timeout=timeout)
            except Uncertain as error:
                self._decode_resolution(key, error)
                raise
            except ConditionFailed as failure:
                stored = await self._other_encoding(key, expected, failure, until)
                if stored is None:
                    self._format.decode_current(key, failure)
                    raise
            timeout = max(LEAST_S, until - monotonic())

    async def _other_encoding(
        self, key: Key, expected: bytes | None, failure: ConditionFailed, until: float
    ) -> bytes | None:
        """Return the key's bytes if they stand for the expected value, and time remains."""
        left_s = until - monotonic()
        if expected is None or self._format.is_equal is None or not failure.version or left_s <= 0:
            return None
        stored: bytes | None = failure.value
        if stored is None:  # A failure that is answered from its receipt has no value.
            latest = await self._raw.get_latest(key, timeout=max(LEAST_S, left_s))
            stored = None if latest is None else latest.value
        return stored if stored is not None and self._format.holds(stored, expected) else None

    def _decode_resolution(self, key: Key, error: Uncertain) -> None:
        """Make the error's `resolve` decode the value of a ConditionFailed."""
        if error.resolver is not None:
            error.resolver = partial(self._resolve, key, error.resolver)

    async def _resolve(
        self, key: Key, resolver: Callable[[float | None], Awaitable[int]], timeout: float | None
    ) -> int:
        try:
            return await resolver(timeout)
        except Uncertain as error:
            self._decode_resolution(key, error)
            raise
        except ConditionFailed as failure:
            self._format.decode_current(key, failure)
            raise

    async def get_latest(self, key: Key, *, timeout: float | None = None) -> Latest[T] | None:
        """Read a key's value and version with a linearizable read, and decode the value.

        Args:
            key: The key, as str or bytes.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The decoded value with its version and expiry time, or None if the key is absent.

        Raises:
            DecodeError: The stored value is not in the view's format.
            KVError: The read failed.
        """
        latest = await self._raw.get_latest(key, timeout=timeout)
        if latest is None:
            return None
        return Latest(self._format.decode(key, latest.value), latest.version, latest.expires_ms)

    async def put_many(
        self,
        items: TypedItems[T] | AsyncSource[tuple[Key, T]],
        *,
        ttl: TTL = None,
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> list[WriteResult]:
        """Encode and store many values. Each write succeeds or fails by itself.

        Args:
            items: A mapping, or an iterable of any length of `(key, value)` or `(key, value, ttl)`.
            ttl: The TTL of the items that have none of their own; see `put`.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole batch. By default each key has the client's timeout.

        Returns:
            The result of each write, in the order of `items`.

        Raises:
            PartialFailure: Some writes failed. `results` has each key's result or error. Each
                Uncertain can be resolved.
            TypeError: The format cannot represent a value of this type.
            InvalidRequest: A key or value is invalid. After this error or a TypeError nothing was
                written, except earlier items of an iterator.
        """
        encoded: Any = async_converted(self._format.encode_items, items)
        return await self._raw.put_many(
            encoded, ttl=ttl, w=w, consistency=consistency, timeout=timeout
        )

    async def get_many(
        self,
        keys: AsyncSource[Key],
        *,
        default: T | None = None,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> list[T | None]:
        """Read and decode the values of many keys.

        Args:
            keys: An iterable of keys.
            default: The result for each absent key.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole batch. By default each key has the client's timeout.

        Returns:
            The decoded values, in the order of `keys`.

        Raises:
            PartialFailure: Some keys could not be read or decoded. `results` has each key's
                decoded value or error.
        """
        keys = key_list(await async_collected(keys))
        try:
            stored = await self._raw.get_many(keys, r=r, consistency=consistency, timeout=timeout)
        except PartialFailure as failure:
            raise self._format.decode_failure(failure.results, default) from None
        return self._format.decode_batch(keys, stored, default)
