"""An in-memory keyspace for tests of commands that read and write."""

from __future__ import annotations

import asyncio

import kvclient


class Memory:
    """A fake keyspace that keeps its values in write order."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.ttls: dict[bytes, float | None] = {}
        self.failing: set[bytes] = set()
        self.in_flight = self.most = self.calls = 0
        self.error: kvclient.KVError = kvclient.Unavailable("nobody is there")
        self._collections: dict[bytes, Memory] = {}

    def collection(self, key: bytes, /) -> Memory:
        return self._collections.setdefault(key, Memory())

    async def get(self, key: bytes, /) -> bytes | None:
        await self._turn(key)
        return self.values.get(key)

    async def put(self, key: bytes, value: bytes, /, *, ttl: float | None = None) -> None:
        await self._turn(key)
        self.ttls[key] = ttl
        self.values.pop(key, None)
        self.values[key] = value

    async def delete(self, key: bytes, /) -> None:
        self.values.pop(key, None)

    async def _turn(self, key: bytes) -> None:
        self.calls += 1
        self.in_flight += 1
        self.most = max(self.most, self.in_flight)
        await asyncio.sleep(0)
        self.in_flight -= 1
        if {key, key[-4:], b"*"} & self.failing:
            raise self.error
