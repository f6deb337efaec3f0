"""`get_or_set`, which keeps callers that miss the same key from all computing its value.

The caller that computes holds a lock. The others do not queue for it, because they want the value,
and would get it one at a time. They poll the key, the holder's shared result and the lock instead.
The requests of one call are in `kvclient._api.async_cache_miss`.

Invariants:
- The lock only saves work. If the cluster cannot grant it or store the value, the call succeeds.
- A waiter gets the key's value, or the result of a computation that began after its call did. An
  invalidation that preceded the call therefore preceded that computation too.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Never, cast

from kvclient._api.async_cache_miss import AsyncCacheMiss
from kvclient._base.advice import hide_catch_alls, wrong_call
from kvclient._base.background import (
    AsyncCompute,
    async_require_compute,
    async_result_of,
    async_sleep,
)
from kvclient._base.randomness import RANDOM
from kvclient._base.ttl import TTL
from kvclient._calls import conditions, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.computations import computing
from kvclient._calls.default_ttl import has_default_ttl, require_default_ttl
from kvclient._calls.formats import BYTES, Format, T
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.validation import Key, Value
from kvclient.errors import InvalidRequest, Unavailable
from kvproto.policy.backoff import backoff
from kvproto.process.real_time import monotonic

_POLL_S = 0.01, 0.25
"""The limits of a waiter's pause, which doubles after each poll."""


class AsyncCaching(KeyspaceView[AsyncConnection]):
    """The method `get_or_set` of keyspaces and collections."""

    @hide_catch_alls
    async def get_or_set(  # noqa: D417 -- the catch-all parameter is hidden
        self,
        key: Key,
        compute: AsyncCompute[Value],
        *extra: Never,
        ttl: TTL = None,
        lease: float | timedelta = 5,
        wait: float | timedelta = 30,
        timeout: float | None = None,
    ) -> bytes:
        """Return a key's value. If the key is absent, compute the value and store it.

        Of the callers that miss at once, in any process, one computes and the others wait. If that
        one fails or dies, another takes over, and after that all compute at once. The result is not
        stored if the key is put or deleted meanwhile, and the waiters then share the next
        computation. A caller gets its result even if the cluster is unavailable or refuses to store
        it. In a `local` keyspace, one caller computes in each region, and none waits for another.

        Args:
            key: The key, as str or bytes.
            compute: A function without arguments that returns the value. With asyncio it may return
                an awaitable. Its exceptions reach only this caller, and nothing is stored.
            ttl: The TTL of a computed value, as for `put`.
            lease: Seconds or a timedelta after which others take over if this caller dies. The
                lease is renewed while `compute` runs.
            wait: Seconds or a timedelta to wait for other callers, before this one computes too.
            timeout: Seconds for each request, and for all those that fail together. Defaults to
                the client's timeout. Unlike in Django, it is not the TTL.

        Returns:
            The stored or computed value.

        Raises:
            TypeError: `compute` returned something other than bytes, or needs the asyncio client.
            InvalidRequest: An argument is invalid, such as a `timeout` without a `ttl`. That is
                accepted only below 300 s, in a keyspace with a default TTL.
            PermissionDenied: The user may not read the key.
            WrongType: The key is a hash, a list or another data type.
            MultipleValues: The key has siblings, in a keyspace with `resolve = "siblings"`.
            KVError: Any other lasting failure of the read, such as an unknown keyspace.
        """
        if extra:
            raise wrong_call("get_or_set")
        value: Any = await self._get_or_set(
            BYTES, key, compute, ttl=ttl, lease=lease, wait=wait, timeout=timeout
        )
        return cast("bytes", value)

    async def _get_or_set(
        self,
        value_format: Format[T],
        key: Key,
        compute: AsyncCompute[T],
        *,
        ttl: TTL,
        lease: float | timedelta,
        wait: float | timedelta,
        timeout: float | None,
        group: bytes = b"",
    ) -> T:
        """Run `get_or_set` for values in a format. The typed views and Django's cache call this.

        A key outside a collection can name a `group`, whose range marker then invalidates it too.
        """
        validation.require_callable("compute", compute)
        async_require_compute(compute)
        if timeout is not None and ttl is None:
            validation.refuse_timeout_as_ttl(timeout)
        ttl_ms = validation.ttl_milliseconds(ttl)
        try:
            lease_s = conditions.lease_seconds(lease)
        except (InvalidRequest, TypeError) as error:
            message = f"lease must be a positive, finite duration, got {lease!r}"
            raise type(error)(message) from None
        until, polls = monotonic() + conditions.wait_seconds(wait), 0
        name = validation.get(self._name, key, None, collection=self._collection).key
        timeout_s = validation.timeout_seconds(timeout, self._connection.timeout_s)
        miss = AsyncCacheMiss(
            self._connection, self._name, name, self._session, timeout_s, value_format
        )
        try:
            found = await miss.read()
            if timeout is not None and ttl is None:
                await self._require_default_ttl(timeout)
            while found is None and miss.may_store and not miss.has_lock:
                if miss.waiting.is_futile:
                    break
                if await miss.must_wait(lease_s):
                    if (left_s := until - monotonic()) <= 0:
                        break
                    pause_s = backoff(RANDOM.uniform, *_POLL_S, polls, least=0.5)
                    await async_sleep(min(left_s, pause_s))
                    polls += 1
                elif not miss.has_lock:
                    break
                # Also under the lock, because the last holder may just have stored the value.
                found = await miss.read()
            if found is not None:
                return found[0]
            await miss.watch(group or self._collection)
            with computing(miss.cache_key):
                result = await async_result_of(compute)
            return await miss.store(result, ttl_ms)
        finally:
            await miss.close()

    async def _require_default_ttl(self, timeout: float) -> None:
        """Refuse a `timeout` that is meant as the TTL, once a read has tried to connect."""
        cluster = self._connection.cluster
        if cluster is None or has_default_ttl(self._name, cluster):
            return
        problem = "timeout= limits the requests of get_or_set but sets no expiry"
        with suppress(Unavailable):  # An outage must not fail the call.
            check = partial(require_default_ttl, self._name, problem)
            await self._connection.call(check, timeout, name="get_or_set")
