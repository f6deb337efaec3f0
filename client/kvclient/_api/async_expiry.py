"""When values end: `touch` and `ttl`, of a keyspace's keys or of those in a collection.

Decides nothing: makes operations, waits for them and says what they came to. Laws: a touch leaves
the value as it is, and what is put or deleted meanwhile stays so.
Tests: tests/unit/client/api/test_expiry.py, tests/cluster/test_touches.py.
Source: docs/client.md, "Arguments".
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math

from kvclient._base.ttl import TTL
from kvclient._calls import validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.responses import require_answer
from kvclient._calls.validation import Key
from kvclient._routing.operation import Operation
from kvproto.expiry import stored_expiry

_NOTHING_THERE = b"0"


class AsyncExpiry(KeyspaceView[AsyncConnection]):
    """When the values of one place end."""

    async def touch(
        self,
        key: Key,
        *,
        ttl: TTL = None,
        w: int | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Have a value live for `ttl` seconds from now on, whatever it had left; return whether
        there is one.

        Without a ttl the keyspace's counts; where there is none the value lives for ever. Raises:
        KVError.
        """
        operation = validation.touch(self._name, key, w, ttl=ttl, collection=self._collection)
        await self._connection.finish(operation, timeout, self._session)
        return _is_found(operation)

    async def ttl(
        self, key: Key, *, r: int | None = None, timeout: float | None = None
    ) -> float | None:
        """Return for how many seconds a value lives yet: `math.inf` if it does not expire, None if
        there is none. Raises: KVError."""
        operation = validation.get(self._name, key, r, explain=True, collection=self._collection)
        await self._connection.finish(operation, timeout, self._session, as_stored=True)
        return _seconds_left(operation, self._connection.wall_ms())


def _is_found(operation: Operation) -> bool:
    require_answer(operation)
    return operation.shown != _NOTHING_THERE


def _seconds_left(operation: Operation, wall_ms: int) -> float | None:
    require_answer(operation)
    if operation.value is None:
        return None
    expires_ms = stored_expiry(next(one.expires_ms for one in operation.detail.siblings if one.won))
    return max(0.0, (expires_ms - wall_ms) / 1_000) if expires_ms else math.inf
