"""Locks with a TTL and a fencing token, built from conditional writes.

A lock is a key whose value names its holder. It is taken by a put on the condition that the key is
absent, and renewed and released on the condition that the key still has the holder's version.

Waiters add themselves to a queue in that value (kvclient._calls.lock_state). If there are any, a
release does not delete the key, but reserves it briefly for the first one. The queue expires with
the key, so dead waiters need no cleanup, and the others then queue again.

Invariants:
- `acquire` and `renew` return only if the lease had time left after their last response.
- A waiter changes neither the holder nor the expiry of a lock that is held.
- Each attempt to take a lock writes a value that no other attempt has.
- `remaining` is counted from before the write that set the key's expiry, so it errs on the short
  side.
- A renewal whose outcome is unknown needs no bookkeeping. If it was applied, the next write fails,
  finds the holder's own value under a newer version, and is repeated with that version.
- After a cancellation the lock is freed by the connection's `cleanups`, not by the cancelled task.
- Background renewal holds only a weak reference to the lease between renewals.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Never, Self

from kvclient._base import observers
from kvclient._base.advice import AsyncBlockAdvice, hide_catch_alls, wrong_call
from kvclient._base.background import AsyncRepeater, async_guard_forks, async_sleep
from kvclient._base.key_names import Name, describe
from kvclient._base.randomness import RANDOM
from kvclient._calls import call_hook, conditions, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.call_hook import CallKind, LeaseCall
from kvclient._calls.cleanups import INTERRUPTIONS
from kvclient._calls.lock_state import WAITERS_MAX, LockState
from kvclient._routing.conditional import ConditionalOperation
from kvclient._sessions.session import Session
from kvclient.errors import (
    ClusterReplaced,
    ConditionFailed,
    InvalidRequest,
    KVError,
    LockLost,
    LockTimeout,
    Timeout,
    Unavailable,
    Uncertain,
)
from kvproto.formats.conditional import Action
from kvproto.policy.backoff import backoff
from kvproto.process.real_time import since_boot

RENEW_AFTER = 1 / 3
"""The fraction of the TTL after which a lease is renewed."""
_RETRY_AFTER = 1 / 50
"""The fraction of the lease's remaining time after which a failed renewal is repeated."""
_LONGEST_RETRY_S = 1.0
"""The longest pause after a failed renewal, which also applies once the lease has ended."""
_FIRST_BACKOFF_S, _LONGEST_BACKOFF_S = 0.005, 0.25
"""The limits of the random pause between attempts to take a lock. It doubles while the queue does
not move.
"""
RESERVED_S = 1.0
"""How long a released lock is reserved for the first waiter, which may have died."""
_RACES_MAX = 8
"""How often in a row a waiter tries again without a pause after the lock has changed."""
_YIELD_ROUND_TRIPS = 1.5, 3.0
"""How long a worker leaves a lock free before it takes it again. A lock that is held for less than
a round trip changes too fast for anyone to join its queue, so the others need this gap.
"""
_last_release: ContextVar[tuple[object, float, float]] = ContextVar("release", default=(None, 0, 0))
"""The lock that this thread or task has released last, with the start and the end of that gap."""


log = logging.getLogger("kvclient")


def _now() -> float:
    """Return a monotonic time in seconds that keeps running while the machine is suspended."""
    return since_boot()


def _new_owner() -> bytes:
    return f"{socket.gethostname()}:{os.getpid()}:{os.urandom(16).hex()}".encode()


async def _call_if_alive(
    reference: weakref.WeakMethod[Callable[[], Awaitable[float | None]]],
) -> float | None:
    """Run one step of a lease's renewal, or end the renewal if the lease was garbage-collected."""
    step = reference()
    return None if step is None else await step()


class AsyncLease(AsyncBlockAdvice):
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
        ticket: str | None = None,
    ) -> None:
        if ticket == "" or not isinstance(ticket, str | None):
            raise InvalidRequest("ticket must be the text that hand_over() has returned")
        self._connection, self._session, self._ticket = connection, session, ticket
        self._keyspace, self._name = keyspace, name
        self._ttl_s = conditions.lease_seconds(ttl)
        self._wait_s = conditions.wait_seconds(wait)
        self._renews = conditions.flag("renew", renew)
        self._timeout_s = validation.timeout_seconds(timeout, connection.timeout_s)
        self._label = f"the lock {name if isinstance(name, bytes) else name.key!r}"
        self._owner = b""
        """The holder's name that the latest attempt to take the lock has written."""
        self._waiter = b""
        """This lease's id in the queue, once it has tried to join."""
        self._seen = LockState()
        """The latest known state of the key."""
        self._taking: ConditionalOperation | None = None
        """The put of that attempt, unless it is known to have failed."""
        self._token = 0
        self._ends_at = -math.inf
        self._pid = os.getpid()
        self._is_used = self._is_held = self._is_lost = self._is_in_block = False
        self._renewer: AsyncRepeater | None = None
        for observe in observers.of_leases:
            observe(self)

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

    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError(
            "a lock cannot be copied or pickled: pass the result of hand_over() instead, and call "
            "lock(key, ticket=...) with it"
        )

    async def __aenter__(self) -> Self:
        self._is_in_block = True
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
        log.warning(
            "lock_not_released: the lock %s in keyspace %s can stay taken for %g s: %s",
            *(describe(self._name), self._keyspace, self._ttl_s, reason),
            extra={"lock": self._name, "reason": reason},
        )

    async def _call(self, kind: CallKind, step: Callable[[], Awaitable[None]]) -> None:
        if (hook := call_hook.async_installed) is None or not call_hook.applies():
            await step()
            return
        call = LeaseCall(
            name=kind.value,
            keys=[self._name],
            kind=kind,
            connection=self._connection,
            timeout=self._timeout_s,
            lease=self,
        )
        await hook(call, lambda _: step())

    # ---- taking the lock ----

    @hide_catch_alls
    async def acquire(self, *extra: Never, **unknown: Never) -> Self:
        """Take the lock, and wait for it if necessary. Entering a `with` block calls this.

        Returns:
            This lease, which has time remaining.

        Raises:
            LockTimeout: Another holder still had the lock when the wait ran out, or the key has a
                value that never expires.
            LockLost: The lease has a ticket, but the lock has expired or the ticket has been used.
            Uncertain: The cluster stopped responding. The lock may stay taken for its TTL.
            KVError: Any other failure. Temporary ones are retried until the wait runs out.
            RuntimeError: This lease was used before, or the client is closed.
        """
        if extra or unknown:
            raise wrong_call("acquire", unknown)
        if self._is_used:
            raise RuntimeError("a lease can be acquired only once: call lock() again")
        if self._renews and not self._is_in_block:
            async_guard_forks()
        self._is_used, self._pid = True, os.getpid()
        await self._call(CallKind.LOCK, self._acquire)
        return self

    async def _acquire(self) -> None:
        try:
            await (self._take_over(self._ticket) if self._ticket else self._wait_for_lock())
        except INTERRUPTIONS:
            if self._taking is not None or self._waiter:
                await self._connection.cleanups.run(partial(self._abandon, self._taking))
            raise
        except LockTimeout:
            if self._waiter in self._seen.waiters:
                with suppress(KVError):  # The others then lose RESERVED_S.
                    await self._withdraw()
            raise
        self._is_held = True
        if self._renews:
            step = partial(_call_if_alive, weakref.WeakMethod(self._renew_in_background))
            first_s = self._until_renewal_s()
            self._renewer = AsyncRepeater(step, first_s, outlives_call=not self._is_in_block)

    async def _wait_for_lock(self) -> None:
        until, pauses = _now() + self._wait_s, 0
        lock, gap_start, gap_end = _last_release.get()
        if lock == (self._keyspace, self._name) and gap_start <= (now := _now()) < gap_end:
            await async_sleep(gap_end - now)
        races = 0
        while True:
            before = self._seen
            try:
                await self._try_to_acquire()
            except (ConditionFailed, LockLost):
                failed, self._taking = self._taking, None
                if self._seen.is_reserved_for(self._waiter):
                    continue
                if _now() >= until:
                    raise LockTimeout(self._explain_timeout(failed)) from None
                while self._seen.admits(self._waiter) and races < _RACES_MAX and _now() < until:
                    races += 1
                    if not await self._join_queue():
                        break
                if not self._seen.version and races < _RACES_MAX:
                    races += 1
                    continue
            except KVError as error:
                if not error.retry_safe or isinstance(error, ClusterReplaced) or _now() >= until:
                    if self._taking is None or error.outcome != "uncertain":
                        raise
                    message = f"{self._label} may stay taken for {self._ttl_s:g} s: {error}"
                    raise Uncertain(message, replies=error.replies) from None
            else:
                return
            races, ahead = 0, self._seen.ahead_of(self._waiter)
            if ahead < before.ahead_of(self._waiter):
                pauses = 0
            first_s = _FIRST_BACKOFF_S * (1 + ahead)
            pause_s = backoff(RANDOM.uniform, first_s, _LONGEST_BACKOFF_S, pauses)
            await async_sleep(max(0.0, min(pause_s, until - _now())))
            pauses += 1

    async def _join_queue(self) -> bool:
        """Try once to join the queue. Return whether the key's state is known afterwards."""
        self._waiter = self._waiter or os.urandom(8).hex().encode()
        joined = self._seen._replace(waiters=(*self._seen.waiters, self._waiter))
        try:
            await self._write(self._put(joined, RESERVED_S, keep_ttl=True))
        except KVError as error:  # The next attempt to take the lock reports a lasting failure.
            return isinstance(error, ConditionFailed)
        return True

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
            self._owner = _new_owner()
            self._ends_at, self._is_lost = _now() + self._ttl_s, False
            free = self._seen if self._seen.is_reserved_for(self._waiter) else LockState()
            taken = LockState(free.version, self._owner, free.waiters[1:])
            self._taking = self._put(taken, self._ttl_s)
        else:
            self._taking = self._taking.resumed()
        try:
            await self._write(self._taking)
        except Uncertain as error:
            self._taking.may_have_applied = True
            await self._recover_acquisition(error)
        token = self._seen.version
        await self._require_time_left()
        self._token = token

    async def _recover_acquisition(self, error: Uncertain) -> None:
        """Raise an error unless the key shows that an uncertain acquisition has succeeded."""
        try:
            found = await self._read()
        except KVError:
            raise error from None
        if found.holder != self._owner:
            self._taking = None
            raise Unavailable(f"{self._label} was not acquired: {error}", replies=error.replies)

    async def _abandon(self, put: ConditionalOperation | None = None) -> None:
        """Free the lock or leave its queue, after a call was cancelled or interrupted.

        An unfinished `put` is decided first, because it could otherwise arrive after the delete.
        """
        try:
            if put is not None and put.write_id:
                await self._send(put.resumed())
            await self._read()
            await self._withdraw()
        except (KVError, RuntimeError) as error:
            self._warn_not_released(str(error))
        except INTERRUPTIONS:
            self._warn_not_released("the cleanup was interrupted")
            raise

    async def _withdraw(self) -> None:
        """Remove this lease from the key, as its holder or as a waiter."""
        for _ in range(WAITERS_MAX):
            seen = self._seen
            if seen.holder != self._owner and self._waiter not in seen.waiters:
                return
            with suppress(ConditionFailed):
                await self._write(self._removal(seen))
        raise Unavailable(f"other clients kept changing {self._label}")

    # ---- handing over ----

    async def hand_over(self) -> str:
        """Renew the lock once more, and leave it to another process.

        This lease then no longer renews or releases it. The other process must call
        `lock(key, ticket=ticket)` within the TTL.

        Returns:
            The ticket, which can be used once.

        Raises:
            LockLost: The lock has expired, or its key was changed by another client.
            KVError: Any other failure. This lease still holds the lock.
            RuntimeError: This lease does not hold the lock, or the client is closed.
        """
        if not self._is_holder():
            raise RuntimeError(f"{self._label} is not held, so it cannot be handed over")
        await self.renew()
        self._is_held = False
        if self._renewer is not None:
            await self._renewer.stop()
        return self._owner.decode()

    async def _take_over(self, ticket: str) -> None:
        """Replace the holder's name, so that its ticket is of no use to anyone else."""
        self._owner, began = _new_owner(), _now()
        await self._read()
        while (seen := self._seen).holder == ticket.encode():
            with suppress(ConditionFailed):
                await self._write(self._put(seen._replace(holder=self._owner), self._ttl_s))
        if seen.holder != self._owner:
            raise LockLost(
                f"{self._label} cannot be taken over: it has expired, or the ticket has been used"
            )
        self._ends_at = began + self._ttl_s
        await self._require_time_left()
        self._token = seen.version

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
        await self._call(CallKind.RENEW, self._renew)

    async def _renew(self) -> None:
        await self._extend()
        await self._require_time_left()

    async def _require_time_left(self) -> None:
        """Renew the lease if the response to its last write came only after it had ended."""
        if _now() >= self._ends_at:
            await self._extend()
        if _now() >= self._ends_at:
            raise Timeout(
                f"the requests for {self._label} took longer than its TTL of {self._ttl_s:g} s: "
                "use a longer ttl"
            )

    async def _extend(self) -> None:
        began = _now()
        await self._write_as_holder(lambda seen: self._put(seen, self._ttl_s))
        self._ends_at = max(self._ends_at, began + self._ttl_s)

    async def _renew_in_background(self) -> float | None:
        """Renew the lease. Return the seconds until the next renewal, or None if there is none."""
        try:
            await self.renew()
        except (LockLost, RuntimeError):  # RuntimeError: it was released, or the client was closed.
            return None
        except KVError:
            pause_s = self.remaining * _RETRY_AFTER or _LONGEST_RETRY_S
            return min(max(pause_s, _FIRST_BACKOFF_S), _LONGEST_RETRY_S, self._ttl_s / 20)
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
        if self._is_holder():
            await self._call(CallKind.RELEASE, self._release)

    async def _release(self) -> None:
        if not self._is_held:  # Another thread has released it meanwhile.
            return
        was_valid, self._is_held = self.remaining > 0, False
        try:
            if self._renewer is not None:
                await self._renewer.stop()
            began = _now()
            await self._free(was_valid=was_valid)
            gap_s = min(RANDOM.uniform(*_YIELD_ROUND_TRIPS) * (_now() - began), _LONGEST_BACKOFF_S)
            _last_release.set(((self._keyspace, self._name), _now(), _now() + gap_s))
        except LockLost:
            raise
        except KVError as error:
            if was_valid:
                raise
            raise LockLost(f"{self._label} could not be renewed in time: {error}") from error
        except RuntimeError as error:
            message = f"{self._label} was not released, and expires within {self._ttl_s:g} s"
            raise RuntimeError(f"{message}: {error}") from error
        except INTERRUPTIONS:
            await self._connection.cleanups.run(self._abandon)
            raise

    async def _free(self, *, was_valid: bool) -> None:
        try:
            await self._write_as_holder(self._removal)
        except Uncertain:
            if (await self._read()).holder == self._owner:
                with suppress(LockLost):  # The first delete may have arrived just now.
                    await self._write_as_holder(self._removal)
            elif not was_valid:
                raise  # The key is gone, but it may have expired before the delete.

    # ---- requests ----

    def _put(
        self, state: LockState, ttl_s: float, *, keep_ttl: bool = False
    ) -> ConditionalOperation:
        """Build the put of a state, on the condition that the key still has the state's version."""
        request = conditions.request_for(
            Action.PUT, absent=not state.version, version=state.version or None, exclusive=True
        )
        put = conditions.put(
            self._keyspace, self._name, request, state.encode(), ttl_s, keep_ttl=keep_ttl
        )
        put.is_lock = True
        return put

    def _removal(self, seen: LockState) -> ConditionalOperation:
        """Build the write that removes this lease from the key, and passes its turn on."""
        rest = seen.without(self._owner, self._waiter)
        if rest.holder or rest.waiters:
            has_turn = seen.holder == self._owner or seen.is_reserved_for(self._waiter)
            return self._put(rest, RESERVED_S, keep_ttl=not has_turn)
        request = conditions.request_for(Action.DELETE, version=seen.version, exclusive=True)
        return ConditionalOperation(self._keyspace, self._name, request)

    async def _send(self, operation: ConditionalOperation) -> ConditionalOperation:
        await self._connection.finish(operation, self._timeout_s, self._session, as_stored=True)
        return operation

    async def _write(self, operation: ConditionalOperation) -> None:
        """Run a write and note the key's state. An uncertain write is sent once more."""
        try:
            try:
                version = conditions.version_of(await self._send(operation))
            except Uncertain:
                version = conditions.version_of(await self._send(operation.resumed()))
        except ConditionFailed as failure:
            if failure.version and failure.value is None:
                await self._read()  # A failure that is answered from its receipt has no value.
            else:
                self._seen = LockState.decode(failure.version, failure.value)
            raise
        self._seen = LockState.decode(version, operation.request.value)

    async def _read(self) -> LockState:
        latest = conditions.latest_of(await self._send(conditions.read(self._keyspace, self._name)))
        self._seen = (
            LockState() if latest is None else LockState.decode(latest.version, latest.value)
        )
        return self._seen

    async def _write_as_holder(self, build: Callable[[LockState], ConditionalOperation]) -> None:
        """Run the write that `build` returns for the key's state, or raise LockLost."""
        while not self._is_lost and (seen := self._seen).holder == self._owner:
            with suppress(ConditionFailed):
                await self._write(build(seen))
                return
        self._is_lost = True
        raise LockLost(
            f"{self._label} was lost: its TTL of {self._ttl_s:g} s ran out, or another client "
            "changed its key"
        )
