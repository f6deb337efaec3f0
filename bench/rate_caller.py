"""Repeats a call for a given time, as one of the processes of bench/rates.py.

This script imports nothing from bench/, so it can run with the client of any checkout. Its
arguments are the nodes' addresses and the number of the process. Each line of input holds a call,
a style and a duration as JSON, and the reply is the number of keys that were served per second.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import uvloop

import kvclient

KEYS, IN_FLIGHT, BATCH, RANGE = 5_000, 128, 500, 50
_VALUE = b"v" * 100
_TTL_S, _TIMEOUT_S = 3600, 30
_NAMES = [f"key{number}" for number in range(KEYS)]


def _calls(db: Any) -> dict[str, Callable[[str], Any]]:
    """Return each call as a function of a name, for either kind of client."""
    return {
        "put": lambda name: db.put(name, _VALUE),
        "get": db.get,
        "incr": lambda name: db.incr(f"counter-{name}"),
        "touch": lambda name: db.touch(f"touched-{name}", ttl=_TTL_S),
    }


def _blocking(db: kvclient.Client, call: str, until: float, chance: random.Random) -> int:
    count, function = 0, _calls(db)[call]
    while not count or time.perf_counter() < until:
        function(chance.choice(_NAMES))
        count += 1
    return count


def _step(
    db: kvclient.AsyncClient, call: str, size: int, chance: random.Random
) -> Callable[[], Awaitable[int]]:
    """Return a function that makes one call, or a batch of `size`, and counts its keys."""
    function = _calls(db).get(call, db.get)

    async def single() -> int:
        await function(chance.choice(_NAMES))
        return 1

    async def batch() -> int:
        names = chance.sample(_NAMES, size)
        if call == "put":
            await db.put_many([(name, _VALUE) for name in names])
        elif call == "get":
            await db.get_many(names)
        else:
            await asyncio.gather(*map(function, names))
        return size

    async def scan() -> int:
        return len([item async for item in db.items("key")])

    async def entries() -> int:
        found = db.collection("entries").range(chance.choice(_NAMES), limit=RANGE)
        return len([entry async for entry in found])

    return {"scan": scan, "range": entries}.get(call, single if size == 1 else batch)


async def _repeat(step: Callable[[], Awaitable[int]], callers: int, until: float) -> int:
    async def caller() -> int:
        count = 0
        while not count or time.perf_counter() < until:
            count += await step()
        return count

    return sum(await asyncio.gather(*(caller() for _ in range(callers))))


async def _load(db: kvclient.AsyncClient) -> None:
    await db.put_many([(name, _VALUE) for name in _NAMES])
    await db.put_many([(f"touched-{name}", _VALUE) for name in _NAMES])
    await db.collection("entries").put_many([(name, _VALUE) for name in _NAMES])


async def _serve(where: str, number: int) -> None:
    chance = random.Random(number)
    async with kvclient.AsyncClient(where, timeout=_TIMEOUT_S) as db:
        with kvclient.Client(where, timeout=_TIMEOUT_S) as blocking:
            if number == 0:
                await _load(db)
            print(0, flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                call, style, seconds = json.loads(line)
                began = time.perf_counter()
                if style == "blocking":
                    count = await asyncio.to_thread(
                        _blocking, blocking, call, began + seconds, chance
                    )
                else:
                    step = _step(db, call, BATCH if style == "batch" else 1, chance)
                    callers = IN_FLIGHT if style == "pipelined" else 1
                    count = await _repeat(step, callers, began + seconds)
                print(count / (time.perf_counter() - began), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(sys.argv[1], int(sys.argv[2])))
