"""In-memory stores for the load generator's tests. One of them runs on a simulated clock."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

import kvclient
from kvnode.bench.store import Options, StoreDriver

ANSWER_NS = 50_000_000


class Memory:
    """A store that responds immediately."""

    failures: tuple[type[Exception], ...] = (kvclient.KVError,)

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.asked = 0

    async def put(self, key: bytes, value: bytes, /) -> None:
        await self._answer()
        self.values[key] = value

    async def get(self, key: bytes, /) -> bytes | None:
        await self._answer()
        return self.values.get(key)

    async def modify(self, key: bytes, value: bytes) -> bool:
        found = await self.get(key)
        await self.put(key, value)
        return found is not None

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        await self._answer()
        return [self.values.get(key) for key in keys]

    async def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> object:
        await self._answer()
        return self.values.update(items)

    async def insert(self, collection: bytes, key: bytes, value: bytes) -> object:
        return await self.put(collection + b"/" + key, value)

    async def scan(self, collection: bytes, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        return await self.get_many([collection + b"/" + key for key in keys])

    def counters(self) -> Mapping[str, int]:
        return {"asked": self.asked}

    async def close(self) -> None: ...

    async def _answer(self) -> None:
        self.asked += 1
        await asyncio.sleep(0)


async def connect(where: str, options: Options) -> StoreDriver:
    """Return an empty store. Raise ConnectionError if the address is "nowhere"."""
    if where == "nowhere":
        raise ConnectionError("nobody there")
    return Memory()


class Slow(Memory):
    """A store that responds after ANSWER_NS on a simulated clock, which advances when tasks
    block.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now_ns = 0
        self.most_waiting = 0
        self.fault: Exception | None = None
        self.frozen_ns = 0
        """The store stalls until this time."""
        self._alarms: list[tuple[int, int, asyncio.Future[None]]] = []
        self._is_ticking = False
        self._waiting = 0

    def clock(self) -> int:
        return self.now_ns

    async def sleep(self, seconds: float) -> None:
        await self._until(self.now_ns + round(seconds * 1e9))

    async def _answer(self) -> None:
        self.asked += 1
        self._waiting += 1
        self.most_waiting = max(self.most_waiting, self._waiting)
        await self._until(max(self.now_ns, self.frozen_ns) + ANSWER_NS)
        self._waiting -= 1
        if self.fault is not None:
            raise self.fault

    async def _until(self, at_ns: int) -> None:
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._alarms.append((at_ns, len(self._alarms), waiter))
        if not self._is_ticking:
            self._is_ticking = True
            loop.call_soon(self._settle, 3)
        await waiter

    def _settle(self, turns: int) -> None:
        """Let all runnable tasks run, then advance the clock to the next timer."""
        if turns:
            asyncio.get_running_loop().call_soon(self._settle, turns - 1)
            return
        self._is_ticking = False
        self.now_ns = min(at_ns for at_ns, _, _ in self._alarms)
        due = [one for one in self._alarms if one[0] <= self.now_ns]
        self._alarms = [one for one in self._alarms if one[0] > self.now_ns]
        for _, _, waiter in due:
            if not waiter.done():
                waiter.set_result(None)
        if self._alarms and not self._is_ticking:
            self._is_ticking = True
            asyncio.get_running_loop().call_soon(self._settle, 3)
