"""A simple client for a node's own jobs, which read and write one key at a time.

Its requests have all permissions. Admission control treats them as those of one more client, so
they are queued or rejected under overload.
"""

from __future__ import annotations

import os
from typing import TypeVar

from kvnode.core.base.moment import Moment
from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.messages.events import Failure, GetResult
from kvnode.core.ring.topology import Consistency
from kvnode.core.versions.resolve import Confidence
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.requests import Caller, Read, Write, WriteResult
from kvproto.formats.expiry import NEVER, stored_expiry

ResultT = TypeVar("ResultT", GetResult, WriteResult)

_TIMEOUT_MS = 5_000
_THIS_NODE = Caller(ANYBODY, share="the node itself")
_NO_QUORUM = (Confidence.PROVISIONAL, Confidence.STAND_INS)


class LocalRequestFailed(Exception):
    """A request failed, or its outcome is uncertain. It can be tried again later."""


class LocalClient:
    """Reads and writes the cluster through this node. Every method raises LocalRequestFailed."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    async def get(
        self, keyspace: str, key: bytes, *, r: int = 0, level: str = ""
    ) -> tuple[bytes, ...]:
        """Return a key's value together with its siblings, or () if it has none.

        If `r` is given, that many replicas of any region must respond. If it or `level` is given,
        fallback nodes do not count.
        """
        read = Read(keyspace, key, r=r, consistency=Consistency.GLOBAL if r else level)
        result = await self._execute(read, GetResult)
        if (r or level) and result.confidence in _NO_QUORUM:
            raise LocalRequestFailed(f"fewer than {r or 'the required'} replicas responded")
        if result.detail is None or not result.detail.siblings:
            return () if result.value is None else (result.value,)
        return tuple(one.value for one in result.detail.siblings if not one.is_tombstone)

    async def expires(self, keyspace: str, key: bytes) -> bool:
        """Return whether a key has a value with an expiry."""
        result = await self._execute(Read(keyspace, key, explain=True), GetResult)
        siblings = result.detail.siblings if result.detail else ()
        return any(stored_expiry(one.expires_ms) for one in siblings if not one.is_tombstone)

    async def remove_expiry(self, keyspace: str, key: bytes) -> None:
        """Touch a key so that its value never expires."""
        await self._execute(Write(keyspace, key, Touch(NEVER)), WriteResult)

    async def put(self, keyspace: str, key: bytes, value: bytes) -> None:
        """Set a key's value."""
        await self._execute(Write(keyspace, key, Put(value)), WriteResult)

    async def amend(self, keyspace: str, key: bytes, value: bytes) -> None:
        """Change the value of a key that exists, with the next timestamp after its own.

        Any concurrent write therefore wins. The change may use the reserve of a full disk.
        """
        old = await self._execute(Read(keyspace, key), GetResult)
        if old.value is not None:
            write = Write(
                keyspace, key, Put(value), context=old.context, moment=Moment(is_admitted=True),
                write_id=os.urandom(WRITE_ID_BYTES), timestamp=old.timestamp + 1,
            )  # fmt: skip
            await self._execute(write, WriteResult)

    async def delete(self, keyspace: str, key: bytes) -> None:
        """Delete a key."""
        await self._execute(Write(keyspace, key, Delete()), WriteResult)

    async def _execute(self, request: Read | Write, expected: type[ResultT]) -> ResultT:
        (result,) = await self._executor.execute([request], _THIS_NODE, timeout_ms=_TIMEOUT_MS)
        if isinstance(result, Failure):
            raise LocalRequestFailed(result.message)
        assert isinstance(result, expected)
        return result
