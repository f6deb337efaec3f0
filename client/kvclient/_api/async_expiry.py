"""Reads and renews the TTL of a key in a keyspace or a collection.

`touch` (a TTL update) changes only the expiry time. It never undoes a concurrent put or delete.
With a time in the past it acts as a delete, so it leaves a tombstone even for an absent key.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

import math
from functools import partial

from kvclient._base.ttl import TTL, ExpiresAt
from kvclient._calls import validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.async_connection_base import LEAST_S
from kvclient._calls.commands import request_of, seconds_of_pttl
from kvclient._calls.default_ttl import has_default_ttl, require_default_ttl
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.pipeline import Pipeline
from kvclient._calls.responses import require_answer
from kvclient._calls.update_loop import Steps
from kvclient._calls.validation import Key
from kvclient._routing.kinds import DELETE, PEEK
from kvclient._routing.operation import Operation
from kvclient.errors import KVError, Uncertain, WrongType
from kvproto.formats.expiry import stored_expiry
from kvproto.process.real_time import monotonic

_NOTHING_THERE, _TYPED_KEY = b"0", b"1"


class AsyncExpiry(KeyspaceView[AsyncConnection]):
    """The TTL methods of keyspaces and collections."""

    async def touch(
        self,
        key: Key,
        ttl: TTL = None,
        *,
        w: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Set a key's TTL, counted from now, without changing its value.

        Args:
            key: The key, as str or bytes.
            ttl: The new TTL, as for `put`. Defaults to the keyspace's TTL.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            Whether the key exists.

        Raises:
            InvalidRequest: There is no `ttl`, and the keyspace has no default TTL.
            Uncertain: The write may have been applied. The error's `resolve` completes it.
            KVError: Any other failure. Nothing was written.
        """
        operation = validation.touch(
            self._name, key, w, consistency=consistency, ttl=ttl, collection=self._collection
        )
        connection = self._connection
        ends_at = monotonic() + validation.timeout_seconds(timeout, connection.timeout_s)
        if ttl is None and not has_default_ttl(self._name, connection.cluster):
            check = partial(require_default_ttl, self._name, "touch has no TTL to set")
            await connection.call(check, timeout, name="touch")
            timeout = max(LEAST_S, ends_at - monotonic())
        is_found = await connection.finish_steps(self._touched(operation), timeout, self._session)
        if operation.shown != _TYPED_KEY:
            return is_found
        # A typed key without members is absent, and must not pass the TTL on to the next key.
        (length,) = await connection.retire_if_empty(
            [operation], max(LEAST_S, ends_at - monotonic())
        )
        return length != 0 or 0 < operation.expires_ms <= connection.wall_ms()

    def _touched(self, touch: Operation) -> Steps[bool]:
        connection, ttl = self._connection, touch.ttl_ms
        yield touch
        try:
            require_answer(touch)
        except Uncertain as error:
            connection.make_resolvable(self._session, error, lambda: self._touched(touch.resumed()))
            raise
        if touch.shown != _NOTHING_THERE:
            return True
        if isinstance(ttl, ExpiresAt) and 0 < ttl.expires_ms <= connection.wall_ms():
            # The tombstone invalidates a value that `get_or_set` is computing.
            delete = Operation(
                self._name, touch.key, DELETE, quorum=touch.quorum, consistency=touch.consistency
            )
            yield delete
            return connection.result(self._session, delete, _nothing_touched)
        return False

    async def ttl(
        self,
        key: Key,
        *,
        r: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> float | None:
        """Read the remaining TTL of a key of any type.

        Args:
            key: The key, as str or bytes.
            r: Replicas that must answer. Defaults to the keyspace's r.
            consistency: `local`, `global` or `each`. Defaults to the client's or keyspace's level.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The seconds until the value expires, `math.inf` if it does not expire, or None if the
            key is absent.

        Raises:
            KVError: The read failed.
        """
        # Nodes report the expiry time of a value without siblings only to an explained read.
        operation = validation.get(
            self._name, key, r, consistency=consistency, explain=True, collection=self._collection
        )
        operation.kind = PEEK
        await self._connection.finish(operation, timeout, self._session, as_stored=True)
        if isinstance(operation.error, WrongType):
            pipeline = Pipeline(request_of(self._name, [("PTTL", key)]), repeat_writes=True)
            (reply,) = await self._connection.run_pipeline(pipeline, timeout)
            if isinstance(reply, KVError):
                raise reply
            return seconds_of_pttl(reply)
        return _seconds_left(operation, self._connection.responder_ms())


def _nothing_touched(delete: Operation) -> bool:
    require_answer(delete)
    return False


def _seconds_left(operation: Operation, wall_ms: int) -> float | None:
    require_answer(operation)
    if operation.value is None:
        return None
    expires_ms = stored_expiry(next(one.expires_ms for one in operation.detail.siblings if one.won))
    return max(0.0, (expires_ms - wall_ms) / 1_000) if expires_ms else math.inf
