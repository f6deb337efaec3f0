"""Connections to an in-memory node core, for many concurrent callers of `get_or_set`.

Time is virtual. Blocking callers run in threads, but one at a time, so every run is the same.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future
from itertools import count
from queue import SimpleQueue
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

from kvclient import Bounds, ExpiresAt, InvalidRequest, Unavailable
from kvclient._api import (
    async_cache_miss,
    async_caching,
    async_lease,
    cache_miss,
    caching,
    lease,
    regional_lock,
)
from kvclient._calls.cleanups import AsyncCleanups, Cleanups
from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.kinds import DELETE, FILL
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import Failure
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.context import open_context
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.put import Delete, Put
from kvnode.runtime.clients.conditional_checks import check_conditional
from kvproto.formats.conditional import decode_request, decode_result
from tests.support.core.conditional import conditional_cluster
from tests.support.fakes.command_nodes import _SkippingLoop
from tests.unit.core.builders import CLUSTER_KEY, NOW

ROUND_TRIP_S = 0.002


class CacheNodes:
    """The cluster and the clock. With a `region`, clients take the keyspace for a `local` one."""

    def __init__(self, monkeypatch, region=""):
        keyspace = Keyspace(name="default", n=1, r=1, w=1)
        self.cluster, self.region = conditional_cluster(1, jobs=(), keyspaces=[keyspace]), region
        self.loop = _SkippingLoop()
        self.loop.now = 0.0
        self.operations = []
        self._thread, self._ids = threading.local(), count(1)
        for module in (lease, cache_miss, async_lease, async_cache_miss):
            monkeypatch.setattr(module, "_now", self.loop.time)
        for module in (caching, async_caching):
            monkeypatch.setattr(module, "monotonic", self.loop.time)
            monkeypatch.setattr(module, "RANDOM", Random(1))
        for module in (lease, async_lease):
            monkeypatch.setattr(module, "RANDOM", Random(2))
        for module in (lease, caching):
            monkeypatch.setattr(module, "sleep", self.sleep)
        for module in (lease, cache_miss, regional_lock):
            monkeypatch.setattr(module, "Repeater", Mock())

    def run(self, coroutine):
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            return runner.run(coroutine)

    async def in_thread(self, function):
        """Run blocking code, which gives way to the other callers whenever it calls `sleep`."""
        pauses, turn, end = SimpleQueue(), threading.Semaphore(0), Future()

        def run():
            self._thread.pause = lambda seconds: (pauses.put(seconds), turn.acquire())
            try:
                end.set_result(function())
            except BaseException as error:  # noqa: BLE001 (it is raised again below)
                end.set_exception(error)
            pauses.put(None)

        threading.Thread(target=run, daemon=True).start()
        while (seconds := pauses.get()) is not None:
            await asyncio.sleep(seconds)
            turn.release()
        return end.result()

    def sleep(self, seconds):
        self._thread.pause(seconds)

    def wall_ms(self):
        self.cluster.advance(max(0, self.loop.time() - (self.cluster.now - NOW) / 1e6))
        return self.cluster.wall_ms

    def apply(self, operation):
        self.operations.append(operation)
        name, now_ms = operation.key, self.wall_ms()
        parts = (name,) if isinstance(name, bytes) else (name.collection, name.key)
        key = encode_key("default", *parts)
        if not operation.is_put:
            got = self.cluster.get(key)
            operation.value, operation.seen = got.value, got.context
            operation.timestamp = got.timestamp
            return
        if not operation.write_id:
            number = next(self._ids)
            operation.write_id, operation.timestamp = number.to_bytes(16), (now_ms << 16) + number
        write = self._write_of(operation, key, now_ms)
        result = self.cluster.run(
            write._replace(write_id=operation.write_id, timestamp=operation.timestamp)
        )
        if isinstance(result, Failure):
            operation.error = InvalidRequest(result.message)
            operation.error.reason = result.reason
        elif isinstance(operation, ConditionalOperation):
            operation.result = decode_result(result.number)
        else:
            operation.seen = result.context

    def _write_of(self, operation, key, now_ms):
        if isinstance(operation, ConditionalOperation):
            operation.begin_attempt()
            operation.tries += 1
            request = decode_request(operation.value)
            check_conditional(request, key, value_bytes=1 << 20)
            return self.cluster.write_request(Conditional.of(request), key)
        if operation.kind is DELETE:
            return self.cluster.write_request(Delete(), key)
        ttl = operation.ttl_ms
        expires_ms = ttl.expires_ms if isinstance(ttl, ExpiresAt) else ttl and now_ms + ttl
        put = Put(operation.value, expires_ms, operation.kind is FILL)
        write = self.cluster.write_request(put, key)
        if not operation.context:
            return write
        return write._replace(seen=open_context(CLUSTER_KEY, key, operation.context))


class CacheConnection:
    """The connection of one blocking client."""

    timeout_s, bounds, max_skew_ms = 5.0, Bounds(), 60_000
    topology = SimpleNamespace(cluster_id=b"c", generations={"default": 1})

    def __init__(self, nodes):
        self._nodes, self.wall_ms, self.cleanups = nodes, nodes.wall_ms, Cleanups()
        self.is_dead = False
        """Whether no request leaves the client any more, as if its process had died."""

    def local_region(self, _keyspace):
        return self._nodes.region

    def finish(self, operation, *_, **__):
        self._nodes.sleep(ROUND_TRIP_S / 2)
        self._apply(operation)
        self._nodes.sleep(ROUND_TRIP_S / 2)

    def _apply(self, operation):
        if self.is_dead:
            operation.error = Unavailable("the client is dead")
        else:
            self._nodes.apply(operation)


class AsyncCacheConnection(CacheConnection):
    """The connection of one asyncio client."""

    def __init__(self, nodes):
        super().__init__(nodes)
        self.cleanups = AsyncCleanups()

    async def finish(self, operation, *_, **__):
        await asyncio.sleep(ROUND_TRIP_S / 2)
        self._apply(operation)
        await asyncio.sleep(ROUND_TRIP_S / 2)
