"""What the handles of all typed keys have in common: deletion, expiry, groups and pages."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Iterable
from datetime import timedelta
from typing import Any, Generic

from kvclient._api.async_commands import AsyncCommands
from kvclient._base.ttl import ExpiresAt
from kvclient._calls import validation
from kvclient._calls.commands import Argument, seconds_of_pttl
from kvclient._calls.conditions import wait_seconds
from kvclient._calls.members import GROUP_MEMBERS, PAGE_MEMBERS, Codec, K, V
from kvclient._calls.validation import Key
from kvclient.errors import (
    InvalidRequest,
    KVError,
    PartialFailure,
    Uncertain,
    WrongType,
    unrepeatable,
)
from kvproto.process.real_time import monotonic

_BLOCK_S = 0.001, 60.0
"""The shortest and the longest time for which one request waits. Redis takes 0 to mean forever."""


class AsyncContainer(Generic[K, V]):
    """The base class of the handles for typed keys. A handle holds no data."""

    def __init__(self, keyspace: AsyncCommands, key: Key, codec: Codec[K, V]) -> None:
        self._keyspace, self._key, self._codec = keyspace, validation.key_bytes(key), codec

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._key!r} in keyspace {self._keyspace.name}>"

    @property
    def key(self) -> bytes:
        """The key."""
        return self._key

    async def exists(self, *, timeout: float | None = None) -> bool:
        """Check whether the key exists. A typed key exists as long as it has a member.

        Args:
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the key exists, with this type or another.

        Raises:
            KVError: The read failed.
        """
        return bool(await self._run("EXISTS", timeout=timeout))

    async def delete(self, *, timeout: float | None = None) -> None:
        """Delete the key with all its members. This is one write, whatever their number.

        Args:
            timeout: Seconds for the whole call, including retries.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        await self._run("DEL", timeout=timeout)

    async def expire(
        self, ttl: float | timedelta | ExpiresAt, *, timeout: float | None = None
    ) -> bool:
        """Set the TTL of the whole key. Writing members does not change it.

        Args:
            ttl: Seconds from now, a timedelta, an `ExpiresAt`, or `math.inf` for no expiry.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the key exists.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        if not (lifetime := validation.ttl_milliseconds(ttl)):
            raise TypeError("ttl must not be None; pass math.inf for no expiry")
        if not isinstance(lifetime, ExpiresAt):
            return bool(await self._run("PEXPIRE", lifetime, timeout=timeout))
        if lifetime.expires_ms:
            return bool(await self._run("PEXPIREAT", lifetime.expires_ms, timeout=timeout))
        return any(await self._run_all(("PERSIST",), ("EXISTS",), timeout=timeout))

    async def ttl(self, *, timeout: float | None = None) -> float | None:
        """Read the remaining TTL of the key.

        Args:
            timeout: Seconds for the whole call, including retries.

        Returns:
            The seconds until it expires, `math.inf` if it does not expire, or None if it is absent.

        Raises:
            KVError: The read failed.
        """
        return seconds_of_pttl(await self._run("PTTL", timeout=timeout))

    async def _run_waiting(
        self, name: str, *arguments: Argument, wait: float, timeout: float | None
    ) -> Any:
        """Run a command that removes something, or its blocking form for `wait` seconds."""
        left_s = wait_seconds(wait)
        ends_at = monotonic() + left_s
        default_s = self._keyspace._connection.timeout_s  # noqa: SLF001
        timeout_s = validation.timeout_seconds(timeout, default_s)
        reply = None if left_s else await self._run(name, *arguments, timeout=timeout_s)
        while reply is None and left_s > 0:
            block_s = max(_BLOCK_S[0], min(left_s, _BLOCK_S[1]))
            reply = await self._run(f"B{name}", *arguments, block_s, timeout=block_s + timeout_s)
            left_s = ends_at - monotonic()
        return reply

    async def _run(
        self, name: str, *arguments: Argument, timeout: float | None, exact: bool = False
    ) -> Any:
        """Run a command on the key. With `exact`, its reply is never that of a repeated write."""
        commands = [(name, self._key, *arguments)]
        replies = await self._keyspace.run_commands(
            commands, repeat_writes=not exact, timeout=timeout
        )
        return replies[0]

    async def _run_all(self, *commands: tuple[Argument, ...], timeout: float | None) -> list[Any]:
        """Run a write and a read on the key in one request, and raise the first error."""
        try:
            return await self._keyspace.run_commands(
                [(name, self._key, *rest) for name, *rest in commands], timeout=timeout
            )
        except PartialFailure as failure:
            place, error = next(iter(failure.errors.items()))
            if place:
                text = f"the write succeeded, but not the read after it: {error}"
                raise unrepeatable(Uncertain(text)) from error
            raise error from None

    async def _pop_member(
        self, read: str, remove: str, member: bytes, timeout: float | None
    ) -> Any:
        """Read and remove a member in one request, which the node runs under one latch."""
        commands = [(name, self._key, member) for name in (read, remove)]
        try:
            replies = await self._keyspace.run_commands(
                commands, repeat_writes=False, timeout=timeout
            )
        except PartialFailure as failure:
            if 1 in failure.errors:
                raise failure.errors[1] from None
            text = f"the member was removed, but could not be read: {failure.errors[0]}"
            raise unrepeatable(Uncertain(text)) from failure
        return replies[0]

    async def _run_groups(
        self, name: str, groups: Iterable[list[bytes]], timeout: float | None
    ) -> list[int]:
        """Run a command for each group of members, and return the replies."""
        replies: list[int] = []
        default_s = self._keyspace._connection.timeout_s  # noqa: SLF001
        for group in groups:
            # The timeout is for `GROUP_MEMBERS` members, of which each has up to two arguments.
            shares = math.ceil(len(group) / (2 * GROUP_MEMBERS))
            timeout_s = shares * validation.timeout_seconds(timeout, default_s)
            try:
                replies.append(await self._run(name, *group, timeout=timeout_s))
            except KVError as error:
                if not replies:
                    raise
                text = f"only the first {len(replies):,} groups of members are confirmed: {error}"
                partial = Uncertain(text, replies=error.replies)
                partial.retry_safe = error.retry_safe and not name.endswith("PUSH")
                raise partial from error
        return replies

    async def _scan(self, name: str, timeout: float | None) -> AsyncIterator[list[bytes]]:
        """Yield the pages of HSCAN, SSCAN or ZSCAN."""
        cursor = b""
        while cursor != b"0":
            cursor, page = await self._run(
                name, cursor or 0, "COUNT", PAGE_MEMBERS, timeout=timeout
            )
            yield page

    async def _page(
        self, command: Callable[[int], tuple[Any, ...]], count: int, timeout: float | None
    ) -> tuple[list[Any], int]:
        """Read up to `count` members, or fewer if they are large. Return them and that limit."""
        while True:
            try:
                return await self._run(*command(count), timeout=timeout), count
            except InvalidRequest as error:
                if count == 1 or isinstance(error, WrongType):
                    raise
                count = max(1, count // 8)
