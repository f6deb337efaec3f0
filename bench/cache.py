"""Compares the hit rate of an evicting keyspace with that of Redis's `allkeys-lru`.

Both stores serve the same trace (bench.cache_trace) as a look-aside cache: a miss is followed by a
write. The first third of the trace warms the cache and is not counted. kvnode runs first. Redis
then gets the memory for as many keys as kvnode held on average, and the trace at the same pace,
because of the TTLs and because its LRU clock counts whole seconds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any, NamedTuple

import kvclient
from bench import cache_trace, cluster
from bench.cache_trace import MEAN_BYTES, KvnodeCache, Request
from bench.peers.processes import is_listening, processes, program
from bench.target import Wanted

_SIZE_SAMPLES = 40
_REDIS_VALUE = bytes(16_000)
"""This is large enough that the changing size of Redis's buffers displaces few keys."""


class Store(NamedTuple):
    """A cache's calls. `read` returns whether it was a hit, and stores the value otherwise."""

    read: Callable[[Request], bool]
    write: Callable[[Request], object]
    delete: Callable[[Request], object]
    resident: Callable[[], int]


class Outcome(NamedTuple):
    """The hit rate in percent, the mean number of resident keys, and the duration of a replay."""

    hit_rate: float
    resident: int
    seconds: float


def measure(
    *, keys: int, resident: int, requests: int, seconds: float, parent: Path | None
) -> Iterator[dict[str, str]]:
    """Yield a row for kvnode and one for Redis."""
    server = program("redis-server", "redis-server")
    trace = [*islice(cache_trace.requests(keys, seed=1), requests)]
    with _kvnode(resident, parent) as store:
        ours = replay(store, trace, seconds)
    with redis_store(server, ours.resident, parent) as store:
        theirs = replay(store, trace, ours.seconds)
    for name, each in (("kvnode", ours), ("Redis allkeys-lru", theirs)):
        yield {
            "cache": name,
            "resident keys": f"{each.resident:,}",
            "hit rate, %": f"{each.hit_rate:.1f}",
            "points above Redis": f"{each.hit_rate - theirs.hit_rate:+.1f}",
        }


def replay(store: Store, trace: Sequence[Request], seconds: float) -> Outcome:
    """Serve a trace at an even pace, in `seconds` if the store is fast enough."""
    warm, hits, sizes, began = len(trace) // 3, list[bool](), [], time.monotonic()
    counted = range(warm, len(trace))
    # Random times cannot fall into step with the rounds of eviction.
    sampled = {*Random(1).sample(counted, min(len(counted), _SIZE_SAMPLES))}
    for number, request in enumerate(trace):
        time.sleep(max(0.0, began + seconds * number / len(trace) - time.monotonic()))
        if number in sampled:
            sizes.append(store.resident())
        if request.action != "read":
            (store.write if request.action == "refresh" else store.delete)(request)
        else:
            is_hit = store.read(request)
            hits += [is_hit] if number >= warm else []
    return Outcome(100 * mean(hits), round(mean(sizes)), time.monotonic() - began)


@contextmanager
def _kvnode(resident: int, parent: Path | None) -> Iterator[Store]:
    def read(request: Request) -> bool:
        before = next(computations)
        if not (pieces := cache.read(request, lambda: next(computations))):
            cache.write(request, 0)
        return bool(pieces) and next(computations) == before + 1

    computations = count()
    wanted = Wanted(parent=parent)
    with cluster.started_periodic(wanted) as target, kvclient.Client(target.where) as db:
        db.alter_keyspace("default", max_bytes=resident * MEAN_BYTES, evict="lru")
        cache = KvnodeCache(db)
        yield Store(read, lambda request: cache.write(request, 0), cache.delete, db.count)


@contextmanager
def redis_store(server: str, resident: int, parent: Path | None) -> Iterator[Store]:
    """Run a Redis server whose `maxmemory` holds `resident` keys.

    Its LRU ignores the type and size of a value, so every key gets a string of one size. The limit
    in bytes is then a limit in keys.
    """
    import redis  # noqa: PLC0415 -- its client is an optional dependency

    def read(request: Request) -> bool:
        is_hit = db.get(request.key) is not None
        if not is_hit:
            write(request)
        return is_hit

    def write(request: Request) -> None:
        db.set(request.key, _REDIS_VALUE, ex=request.ttl_s or None)

    with processes("redis", parent) as running:
        (port,) = running.ports(1)
        command = [server, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
        running.start("redis", [*command, "--maxmemory-policy", "allkeys-lru"])
        running.wait("Redis to listen", lambda: is_listening("127.0.0.1", port))
        db: Any = redis.Redis("127.0.0.1", port)
        with db:
            db.mset(dict.fromkeys(range(resident), _REDIS_VALUE))
            db.config_set("maxmemory", db.info("memory")["used_memory"])
            db.flushall()
            yield Store(read, write, lambda request: db.delete(request.key), db.dbsize)
