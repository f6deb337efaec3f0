"""Runs single operations with either client, for calls.py, single.py and web_calls.py.

This module imports nothing from bench/, so it can run as a script with the client of any checkout.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeAlias

import uvloop

import kvclient

OPERATIONS = ("put", "get", "incr", "touch", "range", "put_if", "get_latest", "next_number")
Run: TypeAlias = Callable[[str], list[float]]
"""Runs the named operation once on each key, and returns the latencies in seconds."""
RunOn: TypeAlias = Callable[[str, Sequence[str], int], list[float]]
"""Like `Run`, for the given keys, which are divided among a number of concurrent callers."""

_VALUE = b"v" * 100
_ENTRIES = [(f"entry{number}", _VALUE) for number in range(10)]
_FIELDS = {f"field{number}": _VALUE for number in range(5)}
_TTL_S = 3600
_CART_ITEMS = 5


def _operations(
    db: Any, keys: Sequence[str], collect: Callable[[Any], Any]
) -> dict[str, Callable[[str], Any]]:
    """Return each operation as a function of a key, for either kind of client.

    The conditional operations have keys of their own, which get no plain writes. The first call on
    such a key creates it, during the warm-up, so the other operations also run on older checkouts.
    """
    collections = {key: db.collection(key) for key in keys}
    registers: dict[str, str] = {}
    scores = itertools.count(1)  # An unchanged score would need no write.
    requests: Counter[str] = Counter()

    def put_if(key: str) -> Any:
        if key in registers:
            return db.put_if(registers[key], _VALUE, equals=_VALUE)
        registers[key] = f"register-{type(db).__name__}-{key}"
        return db.put_if(registers[key], _VALUE, absent=True)

    def get_latest(key: str) -> Any:
        return db.get_latest(registers[key]) if key in registers else put_if(key)

    async def shop_request(key: str) -> None:
        """Make the request of shop.py for one customer. This needs an `AsyncClient`."""
        number, item = divmod(requests[key], _CART_ITEMS)
        requests[key] += 1
        cart = db.hash(f"cart-{key}-{number}")
        await db.touch(f"touched-{key}", ttl=_TTL_S)
        await collect(cart.items())
        await cart.put(f"item{item}", _VALUE)
        await db.list("jobs").append(f"{key}:{number}:{item}".encode())

    return {
        "load values": lambda key: db.put_many([(key, _VALUE), (f"touched-{key}", _VALUE)]),
        "load entries": lambda key: collections[key].put_many(_ENTRIES),
        "put": lambda key: db.put(key, _VALUE),
        "get": db.get,
        "incr": lambda key: db.incr(f"counter-{key}"),
        "touch": lambda key: db.touch(f"touched-{key}", ttl=_TTL_S),
        "range": lambda key: collect(collections[key].range(limit=len(_ENTRIES))),
        "put_if": put_if,
        "get_latest": get_latest,
        "next_number": lambda key: db.next_number(f"sequence-{key}"),
        "load hashes": lambda key: db.hash(f"hash-{key}").update(_FIELDS),
        "load scores": lambda key: db.sorted_set(f"scores-{key}").update(dict.fromkeys(_FIELDS, 0)),
        "hash put": lambda key: db.hash(f"hash-{key}").put("field0", _VALUE),
        "hash get": lambda key: db.hash(f"hash-{key}").get("field0"),
        "hash items": lambda key: collect(db.hash(f"hash-{key}").items()),
        "sorted set put": lambda key: db.sorted_set(f"scores-{key}").put("field0", next(scores)),
        "sorted set incr": lambda key: db.sorted_set(f"scores-{key}").incr("field1"),
        "append": lambda key: db.list(f"queue-{key}").append(_VALUE),
        "popleft": lambda key: db.list(f"queue-{key}").popleft(),
        "shop request": shop_request,
    }


def _loaded(run: Run) -> Run:
    run("load values")
    run("load entries")
    return run


@contextmanager
def sync_client(where: str, keys: Sequence[str], options: Mapping[str, Any]) -> Iterator[Run]:
    """Connect a `Client` with these options, and load the keys."""
    with kvclient.Client(where, **options) as db:
        operations = _operations(db, keys, list)

        def run(name: str) -> list[float]:
            latencies = []
            for key in keys:
                began = time.perf_counter()
                operations[name](key)
                latencies.append(time.perf_counter() - began)
            return latencies

        yield _loaded(run)


@contextmanager
def async_client(
    where: str, keys: Sequence[str], options: Mapping[str, Any], callers: int = 1
) -> Iterator[Run]:
    """Connect an `AsyncClient` with these options on uvloop, and load the keys.

    The keys are divided among `callers` concurrent tasks.
    """
    with _async_runner(where, keys, options) as run:
        yield _loaded(lambda name: run(name, keys, callers))


@contextmanager
def _async_runner(where: str, keys: Sequence[str], options: Mapping[str, Any]) -> Iterator[RunOn]:
    async def collect(listing: Any) -> list[Any]:
        return [entry async for entry in listing]

    async def connect() -> kvclient.AsyncClient:
        return await kvclient.AsyncClient(where, **options).__aenter__()

    async def call(operation: Callable[[str], Any], own_keys: Sequence[str]) -> list[float]:
        latencies = []
        for key in own_keys:
            began = time.perf_counter()
            await operation(key)
            latencies.append(time.perf_counter() - began)
        return latencies

    async def run(operation: Callable[[str], Any], used: Sequence[str], count: int) -> list[float]:
        if count == 1:  # A task would add to the calls that are counted.
            return await call(operation, used)
        calls = [call(operation, used[first::count]) for first in range(count)]
        return [latency for each in await asyncio.gather(*calls) for latency in each]

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        complete = runner.get_loop().run_until_complete
        db = complete(connect())
        try:
            operations = _operations(db, keys, collect)
            yield lambda name, used, callers: complete(run(operations[name], used, callers))
        finally:
            complete(db.close())


CLIENTS = {"AsyncClient": async_client, "Client": sync_client}


def _serve(where: str, options: str) -> None:
    """Read the arguments of a `RunOn` from each line of input, and print its result, as JSON."""
    with _async_runner(where, (), json.loads(options)) as run:
        for line in sys.stdin:
            print(json.dumps(run(*json.loads(line))), flush=True)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
