"""The handle for a sorted set."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from collections.abc import AsyncIterator
from typing import Any, Never, overload

from kvclient._api.containers.async_base import AsyncContainer
from kvclient._api.containers.protocols import MISSING, AsyncMappingAccess
from kvclient._base.advice import explain_missing, hide_catch_alls
from kvclient._base.sources import AsyncSource, async_collected
from kvclient._base.ttl import TTL
from kvclient._calls import conditions
from kvclient._calls.async_one_pass import async_one_pass
from kvclient._calls.commands import Argument
from kvclient._calls.handle_advice import wrong_update
from kvclient._calls.members import (
    D,
    K,
    Pairs,
    inclusive,
    name_bytes,
    number_bytes,
    pairs_of,
    removals_of,
    writes_of,
)
from kvclient._calls.score_pages import ScorePages
from kvclient._calls.validation import Key, checked_pair


class AsyncRemoteSortedSet(AsyncContainer[K, Any], AsyncMappingAccess[K, float]):
    """A sorted set, from `db.sorted_set(key)`: members with scores, in the order of the scores.

    With a `Client` it is a `MutableMapping` from members to scores. Members are given as str or
    bytes. Those with equal scores are ordered by their bytes. Every call raises `WrongType` if the
    key has another type.
    """

    _type_name = "sorted set"

    @overload  # type: ignore[override,unused-ignore]
    async def get(
        self, member: Key, *, r: int | None = None, timeout: float | None = None
    ) -> float | None: ...

    @overload
    async def get(
        self, member: Key, default: D, *, r: int | None = None, timeout: float | None = None
    ) -> float | D: ...

    async def get(
        self,
        member: Key,
        default: Any = None,
        *,
        r: int | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Read a member's score.

        Args:
            member: The member.
            default: The result if the member is absent.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The score as a float, or `default`.

        Raises:
            KVError: The read failed.
        """
        score = await self._read("ZSCORE", name_bytes(member), r=r, timeout=timeout)
        return default if score is None else float(score)

    async def put(
        self,
        member: Key,
        score: float,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Add a member, or change its score.

        Args:
            member: The member.
            score: Its new score.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the member is new.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        return await self._write(
            "ZADD",
            *_encoded((member, score)),
            convert=bool,
            expiry=(ttl, keep_ttl),
            timeout=timeout,
        )

    @explain_missing("scores")
    @hide_catch_alls
    async def update(  # type: ignore[override,unused-ignore]  # noqa: D417
        self,
        scores: Pairs[float] | AsyncSource[tuple[Key, float]],
        /,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
        **unknown: Never,
    ) -> int:
        """Add or change any number of members, atomically for a collection of up to 341 and 1 MiB.

        Args:
            scores: A mapping, or pairs of member and score.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            How many of the members are new.

        Raises:
            Uncertain: Some members may have been written. The call can be repeated.
            KVError: Any other failure. Nothing was written.
        """
        if unknown or scores is None:
            raise wrong_update(unknown)
        conditions.flag("keep_ttl", keep_ttl)
        given = scores.items() if isinstance(scores, AsyncMappingAccess) else scores
        pairs, expiry = pairs_of(await async_collected(given)), (ttl, keep_ttl)
        return await self._write_groups("ZADD", writes_of(pairs, _encoded), int, expiry, timeout)

    async def setdefault(
        self,
        member: Key,
        default: float,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> float:  # type: ignore[override,unused-ignore]
        """Add a member unless it exists. This needs a majority of the key's replicas.

        Args:
            member: The member.
            default: The score of a new member.
            ttl: A new TTL for the whole key, as for `expire`. It is stored before the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The member's score afterwards.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        score, name = _encoded((member, default))
        commands = ("ZADD", "NX", score, name), ("ZSCORE", name)

        def result(is_new: int, found: float | None) -> float:
            return float(default if is_new or found is None else found)

        return await self._write_and_read(
            *commands, result, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def keep_highest(
        self,
        member: Key,
        score: float,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Set a member's score unless it has a higher one. This needs a majority of replicas.

        Args:
            member: The member, which is added if it is absent.
            score: The new score.
            ttl: A new TTL for the whole key, as for `expire`. It is stored before the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the member was added, or its score has changed.

        Raises:
            Uncertain: The call may have been applied. Repeating it is safe.
            KVError: Any other failure. Nothing was changed.
        """
        words = _encoded((member, score))
        return await self._write(
            "ZADD", "GT", "CH", *words, convert=bool, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def keep_lowest(
        self,
        member: Key,
        score: float,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bool:
        """Set a member's score unless it has a lower one. This needs a majority of replicas.

        Args:
            member: The member, which is added if it is absent.
            score: The new score.
            ttl: A new TTL for the whole key, as for `expire`. It is stored before the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the member was added, or its score has changed.

        Raises:
            Uncertain: The call may have been applied. Repeating it is safe.
            KVError: Any other failure. Nothing was changed.
        """
        words = _encoded((member, score))
        return await self._write(
            "ZADD", "LT", "CH", *words, convert=bool, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def incr(
        self,
        member: Key,
        by: float = 1,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> float:
        """Add to a member's score, or to 0. This needs a majority of the key's replicas.

        Args:
            member: The member.
            by: The amount, which may be negative.
            ttl: A new TTL for the whole key, as for `expire`. It is stored before the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The new score.

        Raises:
            Uncertain: The call may have been applied. `resolve` completes it, and counts it once.
            KVError: Any other failure. Nothing was changed.
        """
        words = number_bytes("by", by), name_bytes(member)
        return await self._write(
            "ZINCRBY", *words, convert=float, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def discard(
        self, *members: Key, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> int:
        """Remove members, whether or not they exist.

        Args:
            *members: The members.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            How many of them existed.

        Raises:
            Uncertain: Some members may have been written. The call can be repeated.
            KVError: Any other failure. Nothing was written.
        """
        groups = removals_of(members)
        return await self._write_groups("ZREM", groups, int, (ttl, keep_ttl), timeout)

    async def discard_between(
        self,
        low: float,
        high: float,
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Remove the members whose scores lie in a range.

        Other calls can use the key after each group of 2,048 members.

        Args:
            low: The lowest score, inclusive.
            high: The highest score, inclusive.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            How many members were removed, without those of attempts that were repeated.

        Raises:
            Uncertain: The write may have been applied, or only in part if it has over 511 members.
            KVError: Any other failure. Nothing was written.
        """
        pipeline = self._pipeline(("ZREMRANGEBYSCORE", *_bounds(low, high)), expiry=(ttl, keep_ttl))
        return await self._remove_range(pipeline, int, 0, timeout)

    @overload  # type: ignore[override,unused-ignore]
    async def pop(self, member: Key, *, timeout: float | None = None) -> float: ...

    @overload
    async def pop(self, member: Key, default: D, *, timeout: float | None = None) -> float | D: ...

    async def pop(
        self, member: Key, default: Any = MISSING, *, timeout: float | None = None
    ) -> Any:
        """Remove a member and return its score. Only one of concurrent callers gets it.

        Args:
            member: The member.
            default: The result if the member is absent.
            timeout: Seconds for the whole call.

        Returns:
            The score, or `default`.

        Raises:
            KeyError: The member is absent, and there is no default.
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """

        def result(score: float | None) -> Any:
            if score is None and default is MISSING:
                raise KeyError(member)
            return default if score is None else float(score)

        if (score := await self.get(member, timeout=timeout)) is None:
            return result(None)
        name = name_bytes(member)
        return await self._pop_member(
            ("ZSCORE", "ZREM"), name, result, lambda found: _restore([name, found]), timeout, score
        )

    async def pop_min(self, *, wait: float = 0, timeout: float | None = None) -> tuple[K, float]:
        """Remove the first member, which no other caller gets. This needs a majority of replicas.

        Args:
            wait: Seconds to wait for a member if there is none. It may be `math.inf`.
            timeout: Seconds that the call may take in addition to `wait`.

        Returns:
            The member and its score.

        Raises:
            KeyError: The sorted set is empty.
            Uncertain: A member may have been removed. `resolve` returns it.
            KVError: Any other failure. Nothing was changed.
        """
        return await self._pop_waiting(
            "ZPOPMIN", convert=self._popped, restore=_restore, wait=wait, timeout=timeout
        )

    async def pop_max(self, *, wait: float = 0, timeout: float | None = None) -> tuple[K, float]:
        """Remove the last member, which no other caller gets. This needs a majority of replicas.

        Args:
            wait: Seconds to wait for a member if there is none. It may be `math.inf`.
            timeout: Seconds that the call may take in addition to `wait`.

        Returns:
            The member and its score.

        Raises:
            KeyError: The sorted set is empty.
            Uncertain: A member may have been removed. `resolve` returns it.
            KVError: Any other failure. Nothing was changed.
        """
        return await self._pop_waiting(
            "ZPOPMAX", convert=self._popped, restore=_restore, wait=wait, timeout=timeout
        )

    async def rank(
        self,
        member: Key,
        *,
        reverse: bool = False,
        r: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Find a member's position. A large key is slow only at first.

        Args:
            member: The member.
            reverse: Count from the highest score.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The number of members before it.

        Raises:
            KeyError: The member is absent.
            KVError: The read failed.
        """
        name = "ZREVRANK" if reverse else "ZRANK"
        if (rank := await self._read(name, name_bytes(member), r=r, timeout=timeout)) is None:
            raise KeyError(member)
        return int(rank)

    @hide_catch_alls
    async def range(  # noqa: D417
        self,
        start: int | None = None,
        stop: int | None = None,
        *,
        reverse: bool = False,
        r: int | None = None,
        timeout: float | None = None,
        **unknown: Never,
    ) -> list[tuple[K, float]]:
        """Read up to 100,000 members by position. `range(0, 10, reverse=True)` is the top ten.

        Args:
            start: The first position, as in a slice.
            stop: The position after the last, as in a slice. -1 is refused after a start.
            reverse: Count from the highest score.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Pairs of member and score.

        Raises:
            KVError: The read failed.
        """
        if unknown:
            raise TypeError(
                f"range() got an unexpected keyword argument {next(iter(unknown))!r}: it returns "
                "members with scores, the highest first with reverse=True; between() takes scores"
            )
        options = ("REV", "WITHSCORES") if reverse else ("WITHSCORES",)
        found = await self._read("ZRANGE", *inclusive(start, stop), *options, r=r, timeout=timeout)
        return [(self._codec.name(member), float(score)) for member, score in found]

    @async_one_pass
    async def between(
        self,
        low: float = -math.inf,
        high: float = math.inf,
        *,
        reverse: bool = False,
        r: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[tuple[K, float]]:
        """Iterate over any number of members whose scores lie in a range, one page at a time.

        Args:
            low: The lowest score, inclusive.
            high: The highest score, inclusive.
            reverse: Begin with the highest score. `low` still comes first.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for each page.

        Returns:
            An iterator of pairs of member and score.

        Raises:
            KVError: The read failed.
        """
        pages = ScorePages(*_bounds(low, high), reverse=reverse)
        while not pages.is_complete:
            page, count = await self._page(pages.command, pages.count, r, timeout)
            for member, score in pages.take(page, count):
                yield self._codec.name(member), score

    async def contains(
        self, member: Key, *, r: int | None = None, timeout: float | None = None
    ) -> bool:
        """Check whether a member exists.

        Args:
            member: The member.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether it exists.

        Raises:
            KVError: The read failed.
        """
        return await self.get(member, r=r, timeout=timeout) is not None

    async def length(
        self,
        low: float = -math.inf,
        high: float = math.inf,
        *,
        r: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Count the members, or those in a range of scores. A large key is slow only at first.

        Args:
            low: The lowest score, inclusive.
            high: The highest score, inclusive.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The number of members.

        Raises:
            KVError: The read failed.
        """
        if (low, high) == (-math.inf, math.inf):
            return int(await self._read("ZCARD", r=r, timeout=timeout))
        return int(await self._read("ZCOUNT", *_bounds(low, high), r=r, timeout=timeout))

    def _items(self, r: int | None) -> AsyncIterator[tuple[K, float]]:
        return self.between(r=r)

    @async_one_pass
    async def _names(self, r: int | None) -> AsyncIterator[K]:
        async for member, _ in self.between(r=r):
            yield member

    async def _remove(self, name: Key) -> None:
        await self._remove_existing("ZREM", name)

    def _popped(self, reply: list[Any] | None) -> tuple[K, float]:
        if not reply:
            raise KeyError("pop from an empty sorted set; wait= sets how long a pop waits")
        return self._codec.name(reply[-2]), float(reply[-1])


def _encoded(item: tuple[Key, float]) -> tuple[bytes, bytes]:
    member, score = checked_pair(item)
    return number_bytes("a score", score), name_bytes(member)


def _restore(reply: list[Any]) -> tuple[Argument, ...]:
    return "ZADD", "NX", *_encoded((reply[-2], float(reply[-1])))


def _bounds(low: float, high: float) -> tuple[bytes, bytes]:
    return number_bytes("low", low), number_bytes("high", high)
