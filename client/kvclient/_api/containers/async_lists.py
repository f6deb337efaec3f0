"""The handle for a list."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any, Literal, Never, TypeAlias

from kvclient._api.containers.async_base import AsyncContainer
from kvclient._api.containers.protocols import AsyncSequenceAccess
from kvclient._base.advice import hide_catch_alls
from kvclient._base.sources import AsyncSource, async_collected
from kvclient._base.ttl import TTL
from kvclient._calls import validation
from kvclient._calls.async_one_pass import async_one_pass
from kvclient._calls.commands import Argument, nothing
from kvclient._calls.members import (
    PAGE_MEMBERS,
    V,
    inclusive,
    index_of,
    next_page_size,
    writes_of,
)
from kvclient._calls.validation import Key
from kvclient.errors import InvalidRequest
from kvproto.formats.reasons import Reason

End: TypeAlias = Literal["left", "right"]


class AsyncRemoteList(AsyncContainer[Any, V], AsyncSequenceAccess[V]):
    """A list, from `db.list(key)`. It works like a `collections.deque`, and serves as a queue.

    With a `Client` it is a `Sequence`. Calls that remove or replace single items need a majority of
    the key's replicas. Every call raises `WrongType` if the key has another type.
    """

    _type_name = "list"

    async def append(
        self, item: V, *, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> int:
        """Add an item at the right end.

        Args:
            item: The item.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The length of the list afterwards.

        Raises:
            Uncertain: The call may have been applied. `resolve` completes it, and applies it once.
            KVError: Any other failure. Nothing was changed.
        """
        return await self._write(
            "RPUSH", *self._encoded(item), convert=int, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def appendleft(
        self, item: V, *, ttl: TTL = None, keep_ttl: bool = False, timeout: float | None = None
    ) -> int:
        """Add an item at the left end.

        Args:
            item: The item.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The length of the list afterwards.

        Raises:
            Uncertain: The call may have been applied. `resolve` completes it, and applies it once.
            KVError: Any other failure. Nothing was changed.
        """
        return await self._write(
            "LPUSH", *self._encoded(item), convert=int, expiry=(ttl, keep_ttl), timeout=timeout
        )

    async def extend(
        self,
        items: AsyncSource[V],
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Add items at the right end, atomically for a collection of up to 1,023 and 1 MiB.

        Args:
            items: The items.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            The length of the list afterwards, or 0 if there were no items to add.

        Raises:
            Uncertain: The call may have been applied. `resolve` completes it, and applies it once.
            KVError: Any other failure. Nothing was changed.
        """
        return await self._write_groups(
            "RPUSH",
            writes_of(await async_collected(items), self._encoded),
            int,
            (ttl, keep_ttl),
            timeout,
        )

    async def extendleft(
        self,
        items: AsyncSource[V],
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Add items at the left end, which reverses them. This is atomic when `extend` is.

        Args:
            items: The items.
            ttl: A new TTL for the whole key, as for `expire`. It is stored with the change.
            keep_ttl: Keep the key's expiry time; `ttl` then applies only if the key has none.
            timeout: Seconds for each group, including retries.

        Returns:
            The length of the list afterwards, or 0 if there were no items to add.

        Raises:
            Uncertain: The call may have been applied. `resolve` completes it, and applies it once.
            KVError: Any other failure. Nothing was changed.
        """
        return await self._write_groups(
            "LPUSH",
            writes_of(await async_collected(items), self._encoded),
            int,
            (ttl, keep_ttl),
            timeout,
        )

    @hide_catch_alls
    async def pop(self, *extra: Never, wait: float = 0, timeout: float | None = None) -> V:  # noqa: D417
        """Remove the item at the right end. No other caller gets it.

        Args:
            wait: Seconds to wait for an item if the list is empty. It may be `math.inf`.
            timeout: Seconds that the call may take in addition to `wait`.

        Returns:
            The item.

        Raises:
            IndexError: The list is empty.
            DecodeError: The item is not in the view's format. It is in the error's `value`.
            Uncertain: An item may have been taken. `resolve` returns it, and otherwise the
                cluster's `pop_in_doubt` applies to it.
            KVError: Any other failure. Nothing was changed.
        """
        if extra:
            raise TypeError("pop() takes no position or count: use popleft() for the first item")
        return await self._take("RPOP", wait=wait, timeout=timeout)

    async def popleft(self, *, wait: float = 0, timeout: float | None = None) -> V:
        """Remove the item at the left end. No other caller gets it.

        Args:
            wait: Seconds to wait for an item if the list is empty. It may be `math.inf`.
            timeout: Seconds that the call may take in addition to `wait`.

        Returns:
            The item.

        Raises:
            IndexError: The list is empty.
            DecodeError: The item is not in the view's format. It is in the error's `value`.
            Uncertain: An item may have been taken. `resolve` returns it, and otherwise the
                cluster's `pop_in_doubt` applies to it.
            KVError: Any other failure. Nothing was changed.
        """
        return await self._take("LPOP", wait=wait, timeout=timeout)

    async def move(
        self,
        destination: Key,
        *,
        take: End = "left",
        put: End = "right",
        wait: float = 0,
        timeout: float | None = None,
    ) -> V:
        """Move an item to another list, so that it is not lost if its worker crashes.

        Args:
            destination: The key of a list in this keyspace.
            take: The end of this list from which the item is removed.
            put: The end of the destination at which it is added.
            wait: Seconds to wait for an item if the list is empty. It may be `math.inf`.
            timeout: Seconds that the call may take in addition to `wait`.

        Returns:
            The item.

        Raises:
            IndexError: The list is empty.
            Uncertain: An item may have been moved, or may still be. `resolve` returns it.
            KVError: Any other failure. Nothing was changed.
        """
        if not {take, put} <= {"left", "right"}:
            raise InvalidRequest(
                f"take and put must be 'left' or 'right', got {take!r} and {put!r}"
            )
        arguments = validation.key_bytes(destination), take, put
        return await self._take("LMOVE", *arguments, wait=wait, timeout=timeout)

    async def get(self, index: int, *, r: int | None = None, timeout: float | None = None) -> V:
        """Read one item. The middle of a long list is slow only at first.

        Args:
            index: The position. A negative one counts from the right end.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The item.

        Raises:
            IndexError: The list has no such position.
            KVError: The read failed.
        """
        if (stored := await self._read("LINDEX", index_of(index), r=r, timeout=timeout)) is None:
            raise IndexError("list index out of range")
        return self._codec.value(self._key, stored)

    async def put(self, index: int, item: V, *, timeout: float | None = None) -> None:
        """Replace one item.

        Args:
            index: The position. A negative one counts from the right end.
            item: The new item.
            timeout: Seconds for the whole call, including retries.

        Raises:
            IndexError: The list has no such position.
            Uncertain: The call may have been applied, so repeating it may apply it twice.
            KVError: Any other failure. Nothing was changed.
        """
        try:
            await self._write(
                "LSET", index_of(index), *self._encoded(item), convert=nothing, timeout=timeout
            )
        except InvalidRequest as error:
            if error.reason is not Reason.NO_SUCH_INDEX:
                raise
            raise IndexError("list assignment index out of range") from None

    async def range(
        self,
        start: int | None = None,
        stop: int | None = None,
        *,
        r: int | None = None,
        timeout: float | None = None,
    ) -> list[V]:
        """Read up to 100,000 items by position. To read more, iterate over the list.

        Args:
            start: The first position, as in a slice.
            stop: The position after the last, as in a slice. -1 is refused after a start.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The items.

        Raises:
            KVError: The read failed.
        """
        found = await self._read("LRANGE", *inclusive(start, stop), r=r, timeout=timeout)
        return [self._codec.value(self._key, each) for each in found]

    async def trim(
        self, start: int | None = None, stop: int | None = None, *, timeout: float | None = None
    ) -> None:
        """Keep only a slice of the list. `trim(-100)` keeps the last 100 items.

        A call that removes over 1,023 items is not atomic, and other calls can use the list after
        each group of 2,048 items.

        Args:
            start: The first position to keep, as in a slice.
            stop: The position after the last, as in a slice. After a start, -1 is refused, and so
                is 0 unless the start is positive.
            timeout: Seconds for each group, including retries.

        Raises:
            Uncertain: The call may have been applied, so repeating it may apply it twice.
            KVError: Any other failure. Nothing was changed.
        """
        if stop == 0 and start is not None and index_of(start) <= 0:
            raise InvalidRequest(
                "a stop of 0 keeps the first item in Redis, but no item in a slice: use "
                "trim(0, 1) to keep the first item, or trim(stop=n) if n can be 0"
            )
        pipeline = self._pipeline(("LTRIM", *inclusive(start, stop)))
        await self._remove_range(pipeline, nothing, 0, timeout)

    async def remove(self, item: V, *, timeout: float | None = None) -> bool:
        """Remove the first occurrence of an item.

        Args:
            item: The item. A view also finds it if another program has encoded it differently.
            timeout: Seconds for the whole call, including retries.

        Returns:
            True, because an item that is missing raises ValueError.

        Raises:
            ValueError: The list does not have the item.
            Uncertain: The call may have been applied, so repeating it may apply it twice.
            KVError: Any other failure. Nothing was changed.
        """
        encoded = self._codec.values.encode(item)
        if await self._write("LREM", 1, encoded, convert=int, timeout=timeout):
            return True
        if self._has_other_encodings:
            async for stored in self._stored_items(reverse=False, r=None, timeout=timeout):
                is_equal = self._codec.values.holds(stored, encoded)
                if is_equal and await self._write("LREM", 1, stored, convert=bool, timeout=timeout):
                    return True
        raise ValueError("the item is not in the list")

    async def index(  # type: ignore[override,unused-ignore]
        self,
        item: V,
        start: int = 0,
        stop: int | None = None,
        *,
        r: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Find the first occurrence of an item.

        Args:
            item: The item, which is compared as for `remove`.
            start: The first position to search.
            stop: The position after the last one to search. Both may be negative, as in a slice.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Its position.

        Raises:
            ValueError: The list does not have the item.
            KVError: The read failed.
        """
        is_whole = (start, stop) == (0, None)
        positions = await self._positions(item, r, timeout, most=int(is_whole))
        if not is_whole:
            allowed = range(await self.length(r=r, timeout=timeout))[start:stop]
            positions = [each for each in positions if each in allowed]
        if not positions:
            raise ValueError("the item is not in the list")
        return positions[0]

    async def count(self, item: V, *, r: int | None = None, timeout: float | None = None) -> int:
        """Count the occurrences of an item.

        Args:
            item: The item, which is compared as for `remove`.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Their number.

        Raises:
            KVError: The read failed.
        """
        return len(await self._positions(item, r, timeout))

    async def contains(
        self, item: V, *, r: int | None = None, timeout: float | None = None
    ) -> bool:
        """Check whether the list has an item.

        Args:
            item: The item, which is compared as for `remove`.
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the list has it.

        Raises:
            KVError: The read failed.
        """
        return bool(await self._positions(item, r, timeout, most=1))

    async def length(self, *, r: int | None = None, timeout: float | None = None) -> int:
        """Count the items.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The number of items.

        Raises:
            KVError: The read failed.
        """
        return int(await self._read("LLEN", r=r, timeout=timeout))

    def __aiter__(self) -> AsyncIterator[V]:
        return aiter(self._items(reverse=False))

    @property
    def _has_other_encodings(self) -> bool:
        return self._codec.values.is_equal is not None

    async def _positions(
        self, item: V, r: int | None, timeout: float | None, most: int = 0
    ) -> list[int]:
        """Return the first `most` positions of an item, or all of them for 0."""
        encoded = self._codec.values.encode(item)
        if not self._has_other_encodings:
            return [*await self._read("LPOS", encoded, "COUNT", most, r=r, timeout=timeout)]
        positions, position = [], -1
        async for stored in self._stored_items(reverse=False, r=r, timeout=timeout):
            position += 1
            if self._codec.values.holds(stored, encoded):
                positions.append(position)
                if len(positions) == most:
                    break
        return positions

    @async_one_pass
    async def _items(self, *, reverse: bool) -> AsyncIterator[V]:
        async for stored in self._stored_items(reverse=reverse, r=None, timeout=None):
            yield self._codec.value(self._key, stored)

    async def _stored_items(
        self, *, reverse: bool, r: int | None, timeout: float | None
    ) -> AsyncIterator[bytes]:
        def command(start: int, count: int) -> tuple[Argument, ...]:
            last = start + count - 1
            return ("LRANGE", ~last, ~start) if reverse else ("LRANGE", start, last)

        start, count = 0, PAGE_MEMBERS
        while True:
            page, count = await self._page(partial(command, start), count, r, timeout)
            for stored in reversed(page) if reverse else page:  # noqa: UP028, RUF100
                yield stored
            if len(page) < count:
                return
            start, count = start + count, next_page_size(count, sum(map(len, page)))

    async def _take(self, name: str, *arguments: Argument, wait: float, timeout: float | None) -> V:
        """Run a command that removes an item, or its blocking form, and return the item."""

        def push(reply: Any) -> tuple[Argument, ...]:
            return f"{name[0]}PUSH", _stored_in(reply)

        restore = None if name == "LMOVE" else push  # A moved item stays at its destination.
        return await self._pop_waiting(
            name, *arguments, convert=self._item, restore=restore, wait=wait, timeout=timeout
        )

    def _item(self, reply: Any) -> V:
        if reply is None:
            raise IndexError("pop from an empty list; wait= sets how long a pop waits")
        return self._codec.value(self._key, _stored_in(reply))

    def _encoded(self, item: V) -> tuple[bytes]:
        return (self._codec.stored(item),)


def _stored_in(reply: Any) -> bytes:
    """Return the item in the reply of a pop. That of a blocking one also has the key."""
    item: bytes = reply[1] if isinstance(reply, list) else reply
    return item
