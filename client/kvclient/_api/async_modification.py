"""The compare-and-set loop of `modify`: read the value, change it, and write it if it is unchanged.

Invariants:
- The change is applied at most once. A new attempt begins only after a ConditionFailed, and an
  uncertain write is resolved instead of repeated.
- An error of the application's function reaches the caller unchanged.
- A result that is not written, or such an error, comes only from a value that was committed.
- A write that follows a plain get compares the value, and not the version. The get can see a
  proposal that later fails, and the proposal that replaces it can have the same version.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, NamedTuple, TypeAlias, cast

from kvclient._api.async_conditional import AsyncConditional
from kvclient._api.async_update_queue import AsyncUpdateTurn
from kvclient._base.background import AsyncModifier, async_result_of, async_sleep
from kvclient._base.key_names import describe
from kvclient._base.randomness import RANDOM
from kvclient._base.ttl import TTL
from kvclient._calls import conditions, large_values, responses, validation
from kvclient._calls.async_connection_base import LEAST_S, OPTIONAL_SHARE
from kvclient._calls.formats import BYTES, Format, T
from kvclient._calls.update_loop import DELETE, checked_change
from kvclient._calls.validation import Key
from kvclient._routing.kinds import SESSIONLESS_GET
from kvclient._routing.operation import Operation
from kvclient._sessions.forgetful import FORGETFUL
from kvclient.errors import (
    ConditionFailed,
    InvalidRequest,
    KVError,
    Timeout,
    Uncertain,
    unrepeatable,
)
from kvproto.formats.reasons import Reason
from kvproto.policy.backoff import backoff
from kvproto.process.real_time import monotonic

_FIRST_BACKOFF_S, _LONGEST_BACKOFF_S = 0.005, 0.25
"""The limits of the random pause between attempts, which doubles each time."""
_RESERVE = 0.25
"""No attempt begins in this last share of the timeout, because it would often end as Uncertain."""

_FINAL = Reason.RECEIPT_LOST, Reason.NOT_RESOLVED_IN_TIME

Write: TypeAlias = Callable[[float], Awaitable[int]]
"""A conditional write or its `resolve`, which takes the timeout."""


class Found(NamedTuple):
    """A key's stored value and its version, or None and 0 if it is absent."""

    value: bytes | None
    version: int
    is_confirmed: bool = True
    """Whether the value is known to be committed. A plain get can see one that later fails."""


class AsyncModifying(AsyncConditional):
    """Adds `modify` to keyspaces and collections."""

    async def modify(
        self,
        key: Key,
        change: AsyncModifier[bytes],
        *,
        ttl: TTL = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> bytes | None:
        """Change a value atomically: read it, call a function, and write the result.

        If another client has changed the key meanwhile, the call starts again with the new value.
        It resolves an uncertain write by itself, so the change is applied once.

        Args:
            key: The key, as str or bytes. It must get no plain writes meanwhile.
            change: Called with the value, or with None if the key is absent. Returns the new value,
                or `kvclient.DELETE` to delete the key. To change nothing, it returns its argument,
                or raises an exception, which reaches the caller. It can be called several times,
                and with asyncio it may return an awaitable.
            ttl: A new TTL, as for `put`, which is stored only if the value changes. With None, the
                key keeps its expiry, and a new key gets the keyspace's default TTL.
            keep_ttl: Apply `ttl` only if the key is absent.
            timeout: Seconds for the whole call. A client's calls on one key take turns, and by
                default each has the client's timeout, counted from its turn.

        Returns:
            The new value, or None if the key is now absent.

        Raises:
            Timeout: The time ran out, as it can on a very busy key. Nothing was written.
            Uncertain: The outcome of the write was still unknown when the time ran out. The error's
                `resolve` continues the call.
            TypeError: `change` returned None for a value, as if it had forgotten to return.
            InvalidRequest: As for `put_if`.
            KVError: Any other failure. Nothing was written.
        """
        return await self._modify(BYTES, key, change, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout)

    async def _modify(
        self,
        value_format: Format[T],
        key: Key,
        change: AsyncModifier[T],
        *,
        ttl: TTL,
        keep_ttl: bool,
        timeout: float | None,
    ) -> T | None:
        """Run `modify` for values in a format. The typed views call this too."""
        validation.require_callable("change", change)
        validation.ttl_milliseconds(ttl)
        modification = AsyncModification(
            keys=self,
            key=key,
            value_format=value_format,
            change=change,
            ttl=ttl,
            keep_ttl=conditions.flag("keep_ttl", keep_ttl) or ttl is None,
        )
        return await modification.modify(timeout)


@dataclass(kw_only=True)
class AsyncModification(Generic[T]):
    """One call of `modify`, with its validated arguments. A table overrides its requests."""

    keys: AsyncConditional
    key: Key
    value_format: Format[T]
    change: Callable[[T | None], Any]
    ttl: TTL
    keep_ttl: bool
    always_writes: bool = False
    """Whether a value is written even if it is unchanged."""
    pending: tuple[bytes | None, Write] | None = None
    """An uncertain write, after its value. `modify` begins by resolving it."""

    def __post_init__(self) -> None:
        keys = self.keys
        self._name = keys._full_name(self.key)  # noqa: SLF001 -- its own call
        self._connection = keys._connection  # noqa: SLF001
        self._has_ended = False
        self._stored: bytes | None = None

    async def modify(self, timeout: float | None) -> T | None:
        """Return the new value. A further call continues the first, or repeats its result."""
        if not self._has_ended:
            self._stored, self._has_ended = await self._run(timeout), True
        return self.value_format.decode_found(self.key, self._stored, None)

    async def _run(self, timeout: float | None) -> bytes | None:
        timeout_s = validation.timeout_seconds(timeout, self._connection.timeout_s)
        until, reserve_s = monotonic() + timeout_s, _RESERVE * timeout_s
        if (pending := self.pending) and isinstance(await self._complete(*pending, until), int):
            return pending[0]
        self.pending = None
        with closing(AsyncUpdateTurn((id(self._connection), self.keys.name, self._name))) as turn:
            await turn.wait(math.inf if timeout is None else until - reserve_s - monotonic())
            if timeout is None:
                until = monotonic() + timeout_s
            return await self._attempts(turn, until - reserve_s, until)

    async def _attempts(self, turn: AsyncUpdateTurn, last_at: float, until: float) -> bytes | None:
        """Make attempts until one succeeds or `last_at` has passed, and return what it stored."""
        known: Found | None = None
        pauses = conflicts = 0
        while monotonic() < last_at:
            old = known or await self._read(until)
            try:
                new = await self._changed(old.value)
            except Exception:
                if known := await self._correction(old, until):
                    continue
                raise
            if new == old.value and (new is None or not self.always_writes):
                if known := await self._correction(old, until):
                    continue
                return new
            if monotonic() >= until:
                raise self._timeout("its function was too slow")
            if isinstance(result := await self._store(new, old, until), int):
                return new
            conflicts += 1
            turn.note_progress()
            # A failure carries the key's state. Trying once more without a read is faster than
            # the winner's next call, which would otherwise keep winning.
            if known is None and (known := self._carried(result)):
                continue
            pause_s = backoff(RANDOM.uniform, _FIRST_BACKOFF_S, _LONGEST_BACKOFF_S, pauses)
            await async_sleep(max(0, min(pause_s, last_at - monotonic())))
            known, pauses = None, pauses + 1
        raise self._timeout(
            f"other writes of the key came first {conflicts:,} time{'s' * (conflicts > 1)}"
            if conflicts
            else "the client's earlier calls on the key were still running"
        )

    def _timeout(self, cause: str) -> Timeout:
        return Timeout(
            f"{describe(self._name)} was not modified in time, because {cause}: try again, or pass "
            "a longer timeout",
            outcome="not applied",
        )

    async def _read(self, until: float) -> Found:
        """Read with a plain get, which is cheap. Leave every unusual result to `get_latest`."""
        get = Operation(self.keys.name, self._name, SESSIONLESS_GET, consistency="local")
        timeout_s = max(LEAST_S, OPTIONAL_SHARE * _left_s(until))
        with suppress(KVError):
            await self._connection.finish(get, timeout_s, FORGETFUL, as_stored=True)
            if not large_values.is_marked(get):
                return Found(responses.value_of(get), get.timestamp, is_confirmed=False)
        return await self._read_latest(until)

    async def _read_latest(self, until: float) -> Found:
        latest = await self.keys.get_latest(self.key, timeout=_left_s(until))
        return Found(None, 0) if latest is None else Found(latest.value, latest.version)

    async def _correction(self, found: Found, until: float) -> Found | None:
        """Return the key's committed state, unless it has the value that was found."""
        latest = found if found.is_confirmed else await self._read_latest(until)
        return None if latest.value == found.value else latest

    def _carried(self, failure: ConditionFailed) -> Found | None:
        """Return the key's state as a failure reports it. One from a receipt lacks the value."""
        is_whole = failure.value is not None or not failure.version
        return Found(failure.value, failure.version) if is_whole else None

    async def _changed(self, stored: bytes | None) -> bytes | None:
        """Call the application's function. Return the value to store, or None to have none."""
        found = [] if stored is None else [stored]
        values, encode = self.value_format.decode_for_rewrite(self.key, found)
        old = values[0] if values else None
        new = checked_change("modify", old, await async_result_of(partial(self.change, old)))
        if new is None or new is DELETE:
            return stored if new is None else None
        encoded = encode(new)
        if new is old and encoded != stored and not self.keep_ttl:
            # Another program's encoding of the same value must not get a new TTL either.
            (before,), encode = self.value_format.decode_for_rewrite(self.key, found)
            with suppress(TypeError, InvalidRequest):
                return stored if encode(before) == encoded else encoded
        return encoded

    async def _store(self, value: bytes | None, old: Found, until: float) -> ConditionFailed | int:
        """Replace what was found. Return the new version, or the failure."""
        try:
            return await self._complete(value, self._write(value, old), until)
        except InvalidRequest:
            if old.is_confirmed or old.value is None:
                raise
        # The two values together can exceed the nodes' limit, which the client does not know.
        latest = await self._read_latest(until)
        if latest.value != old.value:
            return ConditionFailed(
                "the key has changed", version=latest.version, value=latest.value
            )
        return await self._complete(value, self._write(value, latest), until)

    def _write(self, value: bytes | None, old: Found) -> Write:
        condition: dict[str, Any] = {"absent": True}
        if old.value is not None:
            condition = {"version": old.version} if old.is_confirmed else {"equals": old.value}
        if value is None:
            return lambda timeout: self.keys.delete_if(self.key, **condition, timeout=timeout)
        return lambda timeout: self.keys.put_if(
            self.key, value, **condition, ttl=self.ttl, keep_ttl=self.keep_ttl, timeout=timeout
        )

    async def _complete(
        self, value: bytes | None, write: Write, until: float
    ) -> ConditionFailed | int:
        """Run a write until its outcome is known. Return the new version, or the failure."""
        backoff_s = 0.0
        while True:
            try:
                return await write(_left_s(until))
            except ConditionFailed as failure:
                return failure
            except Uncertain as error:
                write = cast("Write", error.resolver)
                if error.reason not in _FINAL and monotonic() + backoff_s >= until:
                    error.reason = Reason.NOT_RESOLVED_IN_TIME
                if error.reason in _FINAL:
                    self.pending, unrepeatable(error).resolver = (value, write), self.modify
                    raise
            await async_sleep(backoff_s)
            backoff_s = min(2 * backoff_s + _FIRST_BACKOFF_S, _LONGEST_BACKOFF_S)


def _left_s(until: float) -> float:
    return max(LEAST_S, until - monotonic())
