"""The handle for a hash."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, Never, overload

from kvclient._api.containers.async_base import AsyncContainer
from kvclient._api.containers.protocols import MISSING, AsyncMappingAccess
from kvclient._base.advice import explain_missing, hide_catch_alls
from kvclient._base.sources import AsyncSource, async_collected
from kvclient._base.ttl import TTL
from kvclient._calls import conditions
from kvclient._calls.async_one_pass import async_one_pass
from kvclient._calls.commands import only_reply
from kvclient._calls.field_increments import FieldIncrement
from kvclient._calls.handle_advice import wrong_update
from kvclient._calls.members import (
    D,
    K,
    Pairs,
    V,
    groups_of,
    name_bytes,
    number_bytes,
    pairs_of,
    removals_of,
    writes_of,
)
from kvclient._calls.validation import Key, checked_pair
from kvclient.errors import InvalidRequest
from kvproto.policy.counter_writers import TOTAL_MAX


class AsyncRemoteHash(AsyncContainer[K, V], AsyncMappingAccess[K, V]):
    """A hash, from `db.hash(key)`: fields with values, which are written independently.

    With a `Client` it is a `MutableMapping`. Fields are given as str or bytes, and are iterated in
    no particular order. Every call raises `WrongType` if the key has another type.
    """

    _type_name = "hash"

    @overload  # type: ignore[override,unused-ignore]
    async def get(
        self, field: Key, *, r: int | None = None, timeout: float | None = None
    ) -> V | None: ...

    @overload
    async def get(
        self, field: Key, default: D, *, r: int | None = None, timeout: float | None = None
    ) -> V | D: ...

    async def get(
        self, field: Key, default: Any = None, *, r: int | None = None, timeout: float | None = None
    ) -> Any:
        """Read a field.

        Args:
            field: The field.
            default: The result if the field is absent.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The value, or `default`.

        Raises:
            KVError: The read failed.
        """
        stored = await self._read("HGET", name_bytes(field), r=r, timeout=timeout)
        return default if stored is None else self._codec.value(self._key, stored)

    async def get_many(
        self, fields: AsyncSource[Key], *, r: int | None = None, timeout: float | None = None
    ) -> list[V | None]:
        """Read several fields.

        Args:
            fields: Any number of fields.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for each group, including retries.

        Returns:
            The values in the same order, with None for an absent field.

        Raises:
            KVError: The read failed.
        """
        found: list[bytes | None] = []
        for group in groups_of(await async_collected(fields), lambda field: (name_bytes(field),)):
            found += await self._read("HMGET", *group, r=r, timeout=timeout)
        return [None if each is None else self._codec.value(self._key, each) for each in found]

    async def put(
        self,
        field: Key,
        value: V,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Write a field.

        Args:
            field: The field.
            value: Its new value.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the field is new.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        return await self._write(
            "HSET",
            *self._encoded((field, value)),
            convert=bool,
            expiry=(ttl, keep_ttl),
            timeout=timeout,
        )

    @explain_missing("items")
    @hide_catch_alls
    async def update(  # type: ignore[override,unused-ignore]  # noqa: D417
        self,
        items: Pairs[V] | AsyncSource[tuple[Key, V]],
        /,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
        **unknown: Never,
    ) -> int:
        """Write any number of fields. A collection of up to 1,023 and 1 MiB is written atomically.

        Args:
            items: A mapping, or pairs of field and value.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            How many of the fields are new.

        Raises:
            Uncertain: Some members may have been written. The call can be repeated.
            KVError: Any other failure. Nothing was written.
        """
        if unknown or items is None:
            raise wrong_update(unknown)
        conditions.flag("keep_ttl", keep_ttl)
        given = items.items() if isinstance(items, AsyncMappingAccess) else items
        pairs, expiry = pairs_of(await async_collected(given)), (ttl, keep_ttl)
        return await self._write_groups(
            "HSET", writes_of(pairs, self._encoded), int, expiry, timeout
        )

    async def setdefault(
        self,
        field: Key,
        default: V,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> V:  # type: ignore[override,unused-ignore]
        """Write a field unless it exists. This needs a majority of the key's replicas.

        Args:
            field: The field.
            default: The value to write.
            ttl: A new TTL for the whole key, as for `expire`. It is stored before the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The field's value afterwards.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        name, value = self._encoded((field, default))

        def result(is_new: int, stored: bytes | None) -> V:
            return default if is_new or stored is None else self._codec.value(self._key, stored)

        commands = ("HSETNX", name, value), ("HGET", name)
        return await self._write_and_read(
            *commands, result, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def incr(
        self,
        field: Key,
        by: float = 1,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> Any:
        """Add to the number in a field. An absent field counts as 0.

        Increments add up, even across a network partition.

        Args:
            field: The field.
            by: The amount, which may be negative.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The new number. It is a float if `by` is one, or if the field has a fraction.

        Raises:
            Uncertain: The call may have been applied. `resolve` completes it, and counts it once.
            KVError: Any other failure. Nothing was changed.
        """
        command, kind = ("HINCRBY", int) if isinstance(by, int) else ("HINCRBYFLOAT", float)
        words = command, name_bytes(field), number_bytes("by", by)
        pipeline = self._pipeline(words, expiry=(ttl, keep_ttl))
        if abs(by) <= TOTAL_MAX:
            try:
                return await self._complete(
                    FieldIncrement(pipeline.request, ttl), only_reply, timeout
                )
            except InvalidRequest:
                if kind is int:  # A conditional write can add floats that a counter cannot.
                    raise
        return await self._complete(pipeline, lambda each: kind(only_reply(each)), timeout)

    async def discard(
        self, *fields: Key, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> int:
        """Remove fields, whether or not they exist.

        Args:
            *fields: The fields.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            How many of them existed.

        Raises:
            Uncertain: Some members may have been written. The call can be repeated.
            KVError: Any other failure. Nothing was written.
        """
        groups = removals_of(fields)
        return await self._write_groups("HDEL", groups, int, (ttl, keep_ttl), timeout)

    @overload  # type: ignore[override,unused-ignore]
    async def pop(self, field: Key, *, timeout: float | None = None) -> V: ...

    @overload
    async def pop(self, field: Key, default: D, *, timeout: float | None = None) -> V | D: ...

    async def pop(self, field: Key, default: Any = MISSING, *, timeout: float | None = None) -> Any:
        """Remove a field and return its value. Only one of concurrent callers gets it.

        Args:
            field: The field.
            default: The result if the field is absent.
            timeout: Seconds for each of the two requests.

        Returns:
            The value, or `default`.

        Raises:
            KeyError: The field is absent, and there is no default.
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """

        def result(stored: bytes | None) -> Any:
            if stored is None and default is MISSING:
                raise KeyError(field)
            return default if stored is None else self._codec.value(self._key, stored)

        stored = await self._read("HGET", name := name_bytes(field), timeout=timeout)
        value = result(stored)  # This raises if the value cannot be decoded, and the field stays.
        if stored is None:
            return value
        return await self._pop_member(
            ("HGET", "HDEL"), name, result, lambda found: ("HSETNX", name, found), timeout, stored
        )

    async def contains(
        self, field: Key, *, r: int | None = None, timeout: float | None = None
    ) -> bool:
        """Check whether a field exists.

        Args:
            field: The field.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether it exists.

        Raises:
            KVError: The read failed.
        """
        return bool(await self._read("HEXISTS", name_bytes(field), r=r, timeout=timeout))

    async def length(self, *, r: int | None = None, timeout: float | None = None) -> int:
        """Count the fields. A large key is slow only at first.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The number of fields.

        Raises:
            KVError: The read failed.
        """
        return int(await self._read("HLEN", r=r, timeout=timeout))

    @async_one_pass
    async def _items(self, r: int | None) -> AsyncIterator[tuple[K, V]]:
        async for page in self._scan("HSCAN", r, None):
            for field, value in zip(page[::2], page[1::2], strict=True):
                yield self._codec.name(field), self._codec.value(self._key, value)

    @async_one_pass
    async def _names(self, r: int | None) -> AsyncIterator[K]:
        async for page in self._scan("HSCAN", r, None):
            for field in page[::2]:
                yield self._codec.name(field)

    async def _remove(self, name: Key) -> None:
        await self._remove_existing("HDEL", name)

    def _encoded(self, item: tuple[Key, V]) -> tuple[bytes, bytes]:
        field, value = checked_pair(item)
        return name_bytes(field), self._codec.stored(value)
