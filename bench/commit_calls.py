"""Times the calls of commits.py, with the Python client and redis-py.

This module imports nothing from bench/, so it can run as a script with the client of any checkout.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import kvclient

_VALUE = b"v" * 100
_TIMEOUT_S = 60
_WINDOW = 300
_THREE = """
    redis.call('HSET', KEYS[1], 'field', ARGV[1])
    redis.call('ZADD', KEYS[2], ARGV[1], 'member')
    redis.call('SADD', KEYS[3], ARGV[1])
"""
_TWENTY = "for field = 1, 20 do redis.call('HSET', KEYS[1], field, ARGV[1]) end"
_INCREMENTS = """
    redis.call('SADD', KEYS[1], ARGV[1])
    redis.call('ZINCRBY', KEYS[2], 1, 'member')
    redis.call('HINCRBY', KEYS[3], 'field', 1)
"""
_SLIDE = f"""
    redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', ARGV[1] - {_WINDOW})
    assert(redis.call('ZCARD', KEYS[1]) == {_WINDOW - 1})
    redis.call('ZADD', KEYS[1], ARGV[1], ARGV[1])
    redis.call('EXPIRE', KEYS[1], 3600)
"""


class Row(NamedTuple):
    """A call that is measured. The names of the Python client's rows begin with `py-`."""

    call: Callable[[Any, str, int], object]
    """Makes the nth call, with a client and the row's own key."""
    load: Callable[[Any, str], object] = lambda _client, _key: None
    callers: int = 1


def _script(text: str, keys: int) -> Callable[[Any, str, int], object]:
    return lambda r, key, n: r.eval(text, keys, *[f"{key}:{each}" for each in range(keys)], n)


def _multi(r: Any, key: str, n: int) -> object:
    queued = r.pipeline().hset(f"{key}:0", "field", n).zadd(f"{key}:1", {"member": n})
    return queued.sadd(f"{key}:2", n).execute()


ROWS = {
    "py-get": Row(lambda db, key, _: db.get(key), lambda db, key: db.put(key, _VALUE)),
    "py-zset-put": Row(lambda db, key, n: db.sorted_set(key).put("member", n)),
    "py-zset-incr": Row(lambda db, key, _: db.sorted_set(key).incr("member")),
    "py-hash-new": Row(lambda db, key, n: db.hash(f"{key}:{n}").put("field", _VALUE)),
    "py-hash-ttl": Row(lambda db, key, _: db.hash(key).put("field", _VALUE, ttl=3600)),
    "zadd": Row(lambda r, key, n: r.zadd(key, {"member": n})),
    "hset-new": Row(lambda r, key, n: r.hset(f"{key}:{n}", "field", _VALUE)),
    "multi-three": Row(_multi),
    "multi-rpush": Row(lambda r, key, _: r.pipeline().rpush(key, _VALUE).execute()),
    "script-three": Row(_script(_THREE, 3)),
    "script-twenty": Row(_script(_TWENTY, 1)),
    "script-increments": Row(_script(_INCREMENTS, 3)),
    "script-window": Row(
        _script(_SLIDE, 1), lambda r, key: r.zadd(f"{key}:0", {-n: -n for n in range(_WINDOW)})
    ),
    "set": Row(lambda r, key, _: r.set(key, _VALUE)),
    "get": Row(lambda r, key, _: r.get(key), lambda r, key: r.set(key, _VALUE)),
    "hset": Row(lambda r, key, n: r.hset(key, "field", n)),
    "hset-50": Row(lambda r, key, n: r.hset(key, f"field{n % 50}", n), callers=50),
    "zadd-50": Row(lambda r, key, n: r.zadd(key, {f"member{n % 50}": n}), callers=50),
}


def _serve(where: str) -> None:
    """Read a row's name and a duration from each line of input, and print the latencies as JSON."""
    import redis  # noqa: PLC0415 (redis-py is optional)

    numbers = {name: itertools.count(1) for name in ROWS}
    loaded = set()

    def call(client: Any, name: str, end: float) -> list[float]:
        latencies: list[float] = []
        while (began := time.perf_counter()) < end or not latencies:
            ROWS[name].call(client, name, next(numbers[name]))
            latencies.append(time.perf_counter() - began)
        return latencies

    url = f"redis://{where.partition(',')[0]}"
    with (
        kvclient.Client(where, timeout=_TIMEOUT_S) as db,
        redis.Redis.from_url(url, socket_timeout=_TIMEOUT_S) as r,
        ThreadPoolExecutor(max(row.callers for row in ROWS.values())) as pool,
    ):
        for name, seconds in map(json.loads, sys.stdin):
            client = db if name.startswith("py-") else r
            if name not in loaded:
                ROWS[name].load(client, name)
                loaded.add(name)
            end = time.perf_counter() + seconds
            calls = [pool.submit(call, client, name, end) for _ in range(ROWS[name].callers)]
            print(json.dumps([each for done in calls for each in done.result()]), flush=True)


if __name__ == "__main__":
    _serve(sys.argv[1])
