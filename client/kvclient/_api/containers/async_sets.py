"""The handles for a set and for a HyperLogLog."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any, Never

from kvclient._api.containers.async_base import AsyncContainer
from kvclient._api.containers.protocols import AsyncEstimateAccess, AsyncSetAccess
from kvclient._base.advice import hide_catch_alls
from kvclient._base.sources import AsyncSource, async_collected
from kvclient._base.ttl import TTL
from kvclient._calls.async_one_pass import async_one_pass
from kvclient._calls.commands import nothing, only_reply
from kvclient._calls.members import K, index_of, joined, name_bytes, removals_of, writes_of
from kvclient._calls.validation import Key, key_bytes
from kvclient.errors import InvalidRequest


class AsyncRemoteSet(AsyncContainer[K, Any], AsyncSetAccess[K]):
    """A set, from `db.set(key)`.

    With a `Client` it is a `MutableSet`. Members are given as str or bytes, and are iterated in no
    particular order. Every call raises `WrongType` if the key has another type.
    """

    _type_name = "set"

    @hide_catch_alls
    async def add(  # type: ignore[override,unused-ignore]  # noqa: D417
        self,
        member: Key,
        *extra: Never,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Add a member.

        Args:
            member: The member.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the member is new. Of concurrent callers that add it, only one gets True.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        if extra:
            raise TypeError("add() takes one member: use update(members), and ttl= for a TTL")
        return await self._write(
            "SADD", name_bytes(member), convert=bool, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def update(
        self,
        members: AsyncSource[Key] = (),
        *more: AsyncSource[Key],
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Add any number of members. A collection of up to 1,023 and 1 MiB is added atomically.

        Args:
            members: The members.
            *more: Further iterables of members.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            How many of them are new.

        Raises:
            Uncertain: Some members may have been written. The call can be repeated.
            KVError: Any other failure. Nothing was written.
        """
        return await self._write_groups(
            "SADD", await _groups(members, *more), int, (ttl, keep_ttl), timeout
        )

    async def discard(  # type: ignore[override,unused-ignore]
        self, member: Key, *, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> bool:
        """Remove a member, whether or not the set has it.

        Args:
            member: The member.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the set had the member. Of concurrent callers, only one gets True.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        return await self._write(
            "SREM", name_bytes(member), convert=bool, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def remove(  # type: ignore[override,unused-ignore]
        self, member: Key, *, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> bool:
        """Remove a member that the set has.

        Args:
            member: The member.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            True. To get False instead of a KeyError, use `discard`.

        Raises:
            KeyError: The set does not have the member.
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        return await self._remove_existing("SREM", member, (ttl, keep_ttl), timeout)

    async def difference_update(
        self,
        members: AsyncSource[Key] = (),
        *more: AsyncSource[Key],
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Remove any number of members, atomically for a collection of up to 1,023 and 1 MiB.

        Args:
            members: The members.
            *more: Further iterables of members.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            How many of them the set had.

        Raises:
            Uncertain: Some members may have been written. The call can be repeated.
            KVError: Any other failure. Nothing was written.
        """
        names = joined([await async_collected(each) for each in (members, *more)])
        return await self._write_groups("SREM", removals_of(names), int, (ttl, keep_ttl), timeout)

    async def pop(self, *, timeout: float | None = None) -> K:
        """Remove a random member, which no other caller gets. This needs a majority of replicas.

        Args:
            timeout: Seconds for the whole call, including retries.

        Returns:
            The member.

        Raises:
            KeyError: The set is empty.
            Uncertain: A member may have been removed. `resolve` returns it.
            KVError: Any other failure. Nothing was changed.
        """

        def result(member: bytes | None) -> K:
            if member is None:
                raise KeyError("pop from an empty set")
            return self._codec.name(member)

        pipeline = self._pipeline(("SPOP",))
        return await self._pop(pipeline, only_reply, result, lambda each: ("SADD", each), timeout)

    async def sample(
        self, count: int, *, r: int | None = None, timeout: float | None = None
    ) -> list[K]:
        """Read random members.

        Args:
            count: How many members to read.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            That many distinct members, or all members of a smaller set.

        Raises:
            KVError: The read failed.
        """
        if (count := index_of(count)) < 0:
            raise InvalidRequest(f"count must be at least 0, got {count}")
        return list(
            map(self._codec.name, await self._read("SRANDMEMBER", count, r=r, timeout=timeout))
        )

    async def contains(
        self, member: Key, *, r: int | None = None, timeout: float | None = None
    ) -> bool:
        """Check whether the set has a member.

        Args:
            member: The member.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the set has it.

        Raises:
            KVError: The read failed.
        """
        return bool(await self._read("SISMEMBER", name_bytes(member), r=r, timeout=timeout))

    async def length(self, *, r: int | None = None, timeout: float | None = None) -> int:
        """Count the members. A large key is slow only at first.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The number of members.

        Raises:
            KVError: The read failed.
        """
        return int(await self._read("SCARD", r=r, timeout=timeout))

    @async_one_pass
    async def members(
        self, *, r: int | None = None, timeout: float | None = None
    ) -> AsyncIterator[K]:
        """Iterate over the members, one page at a time, as iterating over the set does.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for each page.

        Returns:
            A one-pass iterator.

        Raises:
            KVError: During iteration, if a page could not be read.
        """
        async for page in self._scan("SSCAN", r, timeout):
            for member in page:
                yield self._codec.name(member)

    def __aiter__(self) -> AsyncIterator[K]:
        return aiter(self.members())


class AsyncRemoteHyperLogLog(AsyncContainer[Any, Any], AsyncEstimateAccess):
    """A HyperLogLog, from `db.hyperloglog(key)`: it estimates how many distinct elements it got.

    With a `Client`, `len()` returns the estimate. Every call raises `WrongType` if the key has
    another type.
    """

    async def add(
        self, element: Key, *, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> bool:
        """Add an element.

        Args:
            element: The element, as str or bytes.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the estimate may have changed. This does not show whether the element is new.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        return await self._write(
            "PFADD", name_bytes(element), convert=bool, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def update(
        self,
        elements: AsyncSource[Key],
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Add any number of elements. A collection of up to 10,000 and 1 MiB is added atomically.

        Args:
            elements: The elements, as str or bytes.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            Whether the estimate may have changed.

        Raises:
            Uncertain: Some members may have been written. The call can be repeated.
            KVError: Any other failure. Nothing was written.
        """
        return await self._write_groups(
            "PFADD", await _groups(elements), bool, (ttl, keep_ttl), timeout
        )

    async def count(self, *others: Key, r: int | None = None, timeout: float | None = None) -> int:
        """Estimate the number of distinct elements.

        Args:
            *others: The keys of further HyperLogLogs in this keyspace, whose elements count too.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The estimate, whose standard error is 0.81 %.

        Raises:
            KVError: The read failed.
        """
        return int(await self._read("PFCOUNT", *map(key_bytes, others), r=r, timeout=timeout))

    async def merge(
        self, *others: Key, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> None:
        """Add the elements of other HyperLogLogs.

        Args:
            *others: Their keys in this keyspace.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        await self._write(
            "PFMERGE",
            *map(key_bytes, others),
            convert=nothing,
            expiry=(ttl, keep_ttl),
            timeout=timeout,
        )


def _encoded(member: Key) -> tuple[bytes]:
    return (name_bytes(member),)


async def _groups(*sources: AsyncSource[Key]) -> Iterator[list[bytes]]:
    return writes_of(joined([await async_collected(each) for each in sources]), _encoded)
