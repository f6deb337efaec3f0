"""A node as a client of its own: gets, puts and deletes for work that goes on in the background.

They take their turn with those of clients, as one client among them, and are refused like theirs.
Laws: what is returned was answered; everything else is `LocalRequestFailed`, and may be tried again
later.
Tests: tests/unit/runtime/clients/test_orphaned_parts.py.
"""

from __future__ import annotations

import os

from kvnode.core.messages import ClientOps, Failure, GetResult, Result, SessionId
from kvnode.core.versions.hlc import HybridClock
from kvnode.runtime.clients.unary import CallHost, UnaryCall
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvnode.runtime.clock import wall_ms
from kvproto import kv_pb2
from kvproto.expiry import NEVER, stored_expiry

_TIMEOUT_MS = 5_000
_UNSURE = (kv_pb2.PROVISIONAL, kv_pb2.STAND_INS)


class LocalRequestFailed(Exception):
    """The store did not do what was asked, or not surely."""


class LocalClient:
    """Asks the store from within."""

    def __init__(self, host: CallHost, validator: Validator, clock: HybridClock) -> None:
        self._host = host
        self._validator = validator
        self._clock = clock

    async def get(self, keyspace: str, key: bytes, *, r: int = 0) -> tuple[bytes, ...]:
        """Return the values of a key, concurrent ones included; none if it is absent.

        `r`: how many owners must say so, in whose place nobody may stand in; 0: what is usual in
        the keyspace. Raises: LocalRequestFailed.
        """
        result = await self._read(kv_pb2.GetRequest(keyspace=keyspace, key=key, r=r))
        if r and result.confidence in _UNSURE:
            raise LocalRequestFailed(f"fewer than {r} replicas responded")
        if result.detail is None or not result.detail.siblings:
            return () if result.value is None else (result.value,)
        return tuple(one.value for one in result.detail.siblings if not one.is_tombstone)

    async def expires(self, keyspace: str, key: bytes) -> bool:
        """Return whether a key has a value with an expiry. Raises: LocalRequestFailed."""
        result = await self._read(kv_pb2.GetRequest(keyspace=keyspace, key=key, explain=True))
        siblings = result.detail.siblings if result.detail else ()
        return any(stored_expiry(one.expires_ms) for one in siblings if not one.is_tombstone)

    async def remove_expiry(self, keyspace: str, key: bytes) -> None:
        """Touch a key so that its value never expires. Raises: LocalRequestFailed."""
        request = kv_pb2.PutRequest(keyspace=keyspace, key=key, ttl_ms=NEVER)
        await self._write(request, flags=kv_pb2.PUT_TOUCH)

    async def put(self, keyspace: str, key: bytes, value: bytes) -> None:
        """Set a key. Raises: LocalRequestFailed."""
        await self._write(kv_pb2.PutRequest(keyspace=keyspace, key=key, value=value))

    async def delete(self, keyspace: str, key: bytes) -> None:
        """Delete a key. Raises: LocalRequestFailed."""
        await self._write(kv_pb2.DeleteRequest(keyspace=keyspace, key=key))

    async def _read(self, request: kv_pb2.GetRequest) -> GetResult:
        try:
            get = self._validator.get(1, request, _TIMEOUT_MS)
        except InvalidOperation as exc:
            raise LocalRequestFailed(str(exc)) from exc
        result = await self._run(ClientOps(SessionId(0), (get,), ()), len(request.key))
        assert isinstance(result, GetResult)
        return result

    async def _write(
        self, request: kv_pb2.PutRequest | kv_pb2.DeleteRequest, *, flags: int = 0
    ) -> None:
        now_ms = wall_ms()
        try:
            put = self._validator.put(
                1,
                request,
                _TIMEOUT_MS,
                write_id=os.urandom(16),
                timestamp=self._clock.tick(now_ms),
                begun_ms=now_ms,
                flags=flags,
            )
        except InvalidOperation as exc:
            raise LocalRequestFailed(str(exc)) from exc
        await self._run(ClientOps(SessionId(0), (), (put,)), request.ByteSize())

    async def _run(self, ops: ClientOps, size: int) -> Result:
        if why := self._host.why_closed:
            raise LocalRequestFailed(why)
        call = UnaryCall()
        session = self._host.begin(call, "the node itself", ops, size)
        try:
            result = await call.result
        finally:
            self._host.forget(session)
        if isinstance(result, Failure):
            raise LocalRequestFailed(result.message)
        return result
