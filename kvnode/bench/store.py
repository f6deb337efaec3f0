"""The interface that the load generator needs from a store, and its implementation for kvnode.

The adapters for other stores are in bench/peers.

Invariants:
- `put` and `get` are the client's own methods, so no wrapper adds to their cost.
- A read-modify-write replaces exactly the versions that it read.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

import kvclient

TIMEOUT_S = 30.0
"""The request timeout in seconds. It is long, so that slow responses are measured rather than cut
off.
"""
OURS = "kvnode.bench.store:connect"


class StoreDriver(Protocol):
    """A connected client of any store."""

    @property
    def failures(self) -> tuple[type[Exception], ...]:
        """The exceptions that mean a failed operation. Any other exception aborts the run."""

    @property
    def put(self) -> Callable[[bytes, bytes], Awaitable[object]]:
        """Set a key, with the configured durability."""

    @property
    def get(self) -> Callable[[bytes], Awaitable[bytes | None]]:
        """Return the value of a key."""

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Read a key and then overwrite it. Return whether the key had a value."""

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values of many keys."""

    async def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> object:
        """Set many keys. The writes need not be atomic as a group."""

    async def insert(self, collection: bytes, key: bytes, value: bytes) -> object:
        """Set a key in a collection."""

    async def scan(self, collection: bytes, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the values of a range of consecutive keys in a collection."""

    def counters(self) -> Mapping[str, int]:
        """Return the client's own counters, if any. A run reports how much each has grown."""

    async def close(self) -> None:
        """Disconnect."""


Options: TypeAlias = Mapping[str, Any]
Connect: TypeAlias = Callable[[str, Options], Awaitable[StoreDriver]]
"""A function that connects to a store, given its address and the adapter's options."""


def named(name: str) -> Connect:
    """Import the adapter named "module:function", or raise ImportError or AttributeError."""
    module, _, function = name.partition(":")
    found: Connect = getattr(importlib.import_module(module), function)
    return found


class KvnodeDriver:
    """The adapter for kvnode, using `kvclient.AsyncClient`."""

    failures: tuple[type[Exception], ...] = (kvclient.KVError,)

    def __init__(self, db: kvclient.AsyncClient, options: Options) -> None:
        """Use the keyspace, r and w from `options`, where they are given."""
        keyspace = db.keyspace(options.get("keyspace", "default"))
        r, w = options.get("r"), options.get("w")
        self.put = keyspace.put if w is None else functools.partial(keyspace.put, w=w)
        self.get = keyspace.get if r is None else functools.partial(keyspace.get, r=r)
        self._db, self._keyspace, self._r, self._w = db, keyspace, r, w

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Read a key and write with its context, which replaces only the versions that were
        read.
        """
        record = await self._keyspace.get_record(key, r=self._r)
        await self.put(key, value, context=record.context if record is not None else None)
        return record is not None and record.value is not None

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read the keys in one call."""
        return await self._keyspace.get_many(keys, r=self._r)

    async def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> object:
        """Write the items in one call."""
        return await self._keyspace.put_many(items, w=self._w)

    async def insert(self, collection: bytes, key: bytes, value: bytes) -> object:
        """Put into a collection."""
        return await self._keyspace.collection(collection).put(key, value, w=self._w)

    async def scan(self, collection: bytes, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read a range of `len(keys)` entries, starting at the first key."""
        entries = self._keyspace.collection(collection)
        return [value async for _, value in entries.range(keys[0], limit=len(keys), r=self._r)]

    def counters(self) -> Mapping[str, int]:
        """Return the client's metrics, such as attempts, reroutes and frames."""
        return dataclasses.asdict(self._db.metrics)

    async def close(self) -> None:
        """Disconnect."""
        await self._db.close()


async def connect(where: str, options: Options) -> StoreDriver:
    """Connect to a kvnode cluster.

    Args:
        where: The seeds, as "host:port" separated by commas.
        options: Any of `keyspace`, `r`, `w`, `region`, `consistency` and `silence_ms`, the time
            after which the client tries another node.
    """
    bounds = kvclient.Bounds()
    if "silence_ms" in options:
        bounds = dataclasses.replace(bounds, silence_ms=options["silence_ms"])
    db = kvclient.AsyncClient(
        where,
        timeout=TIMEOUT_S,
        bounds=bounds,
        region=options.get("region"),
        consistency=options.get("consistency"),
    )
    await db.__aenter__()
    return KvnodeDriver(db, options)
