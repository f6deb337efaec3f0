"""The lock of `get_or_set` in a `local` keyspace, which must not wait for another region.

That lock only saves work, so it needs no Paxos. It is taken, renewed and released by fills
(kvclient._calls.first_fills), and each region has its own.

Invariants:
- While the lock's first replica responds, at most one caller holds it.
- A caller that has lost the lock neither renews nor releases that of its successor.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Self

from kvclient._api.async_lease import RENEW_AFTER
from kvclient._base.background import AsyncRepeater
from kvclient._base.key_names import Name
from kvclient._base.ttl import ExpiresAt, Lifetime
from kvclient._calls import responses, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.first_fills import fill_after, is_stored
from kvclient._calls.lock_state import LockState
from kvclient._routing.kinds import GET
from kvclient._routing.operation import Operation
from kvclient.errors import KVError, LockTimeout


class AsyncRegionalLock:
    """One attempt to take the lock. `request` provides the timeout of each of its requests."""

    def __init__(
        self,
        connection: AsyncConnection,
        keyspace: str,
        name: Name,
        ttl_s: float,
        request: Callable[[], AbstractContextManager[float]],
    ) -> None:
        self._connection, self._request = connection, request
        self._ttl_ms, self._pause_s = validation.ttl_milliseconds(ttl_s), RENEW_AFTER * ttl_s
        self._owner = os.urandom(16).hex().encode()
        self._latest = Operation(keyspace, name, GET)
        """The read of the lock, and then the latest fill that has been stored."""
        self._renewer: AsyncRepeater | None = None
        self.seen = LockState()
        """The holder that the read has found, or this one. A timestamp serves as the version."""

    @property
    def token(self) -> int:
        """The timestamp with which the lock was taken. It exceeds those of the holder before."""
        return self.seen.version

    async def acquire(self) -> Self:
        """Take the lock and keep renewing it, or raise LockTimeout if another caller has it."""
        with self._request() as timeout_s:
            await self._connection.finish(self._latest, timeout_s, None)
            self.seen = LockState(self._latest.timestamp, responses.value_of(self._latest))
        if self.seen.holder is None:
            with self._request() as timeout_s:
                if await self._write(self._ttl_ms, timeout_s):
                    self.seen = LockState(self._latest.timestamp, self._owner)
                    self._renewer = AsyncRepeater(self._renew, self._pause_s)
                    return self
        raise LockTimeout("another caller is computing the value")

    async def is_held(self) -> bool:
        """Return whether the lock names this caller. Of two concurrent holders, only one stays."""
        get = Operation(self._latest.keyspace, self._latest.key, GET)
        with self._request() as timeout_s:
            await self._connection.finish(get, timeout_s, None)
            return responses.value_of(get) == self._owner

    async def release(self) -> None:
        """Free the lock, unless another caller has taken it over."""
        if self._renewer is not None:
            await self._renewer.stop()
        with self._request() as timeout_s:
            await self._write(ExpiresAt(1), timeout_s)

    async def _renew(self) -> float | None:
        with suppress(KVError, RuntimeError):  # RuntimeError: the client was closed.
            if not await self._write(self._ttl_ms, self._pause_s):
                return None
        return self._pause_s

    async def _write(self, ttl_ms: Lifetime, timeout_s: float) -> bool:
        """Store this caller's name, and return False if the lock has changed hands."""
        fill = fill_after(self._latest, self._owner, ttl_ms, self._connection)
        await self._connection.finish(fill, timeout_s, None)
        if not is_stored(fill):
            # A renewal that has timed out or was cancelled may have been stored all the same.
            get = Operation(fill.keyspace, fill.key, GET)
            await self._connection.finish(get, timeout_s, None)
            if responses.value_of(get) != self._owner:
                return False
            fill = fill_after(get, self._owner, ttl_ms, self._connection)
            await self._connection.finish(fill, timeout_s, None)
        if is_held := is_stored(fill):
            self._latest = fill
        return is_held
