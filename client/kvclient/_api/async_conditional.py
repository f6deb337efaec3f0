"""Conditional writes, linearizable reads, sequences and locks, in a keyspace or a collection.

These calls need a majority of the key's replicas. On a key that gets no plain writes they are
linearizable; docs/guarantees.md states the promise and its limits.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Never

from kvclient._api.async_lease import AsyncLease
from kvclient._base.advice import hide_catch_alls, wrong_call
from kvclient._base.key_names import Name
from kvclient._base.ttl import TTL
from kvclient._calls import conditions, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.validation import Key, Value
from kvclient._routing.conditional import ConditionalOperation
from kvclient.errors import Unavailable, Uncertain
from kvclient.results import Latest
from kvproto.formats.conditional import Action


class AsyncConditional(KeyspaceView[AsyncConnection]):
    """The conditional methods of keyspaces and collections."""

    async def put_if(
        self,
        key: Key,
        value: Value,
        *,
        absent: bool = False,
        present: bool = False,
        version: int | None = None,
        equals: Value | None = None,
        ttl: TTL = None,
        keep_ttl: bool = False,
        exclusive: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Store a value if a condition holds (compare-and-set). Pass exactly one condition.

        The write takes effect at most once, however often the client retries it internally.

        Args:
            key: The key, as str or bytes.
            value: The value, as bytes, bytearray or memoryview.
            absent: Require that the key does not exist.
            present: Require that the key exists.
            version: Require that the key exists and has this version, which must come from
                `get_latest`, `put_if` or a `ConditionFailed`.
            equals: Require that the key has this value.
            ttl: The value's TTL, as for `put`. An `ExpiresAt` is sent as the time that remains, so
                the value expires later by as long as the call takes.
            keep_ttl: Keep the key's current expiry time, or its lack of one; `ttl` then applies
                only if the key is absent. Unlike with `put`, this is atomic and needs no read.
            exclusive: Promise that the key never gets plain writes. That saves a round trip between
                the replicas, but a plain write may then go unnoticed.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The key's new version, which is greater than all its earlier ones.

        Raises:
            ConditionFailed: The condition did not hold. Nothing was written.
            Uncertain: The write may have been applied, or may be applied later. Call the error's
                `resolve` to find out.
            InvalidRequest: An argument is invalid, the value is too large, or the key holds a
                counter, a value that is stored in parts, or siblings that the caller must merge.
            KVError: Any other failure. Nothing was written.
        """
        request = conditions.request_for(
            Action.PUT,
            absent=absent,
            present=present,
            version=version,
            equals=equals,
            exclusive=exclusive,
        )
        name = self._full_name(key)
        operation = conditions.put(self._name, name, request, value, ttl, keep_ttl=keep_ttl)
        return await self._write_conditionally(operation, conditions.version_of, timeout)

    async def delete_if(
        self,
        key: Key,
        *,
        present: bool = False,
        version: int | None = None,
        equals: Value | None = None,
        exclusive: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Delete a key if a condition holds. Pass exactly one condition.

        Args:
            key: The key, as str or bytes.
            present: Require that the key exists. Of several concurrent callers, one succeeds.
            version: Require that the key exists and has this version.
            equals: Require that the key has this value.
            exclusive: Promise that the key never gets plain writes; see `put_if`.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The version of the deletion, which is greater than all earlier versions of the key.

        Raises:
            ConditionFailed: The condition did not hold. Nothing was deleted.
            Uncertain: The key may have been deleted, or may be deleted later. Call the error's
                `resolve` to find out.
            InvalidRequest: An argument is invalid, or the key holds a counter, a value that is
                stored in parts, or siblings that the caller must merge.
            KVError: Any other failure. Nothing was deleted.
        """
        request = conditions.request_for(
            Action.DELETE, present=present, version=version, equals=equals, exclusive=exclusive
        )
        operation = ConditionalOperation(self._name, self._full_name(key), request)
        return await self._write_conditionally(operation, conditions.version_of, timeout)

    async def get_latest(self, key: Key, *, timeout: float | None = None) -> Latest[bytes] | None:
        """Read a key's value and version with a linearizable read.

        Unlike `get`, this never returns a conditional write that later fails.

        Args:
            key: The key, as str or bytes.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The value with its version and expiry time, or None if the key is absent.

        Raises:
            InvalidRequest: The key holds a counter, a value that is stored in parts, or siblings
                that the caller must merge.
            KVError: The read failed. The error is never `Uncertain`.
        """
        operation = conditions.read(self._name, self._full_name(key))
        await self._connection.finish(operation, timeout, self._session, as_stored=True)
        return conditions.latest_of(operation)

    async def next_number(self, key: Key, *, timeout: float | None = None) -> int:
        """Take the next number of a sequence, which starts at 1.

        No number is returned twice, and each exceeds all that were returned before the call began.
        Failures can leave gaps. The key holds the last number in decimal digits and never expires.
        To start elsewhere, set it with `put_if` and `ttl=math.inf`. Never write it with `put`,
        `delete` or `incr`: one `incr` makes it a counter, which refuses conditional calls.

        Args:
            key: The key, as str or bytes.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The number.

        Raises:
            InvalidRequest: The key's value is not an integer, or has reached 2**63 - 1.
            Uncertain: A number may have been used up. Call again, or call the error's `resolve`.
            KVError: Any other failure. No number was taken.
        """
        operation = conditions.add_one(self._name, self._full_name(key))
        return await self._write_conditionally(operation, conditions.number_of, timeout)

    @hide_catch_alls
    def lock(  # noqa: D417 -- the catch-all parameter is hidden
        self,
        key: Key,
        ttl: float | timedelta = 10,
        wait: float | timedelta = 30,
        *,
        renew: bool = True,
        ticket: str | None = None,
        timeout: float | None = None,
        **unknown: Never,
    ) -> AsyncLease:
        """Return a lease on a lock, to be used as `async with db.lock(key) as lease`.

        Entering the block takes the lock, and raises LockTimeout if the wait runs out. Leaving it
        releases the lock, and raises LockLost if the lease ended early, unless the block itself
        raised. The lock is not reentrant, and waiters get it in the order of their arrival.

        Args:
            key: The lock's key, as str or bytes. It must never get plain writes.
            ttl: Seconds or a timedelta after which the lock expires unless it is renewed. This is
                how long the lock stays taken after its holder has crashed.
            wait: Seconds or a timedelta to wait for the lock. With 0 there is one attempt, and with
                `math.inf` there is no limit. It does not cut a request short; `timeout` does.
            renew: Renew the lease in the background, each time a third of its TTL has passed.
                Renewal stops if the lease is garbage-collected or the client is closed.
            ticket: From the holder's `hand_over`. The lease then takes the lock over without
                waiting, or raises LockLost if it has expired or the ticket has been used.
            timeout: Seconds for each request. Defaults to the client's timeout.

        Returns:
            A lease that is not acquired yet. Making it sends no request.

        Raises:
            InvalidRequest: An argument is invalid.
        """
        if unknown:
            raise wrong_call("lock", unknown)
        return AsyncLease(
            self._connection,
            self._name,
            self._full_name(key),
            self._session,
            ttl=ttl,
            wait=wait,
            renew=renew,
            ticket=ticket,
            timeout=timeout,
        )

    def _full_name(self, key: Key) -> Name:
        return validation.full_name(key, collection=self._collection)

    async def _write_conditionally(
        self,
        operation: ConditionalOperation,
        convert: Callable[[ConditionalOperation], int],
        timeout: float | None,
    ) -> int:
        """Run a conditional write and convert its result. An Uncertain error can be resolved."""
        try:
            await self._connection.finish(operation, timeout, self._session, as_stored=True)
        except Unavailable as error:  # A forked child could not connect.
            if not operation.may_have_applied:
                raise
            operation.error = Uncertain(str(error), replies=error.replies)
        try:
            return convert(operation)
        except Uncertain as error:
            error.retry_safe = operation.may_apply_twice
            error.resolver = partial(self._resume, operation, convert)
            raise

    async def _resume(
        self,
        operation: ConditionalOperation,
        convert: Callable[[ConditionalOperation], int],
        timeout: float | None,
    ) -> int:
        return await self._write_conditionally(operation.resumed(), convert, timeout)
