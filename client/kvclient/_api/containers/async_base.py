"""What the handles of all typed keys have in common: deletion, expiry, groups and pages."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar

from kvclient._api.async_commands import AsyncCommands
from kvclient._base.ttl import TTL, ExpiresAt
from kvclient._calls import validation
from kvclient._calls.cleanups import giving_back
from kvclient._calls.commands import Argument, only_reply, request_of, seconds_of_pttl
from kvclient._calls.conditions import wait_seconds
from kvclient._calls.handle_advice import HandleAdvice
from kvclient._calls.members import GROUP_MEMBERS, PAGE_MEMBERS, Codec, K, V, name_bytes
from kvclient._calls.pipeline import GroupedWrite, Pipeline
from kvclient._calls.validation import Key
from kvclient.errors import (
    InvalidRequest,
    KVError,
    Uncertain,
    WrongType,
    unrepeatable,
)
from kvproto.policy.command_retries import digest_of, score_in_text, score_text
from kvproto.process.real_time import monotonic

T = TypeVar("T")
Expiry: TypeAlias = tuple[TTL, bool]
"""The arguments `ttl` and `keep_ttl` of a write."""

Restore: TypeAlias = Callable[[Any], tuple[Argument, ...]]
"""Returns the command, without the key, that adds what a pop has removed unless that exists."""

_UNCHANGED: Expiry = None, False
_BLOCK_S = 0.001, 60.0
"""The shortest and the longest time for which one request waits. Redis takes 0 to mean forever."""
_LEASE_S = 10.0
"""How long a dead node's lease can delay the write that gives back a counting field."""
_MISSES_MAX = 3
"""After this many requests, a pop by name removes a changing value that no node can keep."""


class _Changed(Exception):
    """A pop by name has found another value, which is the argument, and has not removed it."""


class AsyncContainer(HandleAdvice, Generic[K, V]):
    """The base class of the handles for typed keys. A handle holds no data."""

    def __init__(self, keyspace: AsyncCommands, key: Key, codec: Codec[K, V]) -> None:
        self._keyspace, self._key, self._codec = keyspace, validation.key_bytes(key), codec

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._key!r} in keyspace {self._keyspace.name}>"

    @property
    def key(self) -> bytes:
        """The key."""
        return self._key

    async def exists(self, *, r: int | None = None, timeout: float | None = None) -> bool:
        """Check whether the key exists. A typed key exists as long as it has a member.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the key exists, with this type or another.

        Raises:
            KVError: The read failed.
        """
        return bool(await self._read("EXISTS", r=r, timeout=timeout))

    async def delete(self, *, timeout: float | None = None) -> bool:
        """Delete the key with all its members. This is one write, whatever their number.

        Args:
            timeout: Seconds for the whole call, including retries.

        Returns:
            Whether the key existed.

        Raises:
            Uncertain: The write may or may not have been applied.
            KVError: Any other failure. Nothing was written.
        """
        return await self._write("DEL", convert=bool, timeout=timeout)

    async def clear(self, *, timeout: float | None = None) -> None:
        """Delete the key, as `delete` does. Its TTL ends with it.

        Args:
            timeout: Seconds for the whole call, including retries.

        Raises:
            Uncertain: The key may or may not have been deleted.
            KVError: Any other failure. Nothing was deleted.
        """
        await self.delete(timeout=timeout)

    async def expire(
        self, ttl: float | timedelta | ExpiresAt, *, timeout: float | None = None
    ) -> bool:
        """Set the TTL of the whole key. Writing members changes it only with `ttl`.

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
            return await self._write("PEXPIRE", lifetime, convert=bool, timeout=timeout)
        if lifetime.expires_ms:
            return await self._write(
                "PEXPIREAT", lifetime.expires_ms, convert=bool, timeout=timeout
            )
        return await self._write_and_read(
            ("PERSIST",), ("EXISTS",), lambda *replies: any(replies), timeout=timeout
        )

    async def ttl(self, *, r: int | None = None, timeout: float | None = None) -> float | None:
        """Read the remaining TTL of the key.

        Args:
            r: How many replicas must respond. With 1, the key can be read wherever it can be
                changed, but the result may miss writes. Defaults to the keyspace's r.
            timeout: Seconds for the whole call, including retries.

        Returns:
            The seconds until it expires, `math.inf` if it does not expire, or None if it is absent.

        Raises:
            KVError: The read failed.
        """
        return seconds_of_pttl(await self._read("PTTL", r=r, timeout=timeout))

    # ---- reading ----

    async def _read(
        self, name: str, *arguments: Argument, r: int | None = None, timeout: float | None
    ) -> Any:
        """Run a command that only reads the key, and return its reply."""
        request = request_of(self._keyspace.name, [(name, self._key, *arguments)], r=r)
        pipeline = Pipeline(request, repeat_writes=False)
        return await self._keyspace._complete(pipeline, only_reply, timeout)  # noqa: SLF001

    async def _scan(
        self, name: str, r: int | None, timeout: float | None
    ) -> AsyncIterator[list[bytes]]:
        """Yield the pages of HSCAN, SSCAN or ZSCAN."""
        cursor = b""
        while cursor != b"0":
            cursor, page = await self._read(
                name, cursor or 0, "COUNT", PAGE_MEMBERS, r=r, timeout=timeout
            )
            yield page

    async def _page(
        self,
        command: Callable[[int], tuple[Any, ...]],
        count: int,
        r: int | None,
        timeout: float | None,
    ) -> tuple[list[Any], int]:
        """Read up to `count` members, or fewer if they are large. Return them and that limit."""
        while True:
            try:
                return await self._read(*command(count), r=r, timeout=timeout), count
            except InvalidRequest as error:
                if count == 1 or isinstance(error, WrongType):
                    raise
                count = max(1, count // 8)

    # ---- writing ----

    def _pipeline(
        self, *commands: tuple[Argument, ...], expiry: Expiry = _UNCHANGED, is_exact: bool = False
    ) -> Pipeline:
        """Return the pipeline of some commands, each without the key."""
        keyed = [(name, self._key, *rest) for name, *rest in commands]
        ttl, keep_ttl = expiry
        request = request_of(self._keyspace.name, keyed, ttl=ttl)
        request.keep_ttl = bool(keep_ttl) and ttl is not None
        return Pipeline(request, repeat_writes=True, is_exact=is_exact)

    async def _complete(
        self, pipeline: Pipeline, convert: Callable[[list[Any]], T], timeout: float | None
    ) -> T:
        """Run a pipeline. `convert` gives the call's result, also for `Uncertain.resolve`."""
        return await self._keyspace._complete(pipeline, convert, timeout)  # noqa: SLF001

    async def _write(
        self,
        *command: Argument,
        convert: Callable[[Any], T],
        expiry: Expiry = _UNCHANGED,
        timeout: float | None,
        is_exact: bool = False,
    ) -> T:
        """Run one command, and convert its reply. `is_exact` is as for `Pipeline`."""
        pipeline = self._pipeline(command, expiry=expiry, is_exact=is_exact)
        return await self._complete(pipeline, lambda each: convert(only_reply(each)), timeout)

    async def _write_and_read(
        self,
        write: tuple[Argument, ...],
        read: tuple[Argument, ...],
        convert: Callable[[Any, Any], T],
        *,
        expiry: Expiry = _UNCHANGED,
        timeout: float | None,
    ) -> T:
        """Run a write and a read in one request, and convert their replies."""

        def both(results: list[Any]) -> T:
            written = only_reply(results[:1])
            if isinstance(error := results[1], KVError):
                text = f"the write succeeded, but not the read after it: {error}"
                raise unrepeatable(Uncertain(text)) from error
            return convert(written, results[1])

        return await self._complete(self._pipeline(write, read, expiry=expiry), both, timeout)

    async def _remove_existing(
        self, command: str, name: Key, expiry: Expiry = _UNCHANGED, timeout: float | None = None
    ) -> bool:
        """Remove a member and return True, or raise KeyError if it is absent."""

        def require(count: int) -> bool:
            if not count:
                raise KeyError(name)
            return True

        return await self._write(
            command,
            name_bytes(name),
            convert=require,
            expiry=expiry,
            timeout=timeout,
            is_exact=True,
        )

    async def _remove_range(
        self, pipeline: Pipeline, convert: Callable[[int], T], removed: int, timeout: float | None
    ) -> T:
        """Run a removal in as many parts as the node chooses, and convert their total count."""
        pipeline.request.may_divide = True
        while True:
            try:
                reply = await self._complete(pipeline, only_reply, timeout)
            except Uncertain as error:
                if error.resolver is not None:
                    error.resolver = partial(self._remove_range, pipeline, convert, removed)
                raise
            removed += reply if isinstance(reply, int) else 0
            if not pipeline.rest:
                return convert(removed)
            pipeline.continue_with_rest()

    async def _pop(
        self,
        pipeline: Pipeline,
        removed: Callable[[list[Any]], Any],
        convert: Callable[[Any], T],
        restore: Restore | None,
        timeout: float | None,
    ) -> T:
        """Run a pop, and give back what it has removed if the caller is cancelled.

        `removed` finds that in the results, or returns None. `convert` and `restore` get it.
        """

        async def give_back() -> None:
            if restore is None or not pipeline.withdraw():
                return
            with giving_back(self._keyspace.name, self._key), suppress(_Changed):
                if (found := await self._complete(pipeline, removed, None)) not in (None, []):
                    write = self._pipeline(restore(found))
                    write.undo(pipeline)
                    await self._complete(write, only_reply, _LEASE_S + self._timeout_s(None))

        pipeline.can_withdraw = restore is not None
        pop = partial(self._complete, pipeline, lambda each: convert(removed(each)), timeout)
        return await self._keyspace._connection.cleanups.undoing(pop, give_back)  # noqa: SLF001

    async def _pop_member(
        self,
        commands: tuple[str, str],
        member: bytes,
        convert: Callable[[Any], T],
        restore: Restore,
        timeout: float | None,
        last_read: bytes | float,
        misses: int = 0,
    ) -> T:
        """Read and remove a member in one request, which the node runs under one latch.

        `convert` gets the value, or None if the member is absent. The node removes another value
        than `last_read` only if it can keep that value for a retry.
        """
        pipeline = self._pipeline(*[(name, member) for name in commands], is_exact=True)
        digest = digest_of(last_read if isinstance(last_read, bytes) else score_text(last_read))
        pipeline.known_digest = digest if misses < _MISSES_MAX else 0

        def value(results: list[Any]) -> Any:
            found: bytes | float | None = pipeline.replaced_value
            if isinstance(found, bytes) and not isinstance(last_read, bytes):
                found = score_in_text(found)
            if not only_reply(results[1:]):
                if found is not None:
                    raise _Changed(found)
                return None
            if found is not None or pipeline.replaced_digest == digest:
                return last_read if found is None else found
            if pipeline.replaced_digest or isinstance(results[0], KVError):
                why = "its reply was lost" if pipeline.replaced_digest else results[0]
                text = f"the member was removed, but could not be read: {why}"
                raise unrepeatable(Uncertain(text))
            return results[0]

        async def complete(run: Callable[[float | None], Awaitable[T]], timeout: float | None) -> T:
            try:
                return await run(timeout)
            except _Changed as changed:
                found = changed.args[0]
            except Uncertain as error:
                error.resolver = error.resolver and partial(complete, error.resolver)
                raise
            return await self._pop_member(
                commands, member, convert, restore, timeout, found, misses + 1
            )

        return await complete(partial(self._pop, pipeline, value, convert, restore), timeout)

    async def _pop_waiting(
        self,
        name: str,
        *arguments: Argument,
        convert: Callable[[Any], T],
        restore: Restore | None,
        wait: float,
        timeout: float | None,
    ) -> T:
        """Run a command that removes something, or its blocking form for `wait` seconds."""

        def result(results: list[Any]) -> T:
            return convert(only_reply(results))

        left_s = wait_seconds(wait)
        ends_at = monotonic() + left_s
        timeout_s = self._timeout_s(timeout)
        if not left_s:
            pipeline = self._pipeline((name, *arguments))
            return await self._pop(pipeline, only_reply, convert, restore, timeout_s)
        reply = None
        while reply is None and left_s > 0:
            block_s = max(_BLOCK_S[0], min(left_s, _BLOCK_S[1]))
            pipeline = self._pipeline((f"B{name}", *arguments, block_s))
            try:
                reply = await self._pop(
                    pipeline, only_reply, lambda each: each, restore, block_s + timeout_s
                )
            except Uncertain as error:
                if error.resolver is not None:
                    error.resolver = partial(self._complete, pipeline, result)
                raise
            left_s = ends_at - monotonic()
        return convert(reply)

    async def _write_groups(
        self,
        name: str,
        groups: Iterable[list[bytes]],
        convert: Callable[[int], T],
        expiry: Expiry,
        timeout: float | None,
    ) -> T:
        """Run a command for each group of members, and convert `GroupedWrite.total`."""
        validation.ttl_milliseconds(expiry[0])  # It must be valid even if there are no members.
        pipelines = (self._pipeline((name, *group), expiry=expiry) for group in groups)
        return await self._continue(GroupedWrite(pipelines), convert, timeout)

    async def _continue(
        self, groups: GroupedWrite, convert: Callable[[int], T], timeout: float | None
    ) -> T:
        while pipeline := groups.current or next(groups.remaining, None):
            groups.current, command = pipeline, pipeline.request.commands[0].arguments
            # The timeout is for `GROUP_MEMBERS` members, of which each has up to two arguments.
            shares = math.ceil((len(command) - 2) / (2 * GROUP_MEMBERS))
            is_push = command[0].endswith(b"PUSH")
            try:
                reply = await self._complete(
                    pipeline, only_reply, shares * self._timeout_s(timeout)
                )
            except KVError as error:
                failure = groups.failure(error, is_push=is_push)
                if isinstance(failure, Uncertain) and pipeline.can_resume:
                    failure.resolver = partial(self._continue, groups, convert)
                raise failure from failure.__cause__
            groups.current, groups.done = None, groups.done + 1
            groups.total = reply if is_push else groups.total + reply
        return convert(groups.total)

    def _timeout_s(self, timeout: float | None) -> float:
        return validation.timeout_seconds(timeout, self._keyspace._connection.timeout_s)  # noqa: SLF001
