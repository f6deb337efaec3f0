"""Counters: numbers that many add to at a time, of a keyspace's keys or of those in a collection.

Decides nothing: makes increments, waits for them and gives the numbers back. Laws: a number that is
told covers every increment that was acknowledged before; two callers may be told the same one.
Tests: tests/unit/client/api/test_counters.py.
Source: docs/client.md. Left out: which increments leave together (`counting`).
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
from kvclient.errors import InvalidRequest
from kvproto.counter_writers import TOTAL_MAX


class AsyncCounters(KeyspaceView[AsyncConnection]):
    """Counting in the keys of one place."""

    async def incr(
        self,
        key: Key,
        by: int = 1,
        *,
        ttl: TTL = None,
        timeout: float | None = None,
    ) -> int:
        """Add to a counter, and return what it has come to.

        It counts once, whatever is retried. The number is no id: others may be told the same. `ttl`
        applies if this begins the counter or the counter has no expiry; it never extends an expiry.
        Once a counter has expired, the next increment starts from 0.
        A call that is cancelled may count. Raises: Uncertain if it may count yet: do not add again;
        InvalidRequest if the key holds something else than a whole number; KVError.
        """
        operation = _increment(self._name, key, by, ttl, self._collection)
        await self._connection.finish(operation, timeout, self._session)
        return _number_of(operation)

    async def decr(
        self, key: Key, by: int = 1, *, ttl: TTL = None, timeout: float | None = None
    ) -> int:
        """Take from a counter; otherwise as `incr`."""
        return await self.incr(key, -_checked(by), ttl=ttl, timeout=timeout)

    async def get_count(
        self, key: Key, *, r: int | None = None, timeout: float | None = None
    ) -> int:
        """Return what a counter has come to; 0 if there is none.

        Raises: InvalidRequest if the key holds something else than a whole number; KVError.
        """
        operation = validation.get(self._name, key, r, collection=self._collection)
        await self._connection.finish(operation, timeout, self._session)
        return _count_of(operation)


def _increment(keyspace: str, key: Key, by: int, ttl: TTL, collection: bytes) -> Operation:
    name = validation.get(keyspace, key, None, collection=collection).key
    operation = Operation(keyspace, name, is_put=True, ttl_ms=validation.ttl_milliseconds(ttl))
    operation.by = _checked(by)
    return operation


def _checked(by: int) -> int:
    if isinstance(by, bool) or not isinstance(by, int):
        raise TypeError(f"by must be an int, got {type(by).__name__}")
    if abs(by) > TOTAL_MAX:
        raise InvalidRequest(f"by must be at most {TOTAL_MAX:,} either way, got {by:,}")
    return by


def _number_of(operation: Operation) -> int:
    require_answer(operation)
    return int(operation.shown)


def _count_of(operation: Operation) -> int:
    value = value_of(operation)
    try:
        return 0 if value is None else int(value)
    except ValueError:
        raise InvalidRequest("the key holds a value that is no whole number") from None
