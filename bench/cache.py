"""Compares the hit rate of an evicting keyspace with that of Redis's `allkeys-lru`.

Both stores serve the same Zipfian trace as a look-aside cache: a miss is followed by a write. The
first third of the trace warms the cache and is not counted. kvnode runs first. Redis then gets the
memory for as many keys as kvnode held on average, and the trace at the same pace, because its LRU
clock counts whole seconds.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any, NamedTuple

import kvclient
from bench import cluster
from bench.peers.processes import is_listening, processes, program
from bench.target import Wanted
from kvnode.bench.keys import zipfian

_VALUE = b"v" * 1_000
_KEY = b"key:%08d"
_BATCH = 50
_SIZE_SAMPLES = 20

Trace = Sequence[list[bytes]]
"""Batches of distinct keys."""


class Store(NamedTuple):
    """A cache's calls: return the keys that miss, store values, and count the keys."""

    missing: Callable[[list[bytes]], list[bytes]]
    put: Callable[[dict[bytes, bytes]], object]
    resident: Callable[[], int]


class Outcome(NamedTuple):
    """The hit rate in percent, the mean number of resident keys, and the duration of a replay."""

    hit_rate: float
    resident: int
    seconds: float


def measure(
    *, keys: int, resident: int, requests: int, seconds: float, parent: Path | None
) -> list[dict[str, str]]:
    """Return a row for kvnode, one for Redis, and one for an exact LRU cache."""
    server, trace = program("redis-server", "redis-server"), trace_of(keys, requests)
    with _kvnode(resident, parent) as store:
        ours = replay(store, trace, seconds)
    with redis_store(server, ours.resident, parent) as store:
        theirs = replay(store, trace, ours.seconds)
    exact = replay(exact_lru(ours.resident), trace, 0)
    return [
        {
            "cache": name,
            "resident keys": f"{each.resident:,}",
            "hit rate, %": f"{each.hit_rate:.1f}",
            "points above Redis": f"{each.hit_rate - theirs.hit_rate:+.1f}",
        }
        for name, each in (("kvnode", ours), ("Redis allkeys-lru", theirs), ("exact LRU", exact))
    ]


def trace_of(keys: int, requests: int) -> Trace:
    """Return a Zipfian trace, which is the same in every run."""
    draw = zipfian(keys, Random(1))
    return [[*{_KEY % draw(): None for _ in range(_BATCH)}] for _ in range(0, requests, _BATCH)]


def replay(store: Store, trace: Trace, seconds: float) -> Outcome:
    """Serve a trace at an even pace, in `seconds` if the store is fast enough."""
    warm, misses, sizes, began = len(trace) // 3, 0, [], time.monotonic()
    counted = range(warm, len(trace))
    # Random times cannot fall into step with the rounds of eviction.
    sampled = Random(1).sample(counted, min(len(counted), _SIZE_SAMPLES))
    for number, batch in enumerate(trace):
        time.sleep(max(0.0, began + seconds * number / len(trace) - time.monotonic()))
        if number in sampled:
            sizes.append(store.resident())
        if missing := store.missing(batch):
            store.put(dict.fromkeys(missing, _VALUE))
        if number >= warm:
            misses += len(missing)
    hit_rate = 100 * (1 - misses / sum(map(len, trace[warm:])))
    return Outcome(hit_rate, round(mean(sizes)), time.monotonic() - began)


def exact_lru(resident: int) -> Store:
    """Return a cache that always evicts the least recently used key."""
    held: OrderedDict[bytes, bytes] = OrderedDict()

    def missing(keys: list[bytes]) -> list[bytes]:
        for key in keys:
            if key in held:
                held.move_to_end(key)
        return [key for key in keys if key not in held]

    def put(values: dict[bytes, bytes]) -> None:
        held.update(values)
        while len(held) > resident:
            held.popitem(last=False)

    return Store(missing, put, held.__len__)


@contextmanager
def _kvnode(resident: int, parent: Path | None) -> Iterator[Store]:
    def missing(keys: list[bytes]) -> list[bytes]:
        return [key for key, value in zip(keys, db.get_many(keys), strict=True) if value is None]

    wanted = Wanted(parent=parent)
    with cluster.started_periodic(wanted) as target, kvclient.Client(target.where) as db:
        db.alter_keyspace("default", max_bytes=resident * len(_KEY % 0 + _VALUE), evict="lru")
        yield Store(missing, db.put_many, db.count)


@contextmanager
def redis_store(server: str, resident: int, parent: Path | None) -> Iterator[Store]:
    """Run a Redis server whose `maxmemory` is adjusted so that it holds `resident` keys."""
    import redis  # noqa: PLC0415 -- its client is an optional dependency

    def missing(keys: list[bytes]) -> list[bytes]:
        return [key for key, value in zip(keys, db.mget(keys), strict=True) if value is None]

    def put(values: dict[bytes, bytes]) -> None:
        db.mset(values)
        # Buffers and tables count towards maxmemory too, and their sizes change.
        room = (resident - db.dbsize()) * len(_VALUE)
        db.config_set("maxmemory", db.info("memory")["used_memory"] + room)

    with processes("redis", parent) as running:
        (port,) = running.ports(1)
        command = [server, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
        running.start("redis", [*command, "--maxmemory-policy", "allkeys-lru"])
        running.wait("Redis to listen", lambda: is_listening("127.0.0.1", port))
        db: Any = redis.Redis("127.0.0.1", port)
        with db:
            yield Store(missing, put, db.dbsize)
