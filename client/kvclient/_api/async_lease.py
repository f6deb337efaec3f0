"""Locks with a TTL and a fencing token, built from conditional writes.

A lock is a key whose value names its holder. It is taken by a put on the condition that the key is
absent, and renewed and released on the condition that the key still has the holder's version.

Invariants:
- Each attempt to take a lock writes a value that no other attempt has.
- `remaining` is counted from before the write that set the key's expiry, so it errs on the short
  side.
- A renewal whose outcome is unknown needs no bookkeeping. If it was applied, the next write fails,
  finds the holder's own value under a newer version, and is repeated with that version.
- After a cancellation the lock is freed by the connection's `cleanups`, not by the cancelled task.
- Background renewal holds only a weak reference to the lease between renewals.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import socket
import time
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from random import SystemRandom
from types import TracebackType
from typing import Self

from kvclient._api.background import AsyncRepeater, async_sleep
from kvclient._base.clock import slept_s
from kvclient._base.key_names import Name
from kvclient._calls import conditions, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._routing.conditional import ConditionalOperation
from kvclient._sessions.session import Session
from kvclient.errors import (
    ConditionFailed,
    KVError,
    LockLost,
    LockTimeout,
    Unavailable,
    Uncertain,
)
from kvproto.conditional import Action

RENEW_AFTER = 1 / 3
"""The fraction of the TTL after which a lease is renewed."""
_RETRY_AFTER = 1 / 20
"""The fraction of the TTL after which a failed renewal is repeated."""
_FIRST_BACKOFF_S, _LONGEST_BACKOFF_S = 0.01, 0.25
"""The limits of the random pause between attempts to take a lock. It doubles after each one."""

_INTERRUPTIONS = asyncio.CancelledError, KeyboardInterrupt, SystemExit

log = logging.getLogger("kvclient")
_random = SystemRandom()  # It has no state, so forked workers do not back off in step.


def _now() -> float:
    """Return a monotonic time in seconds that keeps running while the machine is suspended."""
    return time.monotonic() + slept_s()


async def _call_if_alive(
    reference: weakref.WeakMethod[Callable[[], Awaitable[float | None]]],
) -> float | None:
    """Run one step of a lease's renewal, or end the renewal if the lease was garbage-collected."""
    step = reference()
    return None if step is None else await step()


class AsyncLease:
    """One use of a lock. Get it from `lock`, and take the lock with `async with` or `acquire`.

    A lease can end without its holder's knowledge, for example while the process is paused. Pass
    `token` to the resource that the lock protects, and have that reject lower tokens than it has
    seen.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        keyspace: str,
        name: Name,
        session: Session | None,
        *,
        ttl: float | timedelta,
        wait: float | timedelta,
        renew: bool,
        timeout: float | None,
    ) -> None:
        self._connection, self._session = connection, session
        self._keyspace, self._name = keyspace, name
        self._ttl_s = conditions.lease_seconds(ttl)
        self._wait_s = conditions.wait_seconds(wait)
        self._renews = conditions.flag("renew", renew)
        self._timeout_s = validation.timeout_seconds(timeout, connection.timeout_s)
        self._label = f"the lock {name if isinstance(name, bytes) else name.key!r}"
        self._owner = b""
        """The value that the latest attempt to take the lock has written."""
        self._taking: ConditionalOperation | None = None
        """The put of that attempt, unless it is known to have failed."""
        self._token = self._version = 0
        self._ends_at = -math.inf
        self._pid = os.getpid()
        self._is_used = self._is_held = self._is_lost = False
        self._renewer: AsyncRepeater | None = None

    @property
    def token(self) -> int:
        """The fencing token, which exceeds that of every earlier holder. Renewals keep it.

        Reading it raises RuntimeError before the lock has been taken.
        """
        if not self._token:
            raise RuntimeError(f"{self._label} has not been acquired")
        return self._token

    @property
    def remaining(self) -> float:
        """The seconds for which the lock is still held without a further renewal.

        It is 0 if the lock is not held, was lost, or could not be renewed in time, and in a process
        that was forked from the holder.
        """
        return max(0.0, self._ends_at - _now()) if self._is_holder() and not self._is_lost else 0.0

    def _is_holder(self) -> bool:
        """Return whether this process has acquired the lease and has not released it."""
        return self._is_held and self._pid == os.getpid()

    async def __aenter__(self) -> Self:
        return await self.acquire()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self.release()
        except (LockLost, RuntimeError):
            if error is None:
                raise
        except KVError as failure:
            # The block ran under the lock, so an error would make the caller repeat finished work.
            self._warn_not_released(str(failure))

    def _warn_not_released(self, reason: str) -> None:
        log.warning("lock_not_released", extra={"lock": self._name, "reason": reason})

    # ---- taking the lock ----

    async def acquire(self) -> Self:
        """Take the lock, and wait for it if necessary. Entering a `with` block calls this.

        Returns:
            This lease.

        Raises:
            LockTimeout: Another holder still had the lock when the wait ran out, or the key has a
                value that never expires.
            Uncertain: The cluster stopped responding. The lock may stay taken for its TTL.
            KVError: Any other failure. Temporary ones are retried until the wait runs out.
            RuntimeError: This lease was used before, or the client is closed.
        """
        if self._is_used:
            raise RuntimeError("a lease can be acquired only once: call lock() again")
        self._is_used, self._pid = True, os.getpid()
        try:
            await self._wait_for_lock()
        except _INTERRUPTIONS:
            if self._taking is not None:
                await self._connection.cleanups.run(partial(self._abandon, self._taking))
            raise
        self._is_held = True
        if self._renews:
            step = partial(_call_if_alive, weakref.WeakMethod(self._renew_in_background))
            self._renewer = AsyncRepeater(step, self._until_renewal_s())
        return self

    async def _wait_for_lock(self) -> None:
        until, backoff_s = _now() + self._wait_s, _FIRST_BACKOFF_S
        while True:
            try:
                await self._try_to_acquire()
            except (ConditionFailed, LockLost):
                failed, self._taking = self._taking, None
                if _now() >= until:
                    raise LockTimeout(self._explain_timeout(failed)) from None
            except KVError as error:
                if not error.retry_safe or _now() >= until:
                    if self._taking is None or error.outcome != "uncertain":
                        raise
                    message = f"{self._label} may stay taken for {self._ttl_s:g} s: {error}"
                    raise Uncertain(message, replies=error.replies) from None
            else:
                return
            await async_sleep(max(0.0, min(_random.uniform(0, backoff_s), until - _now())))
            backoff_s = min(2 * backoff_s, _LONGEST_BACKOFF_S)

    def _explain_timeout(self, put: ConditionalOperation | None) -> str:
        """Return the message for a wait that ran out, given the put of the last attempt."""
        waited = f"(waited {self._wait_s:g} s)"
        found = None if put is None else put.result
        if found is not None and found.value is not None and not found.expires_ms:
            return (
                f"{self._label} cannot be taken because its key has a value that never expires "
                f"{waited}: use a key that holds no other data"
            )
        return f"{self._label} is held by another client {waited}"

    async def _try_to_acquire(self) -> None:
        """Make one attempt to take the lock, or find out how an uncertain one has ended."""
        if self._taking is None or not self._taking.may_have_applied:
            self._owner = f"{socket.gethostname()}:{self._pid}:{os.urandom(16).hex()}".encode()
            self._ends_at, self._is_lost = _now() + self._ttl_s, False
            self._taking = self._put(absent=True)
        else:
            self._taking = self._taking.resumed()
        try:
            self._version = await self._write(self._taking)
        except Uncertain as error:
            self._taking.may_have_applied = True
            self._version = await self._recover_acquisition(error)
        token = self._version
        if self._taking.may_have_applied and _now() >= self._ends_at:
            await self._extend()  # The success may be so old that the lock has expired since.
        self._token = token

    async def _recover_acquisition(self, error: Uncertain) -> int:
        """Return the version of an uncertain acquisition if the key shows that it succeeded."""
        try:
            version = await self._own_version()
        except KVError:
            raise error from None
        if version is None:
            self._taking = None
            raise Unavailable(f"{self._label} was not acquired: {error}", replies=error.replies)
        return version

    async def _abandon(self, put: ConditionalOperation | None = None) -> None:
        """Free the lock if it is this lease's, after a call was cancelled or interrupted.

        An unfinished `put` is decided first, because it could otherwise arrive after the delete.
        """
        try:
            if put is not None and put.write_id:
                await self._send(put.resumed())
            with suppress(ConditionFailed):
                conditions.version_of(await self._send(self._delete(equals=self._owner)))
        except (KVError, RuntimeError) as error:
            self._warn_not_released(str(error))
        except _INTERRUPTIONS:
            self._warn_not_released("the cleanup was interrupted")
            raise

    # ---- renewing ----

    async def renew(self) -> None:
        """Extend the lease to its full TTL, counted from now.

        Raises:
            LockLost: The lock has expired, or its key was changed by another client.
            KVError: Any other failure. The lease lasts for `remaining`, and can be renewed again.
            RuntimeError: The lock has not been acquired by this process, or has been released, or
                the client is closed.
        """
        if not self._is_holder():
            raise RuntimeError(f"{self._label} is not held, so it cannot be renewed")
        await self._extend()

    async def _extend(self) -> None:
        began = _now()
        await self._write_as_holder(lambda version: self._put(version=version))
        self._ends_at = max(self._ends_at, began + self._ttl_s)

    async def _renew_in_background(self) -> float | None:
        """Renew the lease. Return the seconds until the next renewal, or None if there is none."""
        try:
            await self.renew()
        except (LockLost, RuntimeError):  # RuntimeError: it was released, or the client was closed.
            return None
        except KVError:
            return self._ttl_s * _RETRY_AFTER
        return self._until_renewal_s()

    def _until_renewal_s(self) -> float:
        return max(0.0, self.remaining - self._ttl_s * (1 - RENEW_AFTER))

    # ---- releasing ----

    async def release(self) -> None:
        """Free the lock. Leaving a `with` block calls this.

        It does nothing if the lock is not held, or in a process that was forked from the holder.

        Raises:
            LockLost: The lease ended early, so another client may have held the lock meanwhile.
            KVError: Any other failure. The lock was held until now, and expires with its TTL.
            RuntimeError: The client is closed. The lock expires with its TTL.
        """
        if not self._is_holder():
            return
        was_valid, self._is_held = self.remaining > 0, False
        try:
            if self._renewer is not None:
                await self._renewer.stop()
            await self._delete_key(was_valid=was_valid)
        except LockLost:
            raise
        except KVError as error:
            if was_valid:
                raise
            raise LockLost(f"{self._label} could not be renewed in time: {error}") from error
        except RuntimeError as error:
            message = f"{self._label} was not released, and expires within {self._ttl_s:g} s"
            raise RuntimeError(f"{message}: {error}") from error
        except _INTERRUPTIONS:
            await self._connection.cleanups.run(self._abandon)
            raise

    async def _delete_key(self, *, was_valid: bool) -> None:
        try:
            await self._write_as_holder(lambda version: self._delete(version=version))
        except Uncertain:
            if await self._own_version() is not None:
                with suppress(LockLost):  # The first delete may have arrived just now.
                    await self._write_as_holder(lambda version: self._delete(version=version))
            elif not was_valid:
                raise  # The key is gone, but it may have expired before the delete.

    # ---- requests ----

    def _put(self, *, absent: bool = False, version: int | None = None) -> ConditionalOperation:
        request = conditions.request_for(Action.PUT, absent=absent, version=version, exclusive=True)
        return conditions.put(self._keyspace, self._name, request, self._owner, self._ttl_s)

    def _delete(
        self, *, version: int | None = None, equals: bytes | None = None
    ) -> ConditionalOperation:
        request = conditions.request_for(
            Action.DELETE, version=version, equals=equals, exclusive=True
        )
        return ConditionalOperation(self._keyspace, self._name, request)

    async def _send(self, operation: ConditionalOperation) -> ConditionalOperation:
        await self._connection.finish(operation, self._timeout_s, self._session, as_stored=True)
        return operation

    async def _write(self, operation: ConditionalOperation) -> int:
        """Run a write and return its version. If it is uncertain, ask once more for its outcome."""
        try:
            return conditions.version_of(await self._send(operation))
        except Uncertain:
            return conditions.version_of(await self._send(operation.resumed()))

    async def _own_version(self) -> int | None:
        """Return the key's version if the key holds this lease's value, and otherwise None."""
        latest = conditions.latest_of(await self._send(conditions.read(self._keyspace, self._name)))
        return latest.version if latest is not None and latest.value == self._owner else None

    async def _write_as_holder(self, build: Callable[[int], ConditionalOperation]) -> None:
        """Run the write that `build` returns for the lease's version, or raise LockLost."""
        while not self._is_lost:
            try:
                self._version = await self._write(build(self._version))
            except ConditionFailed as failure:
                version = await self._own_version() if failure.version else None
                if version is None:
                    self._is_lost = True
                else:
                    self._version = version
            else:
                return
        raise LockLost(
            f"{self._label} was lost: its TTL of {self._ttl_s:g} s ran out, or another client "
            "changed its key"
        )
