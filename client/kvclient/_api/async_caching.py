"""`get_or_set`, which keeps callers that miss the same key from all computing its value.

The caller that computes holds a lock. The others do not queue for it, because they want the value,
and would get it one at a time. They poll the key and the lock instead.

Invariants:
- The lock only saves work. If the cluster cannot grant it or store the value, the call succeeds.
- A caller that does not hold the lock after computing keeps a value that it finds in the key.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from hashlib import blake2b
from random import SystemRandom
from time import monotonic

from kvclient._api.async_lease import AsyncLease
from kvclient._api.background import AsyncCompute, async_result_of, async_sleep
from kvclient._base.key_names import Entry
from kvclient._base.ttl import TTL
from kvclient._calls import conditions, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.validation import Key, Value
from kvclient.bounds import KEY_BYTES
from kvclient.errors import (
    InvalidRequest,
    LockLost,
    LockTimeout,
    Overloaded,
    StorageFull,
    Timeout,
    Unavailable,
    Uncertain,
)

_FIRST_POLL_S, _LONGEST_POLL_S = 0.01, 0.25
"""The limits of a waiter's pause, which doubles after each poll."""
_LOCK_SUFFIX = b":get_or_set"

log = logging.getLogger("kvclient")
_random = SystemRandom()


def _lock_name(collection: bytes, key: bytes) -> Entry:
    """Return the name of a key's lock.

    It is in a collection of its own, so scans of the cached keys do not meet it. That collection's
    name begins like the key or its collection, so a right for a prefix covers both.
    """
    digest = blake2b(repr((collection, key)).encode(), digest_size=16).hexdigest().encode()
    prefix = (collection or key)[: KEY_BYTES - len(_LOCK_SUFFIX) - len(digest)]
    return Entry(prefix + _LOCK_SUFFIX, digest)


@contextmanager
def _optional(step: str) -> Iterator[None]:
    """Log and skip a step that fails because of the cluster's state."""
    try:
        yield
    except (LockLost, Overloaded, StorageFull, Timeout, Unavailable, Uncertain) as error:
        fields = {"step": step, "reason": str(error)}
        log.warning("get_or_set_degraded: %s failed: %s", step, error, extra=fields)


class AsyncCaching(KeyspaceView[AsyncConnection]):
    """The method `get_or_set` of keyspaces and collections."""

    get: Callable[..., Awaitable[bytes | None]]
    put: Callable[..., Awaitable[object]]

    async def get_or_set(
        self,
        key: Key,
        compute: AsyncCompute[Value],
        *,
        ttl: TTL = None,
        lease: float | timedelta = 5,
        wait: float | timedelta = 30,
        timeout: float | None = None,
    ) -> bytes:
        """Return a key's value. If the key is absent, compute the value and store it.

        Of the callers that miss at once, in any process, one computes and the others wait. If that
        one fails or dies, another takes over. If the cluster is unavailable or the keyspace is
        full, each caller computes, and gets its value even if that cannot be stored.

        Args:
            key: The key, as str or bytes.
            compute: A function without arguments that returns the value. With asyncio it may return
                an awaitable. Its exceptions reach only this caller, and nothing is stored.
            ttl: The TTL of a computed value, as for `put`.
            lease: Seconds or a timedelta after which others take over if this caller dies. The
                lease is renewed while `compute` runs.
            wait: Seconds or a timedelta to wait for other callers, before this one computes too.
            timeout: Seconds for each request. Defaults to the client's timeout.

        Returns:
            The stored or computed value.

        Raises:
            InvalidRequest: An argument or the computed value is invalid.
            PermissionDenied: The user may not read the key, or may not write it after a miss.
            MultipleValues: The key has siblings, in a keyspace with `resolve = "siblings"`.
            KVError: Any other lasting failure, such as an unknown keyspace.
        """
        validation.require_callable("compute", compute)
        validation.ttl_milliseconds(ttl)
        try:
            lease_s = conditions.lease_seconds(lease)
        except (InvalidRequest, TypeError) as error:
            message = f"lease must be a positive, finite duration, got {lease!r}"
            raise type(error)(message) from None
        until = monotonic() + conditions.wait_seconds(wait)
        read = partial(self._read_cached, key, timeout)
        held, pause_s = None, _FIRST_POLL_S
        with _optional("lock"):
            while True:
                if (found := await read()) is not None:
                    return found
                held = await self._try_lock(key, lease_s, timeout)
                if held is not None or (left_s := until - monotonic()) <= 0:
                    break
                await async_sleep(min(left_s, _random.uniform(pause_s / 2, pause_s)))
                pause_s = min(2 * pause_s, _LONGEST_POLL_S)
        try:
            # The previous holder may have stored the value since the last read.
            if held is not None and (found := await read()) is not None:
                return found
            value = validation.value_bytes(await async_result_of(compute))
            with _optional("store"):
                is_holder = held is not None and held.remaining > 0
                if not is_holder and (found := await self.get(key, timeout=timeout)) is not None:
                    return found
                await self.put(key, value, ttl=ttl, timeout=timeout)
            return value
        finally:
            if held is not None:
                with _optional("release"):
                    await held.release()

    async def _read_cached(self, key: Key, timeout: float | None) -> bytes | None:
        """Return a key's value, or None if it is absent or cannot be read now."""
        with _optional("read"):
            if (found := await self.get(key, timeout=timeout)) is not None:
                return found
        return None

    async def _try_lock(self, key: Key, lease_s: float, timeout: float | None) -> AsyncLease | None:
        """Take the lock for computing a key, or return None if another caller holds it."""
        name = _lock_name(self._collection, validation.key_bytes(key))
        lock = AsyncLease(
            self._connection,
            self._name,
            name,
            None,
            ttl=lease_s,
            wait=0,
            renew=True,
            timeout=timeout,
        )
        with suppress(LockTimeout):
            return await lock.acquire()
        return None
