"""Counters, which many clients can increment concurrently, in a keyspace or a collection.

A returned count includes the increments that were acknowledged before the call; docs/guarantees.md
lists the exceptions.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from kvclient._base.ttl import TTL
from kvclient._calls import validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.responses import require_answer, value_of
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvclient.errors import InvalidRequest, Uncertain, unrepeatable


class AsyncCounters(KeyspaceView[AsyncConnection]):
    """The counter methods of keyspaces and collections."""

    async def incr(
        self,
        key: Key,
        by: int = 1,
        *,
        ttl: TTL = None,
        timeout: float | None = None,
    ) -> int:
        """Add to a counter. An absent or expired counter starts from 0.

        The increment is applied once, however often the client retries it internally.

        Args:
            key: The key, as str or bytes.
            by: The amount to add, which may be negative.
            ttl: The counter's TTL, as for `put`. It applies only if the counter is new or has no
                expiry, and never extends an expiry.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The new count. On a healthy cluster, concurrent callers get different numbers. While a
            node fails, two can get the same one, so take ids from `next_number`.

        Raises:
            InvalidRequest: The key holds a value that is not an integer, or `by` is too large.
            Uncertain: The increment may have been applied. Do not repeat it, but call the error's
                `resolve`, which counts it once.
            KVError: Any other failure. The counter is unchanged.
        """
        operation = validation.increment(self._name, key, by, ttl=ttl, collection=self._collection)
        await self._connection.finish(operation, timeout, self._session)
        return self._connection.result(self._session, operation, _new_count_of)

    async def decr(
        self, key: Key, by: int = 1, *, ttl: TTL = None, timeout: float | None = None
    ) -> int:
        """Subtract from a counter. This is `incr` with the amount negated.

        Args:
            key: The key, as str or bytes.
            by: The amount to subtract.
            ttl: The counter's TTL, as for `incr`.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The new count, which may be negative.

        Raises:
            InvalidRequest: The key holds a value that is not an integer, or `by` is too large.
            Uncertain: The decrement may have been applied. Do not repeat it, but call the error's
                `resolve`, which counts it once.
            KVError: Any other failure. The counter is unchanged.
        """
        return await self.incr(key, -validation.amount(by), ttl=ttl, timeout=timeout)

    async def get_count(
        self,
        key: Key,
        *,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Read a counter.

        Args:
            key: The key, as str or bytes.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The count, or 0 if the key is absent.

        Raises:
            InvalidRequest: The key holds a value that is not an integer.
            KVError: The read failed.
        """
        operation = validation.get(
            self._name, key, r, consistency=consistency, collection=self._collection
        )
        await self._connection.finish(operation, timeout, self._session)
        return _count_of(operation)


def _new_count_of(increment: Operation) -> int:
    if isinstance(increment.error, Uncertain):
        unrepeatable(increment.error)
    require_answer(increment)
    return int(increment.shown)


def _count_of(operation: Operation) -> int:
    value = value_of(operation)
    try:
        return 0 if value is None else int(value)
    except ValueError:
        raise InvalidRequest("the key's value is not an integer") from None
