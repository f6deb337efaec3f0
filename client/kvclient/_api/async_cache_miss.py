"""One miss of `get_or_set`: its requests, its lock, and the check that nobody has written the key.

Every put or delete leaves a record with a new context, even if the key was absent and even after
the value has expired or been evicted. The miss therefore stores its result only if the key still
has the context that it had before the computation. Nodes drop the result if it races a write after
that check (kvproto.formats.fills), and refuse it if the keyspace has been flushed.

Nodes reap a record `max_skew_ms` after its timestamp at the earliest. Half of that time is allowed
for a writer's slow clock, and the miss reads the key at least once within the other half.

`delete_range` cannot find an absent key, so it first deletes its collection's range marker.
A miss in a collection checks that marker as it checks the key, and once more after it has stored.

A value that is not in the caller's format counts as absent, and its context lets the result
replace it.

The holder of the lock also passes its result to the waiters (kvclient._calls.shared_results).

Invariants:
- In doubt, the result is not stored.
- The requests that fail delay the caller by one timeout in all.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from hashlib import blake2b
from typing import Generic

from kvclient._api.async_lease import AsyncLease
from kvclient._api.async_regional_lock import AsyncRegionalLock
from kvclient._base.background import AsyncRepeater
from kvclient._base.key_names import Entry, Name, describe
from kvclient._base.ttl import ExpiresAt, Lifetime
from kvclient._calls import responses, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.computations import CacheKey, is_computing
from kvclient._calls.first_fills import fill_after, is_stored
from kvclient._calls.formats import BYTES, Format, T
from kvclient._calls.lock_state import LockState
from kvclient._calls.shared_results import REQUEST, SHARED_TTL_MS, SharedResult, Waiting
from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.kinds import FILL, GET, optional
from kvclient._routing.operation import Operation
from kvclient._sessions.session import Session
from kvclient.bounds import KEY_BYTES
from kvclient.errors import (
    CorruptData,
    DecodeError,
    KVError,
    LockLost,
    LockTimeout,
    MultipleValues,
    Overloaded,
    Timeout,
    Unavailable,
)
from kvproto.formats.fills import fill_id
from kvproto.formats.reserved import CACHE_LOCK_DIGITS, CACHE_LOCK_SUFFIX
from kvproto.formats.timestamps import LOGICAL_BITS, ms_of_hlc
from kvproto.process.real_time import since_boot

_CHECK_AFTER = 0.25
"""The pause between two reads during a computation, as a fraction of the longest allowed gap."""
_LOCK_SHARE = 0.5
"""The fraction of the timeout that a failure to take the lock may use, which leaves time to store.
"""

log = logging.getLogger("kvclient")


def _now() -> float:
    """Return a monotonic time in seconds that keeps running while the machine is suspended."""
    return since_boot()


def _lock_name(name: Name, region: str = "") -> Entry:
    """Return the name of a key's lock, which nodes recognize and hide.

    It is in a collection of its own, whose name begins like the key or its collection, so a right
    for a prefix covers both. With a `region`, it is that region's own lock.
    """
    collection, key = (b"", name) if isinstance(name, bytes) else (name.collection, name.key)
    digest = blake2b(f"{(collection, key)!r}{region}".encode(), digest_size=CACHE_LOCK_DIGITS // 2)
    prefix = (collection or key)[: KEY_BYTES - len(CACHE_LOCK_SUFFIX) - CACHE_LOCK_DIGITS]
    return Entry(prefix + CACHE_LOCK_SUFFIX, digest.hexdigest().encode())


def _shared_name(name: Name, region: str) -> Entry:
    """Return the name of the hidden entry for a key's shared result.

    The zero byte keeps a right for the prefix `shop:` from covering the result of the key `shop`.
    """
    padded = name + b"\0" if isinstance(name, bytes) else Entry(name.collection + b"\0", name.key)
    return _lock_name(padded, f"{region} result")


def range_marker(collection: bytes) -> Entry:
    """Return the entry whose delete invalidates all computations in a collection."""
    return _lock_name(Entry(collection, b""))  # No key is empty, so no lock has this name.


class _Budget:
    """The seconds that a call may still lose to requests that fail."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = self.left_s = timeout_s

    @contextmanager
    def request(self, *, kept_s: float = 0) -> Iterator[float]:
        """Provide the timeout of a request, and deduct its duration if it raises a KVError."""
        if self.left_s <= kept_s:
            raise Unavailable("earlier requests of this call have used up its timeout")
        began = _now()
        try:
            yield self.left_s - kept_s
        except KVError:
            self.left_s -= _now() - began
            raise


class _AsyncComputeLock(AsyncLease):
    """The lock for computing a key. It does not wait for a majority that is unreachable."""

    def __init__(
        self, connection: AsyncConnection, keyspace: str, key: Name, ttl_s: float, budget: _Budget
    ) -> None:
        name, timeout = _lock_name(key), budget.timeout_s
        super().__init__(
            connection, keyspace, name, None, ttl=ttl_s, wait=0, renew=True, timeout=timeout
        )
        self._is_in_block = True  # It is released before `get_or_set` returns.
        self._budget = budget
        self._was_removed = False
        """Whether the lock vanished before its lease ended, as it does in a flush."""

    @property
    def seen(self) -> LockState:
        """The state that the latest request has found or written."""
        return self._seen

    async def is_held(self) -> bool:
        """Return whether no other caller has taken the lock over."""
        return self.remaining > 0

    async def _send(self, operation: ConditionalOperation) -> ConditionalOperation:
        if self._is_held:  # Renewals do not delay the caller.
            return await super()._send(operation)
        operation.kind = optional(operation.kind)
        kept_s = 0 if self._token else (1 - _LOCK_SHARE) * self._timeout_s
        with self._budget.request(kept_s=kept_s) as timeout_s:
            await self._connection.finish(operation, timeout_s, None, as_stored=True)
            responses.require_answer(operation)
        return operation

    async def _write_as_holder(self, build: Callable[[LockState], ConditionalOperation]) -> None:
        try:
            await super()._write_as_holder(build)
        except LockLost:
            self._was_removed |= _now() < self._ends_at
            raise

    async def release(self) -> None:
        """Free the lock. It is no error if a flush has removed it already."""
        try:
            await super().release()
        except LockLost:
            if not self._was_removed:
                raise


class AsyncCacheMiss(Generic[T]):
    """The steps of one call of `get_or_set`. Only `read` raises errors of the cluster."""

    def __init__(
        self,
        connection: AsyncConnection,
        keyspace: str,
        name: Name,
        session: Session | None,
        timeout_s: float,
        value_format: Format[T],
    ) -> None:
        self._format, self._has_warned_of_format = value_format, False
        self.cache_key: CacheKey | None = None
        """Identifies the key across clients, once a read has missed."""
        self._connection, self._session = connection, session
        self._keyspace, self._name = keyspace, name
        self._budget = _Budget(timeout_s)
        self.waiting = Waiting()
        self._may_ask = True
        """Whether no request for a shared result has failed."""
        self._lock: _AsyncComputeLock | AsyncRegionalLock | None = None
        self._watcher: AsyncRepeater | None = None
        self.may_store = False
        """Whether the latest `read` has found the key absent, and no write has been seen since."""
        self._context = self._marker_context = b""
        self._marker: Entry | None = None
        self._floor = self._generation = 0
        self._checked_at = self._longest_gap_s = 0.0
        """When the latest read that found no write began, and how soon the next one must end."""

    async def read(self) -> tuple[T] | None:
        """Return the key's value or a shared result in a tuple, or None if there is neither now."""
        self.may_store, began = False, _now()
        with self._optional("read", (CorruptData, Overloaded, Timeout, Unavailable)):
            with self._budget.request() as timeout_s:
                get = await self._get(timeout_s)
            if (found := self._decoded(get)) is not None:
                return found
            self._note_absence(get, began)
        return await self._take_shared() if self.may_store and self.waiting.since else None

    async def _take_shared(self) -> tuple[T] | None:
        """Return a result that was computed since this call began, or else ask for one."""
        if not self._may_ask:
            return None
        self._may_ask = False
        with self._optional("wait"):
            get = await self._get_shared()
            if get.value is None:
                await self._put_shared(get, REQUEST)
            elif (value := self.waiting.take(get.value)) is not None:
                with suppress(DecodeError):  # The holder uses another view.
                    return (self._decode(value),)
            self._may_ask = True
        return None

    async def _get_shared(self) -> Operation:
        name = _shared_name(self._name, self._connection.local_region(self._keyspace))
        get = Operation(self._keyspace, name, GET)
        with self._budget.request() as timeout_s:
            await self._connection.finish(get, timeout_s, None)
            responses.require_answer(get)
        return get

    async def _put_shared(self, get: Operation, value: bytes) -> bool:
        fill = fill_after(get, value, SHARED_TTL_MS, self._connection)
        fill.generation = self._generation
        with self._budget.request() as timeout_s:
            await self._connection.finish(fill, timeout_s, None)
            return is_stored(fill)

    @contextmanager
    def _optional(
        self, step: str, errors: tuple[type[KVError], ...] = (KVError,)
    ) -> Iterator[None]:
        """Log and skip a step that fails with one of these errors."""
        try:
            yield
        except errors as error:
            self._warn(step, error)

    def _warn(self, step: str, error: Exception) -> None:
        log.warning(
            "get_or_set_degraded: %s failed for %s in keyspace %s: %s",
            *(step, describe(self._name), self._keyspace, error),
            extra={"step": step, "reason": str(error)},
        )

    def _decode(self, stored: bytes) -> T:
        name = self._name
        return self._format.decode(name if isinstance(name, bytes) else name.key, stored)

    def _decoded(self, get: Operation) -> tuple[T] | None:
        """Return a read's value in a tuple, or None if it is absent or in another format."""
        try:
            try:
                stored = responses.value_of(get)
            except MultipleValues as multiple:
                multiple.values = tuple(map(self._decode, multiple.values))
                raise
            return None if stored is None else (self._decode(stored),)
        except DecodeError as error:
            if not self._has_warned_of_format:
                self._has_warned_of_format = True
                self._warn("decode", error)
            return None

    async def _get(self, timeout_s: float, name: Name | None = None) -> Operation:
        get = Operation(self._keyspace, name or self._name, GET)
        await self._connection.finish(get, timeout_s, self._session)
        responses.require_answer(get)
        return get

    def _note_absence(self, get: Operation, began: float) -> None:
        connection = self._connection
        now_ms, skew_ms = connection.wall_ms(), connection.max_skew_ms
        self._context, self._checked_at, self._longest_gap_s = get.seen, began, skew_ms / 2_000
        self._floor = now_ms - skew_ms // 2 << LOGICAL_BITS
        # A later write exceeds the timestamp of the tombstone, unless that is from a wrong clock.
        if ms_of_hlc(get.timestamp) < now_ms + skew_ms:
            self._floor = max(self._floor, get.timestamp)
        self._generation = connection.topology.generations.get(self._keyspace, 0)
        self.cache_key = connection.topology.cluster_id, self._keyspace, self._name
        # A call from the key's own computation leaves the lock and the storing to the outer call.
        self.may_store = self._generation > 0 and not is_computing(self.cache_key)

    async def must_wait(self, lease_s: float) -> bool:
        """Try to take the lock, and return whether another caller holds it."""
        lock = self._new_lock(lease_s)
        with self._optional("lock"):
            try:
                self._lock = await lock.acquire()
            except LockTimeout:
                if lock.seen.holder:
                    self.waiting.note_holder(lock.seen.holder, lock.seen.version)
                return True
        return False

    def _new_lock(self, lease_s: float) -> _AsyncComputeLock | AsyncRegionalLock:
        connection, keyspace, budget = self._connection, self._keyspace, self._budget
        if not (region := connection.local_region(keyspace)):
            return _AsyncComputeLock(connection, keyspace, self._name, lease_s, budget)

        def request() -> AbstractContextManager[float]:
            kept_s = 0 if self.has_lock else (1 - _LOCK_SHARE) * budget.timeout_s
            return budget.request(kept_s=kept_s)

        name = _lock_name(self._name, region)
        return AsyncRegionalLock(connection, keyspace, name, lease_s, request)

    @property
    def has_lock(self) -> bool:
        """Whether this caller has taken the lock."""
        return self._lock is not None

    async def watch(self, group: bytes) -> None:
        """Note the range marker of a group, if any, and read the key now and then until `close`."""
        if self.may_store and group:
            self.may_store, self._marker = False, range_marker(group)
            with self._optional("read"), self._budget.request() as timeout_s:
                self._marker_context = (await self._get(timeout_s, self._marker)).seen
                self.may_store = True
        if self.may_store:
            self._watcher = AsyncRepeater(self._watch_once, _CHECK_AFTER * self._longest_gap_s)

    async def _watch_once(self) -> float | None:
        with suppress(KVError, RuntimeError):  # RuntimeError: the client was closed.
            await self._check(self._budget.timeout_s)
        is_watching = self.may_store and _now() - self._checked_at < self._longest_gap_s
        return _CHECK_AFTER * self._longest_gap_s if is_watching else None

    async def _check(self, timeout_s: float) -> Operation:
        """Read the key, and forbid storing unless it is certain that nobody has written it."""
        began = _now()
        get = await self._get(timeout_s)
        # A key without any version has no timestamp. Its old tombstone may have been reaped.
        is_written = (get.timestamp or get.value is not None) and get.seen != self._context
        if is_written or await self._is_range_deleted(timeout_s):
            self.may_store = False
        elif (gap_s := _now() - self._checked_at) >= self._longest_gap_s:
            self.may_store = False
            raise Timeout(f"the key was not read for {gap_s:.1f} s, so a delete may be unnoticed")
        self._checked_at = max(self._checked_at, began)
        return get

    async def _is_range_deleted(self, timeout_s: float) -> bool:
        """Return whether `delete_range` has begun in the key's collection since `watch`."""
        if self._marker is None:
            return False
        get = await self._get(timeout_s, self._marker)
        return bool(get.timestamp) and get.seen != self._marker_context

    async def store(self, result: T, ttl_ms: Lifetime) -> T:
        """Store a result unless the key has been written, and share it with the waiters.

        Return the value for the caller, or raise the error of a result that cannot be encoded.
        """
        value = self._encode(result)
        result, found = self._decode(value), None
        if self.may_store:
            with self._optional("store"):
                found = await self._store(value, ttl_ms)
        with self._optional("share"):
            await self._share(value)
        return result if found is None else found[0]

    def _encode(self, result: T) -> bytes:
        if self._format is BYTES and isinstance(result, bytes):
            return result  # One that is too large fails only to be stored.
        try:
            return self._format.encode(result)
        except TypeError as error:
            advice = ": return a value, or use as_json(), which caches None" * (result is None)
            raise TypeError(f"the result of compute cannot be cached: {error}{advice}") from error

    async def _store(self, value: bytes, ttl_ms: Lifetime) -> tuple[T] | None:
        """Fill the key, or return the value that another client has given it meanwhile."""
        # A write that the check misses is newer than this, so it wins over the result.
        timestamp = max(self._connection.wall_ms() << LOGICAL_BITS, self._floor + 1)
        with self._budget.request() as timeout_s:
            get = await self._check(timeout_s)
        if (found := self._decoded(get)) is None and self.may_store:
            fill = await self._fill(validation.value_bytes(value), ttl_ms, timestamp)
            if self._marker is not None and fill.error is None:
                await self._retract_if_range_deleted(fill)
        return found

    async def _share(self, value: bytes) -> None:
        """Pass a result to the waiters. Even a stored one can be gone before they read the key."""
        if (lock := self._lock) is None:
            return
        get = await self._get_shared()
        # After an invalidation an expired request counts too, because a waiter may be renewing it.
        is_wanted = get.value is not None or (get.timestamp and not self.may_store)
        if is_wanted and await lock.is_held():
            shared = SharedResult(lock.token, lock.seen.holder or b"", value).encode()
            if not await self._put_shared(get, validation.value_bytes(shared)):
                await self._put_shared(await self._get_shared(), shared)

    async def _retract_if_range_deleted(self, fill: Operation) -> None:
        """Remove a stored result that the scan of a concurrent `delete_range` may have missed."""
        with self._budget.request() as timeout_s:
            is_deleted = await self._is_range_deleted(timeout_s)
        if is_deleted:
            # Unlike a delete, an expired fill loses to every put that was made since the miss.
            self._context = fill.seen
            await self._fill(b"", ExpiresAt(1), fill.timestamp + 1)

    async def _fill(self, value: bytes, ttl_ms: Lifetime, timestamp: int) -> Operation:
        fill = Operation(
            self._keyspace, self._name, FILL, value=value, context=self._context, ttl_ms=ttl_ms
        )
        fill.write_id, fill.timestamp = fill_id(self._floor, os.urandom), timestamp
        fill.generation = self._generation
        with self._budget.request() as timeout_s:
            await self._connection.finish(fill, timeout_s, self._session)
            is_stored(fill)  # A failure counts against the budget.
        return fill

    async def close(self) -> None:
        """Stop watching the key, and release the lock."""
        try:
            if self._watcher is not None:
                await self._watcher.stop()
        finally:
            if self._lock is not None:
                with self._optional("release"):
                    await self._lock.release()
