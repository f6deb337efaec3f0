"""A Zipfian trace for a look-aside cache with every kind of value, and its replay on kvnode.

The application behind the trace has a source of truth, in which each key has a version. Every piece
of a cached value shows that version, so a reader can recognize a stale or partial value.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, NamedTuple

from kvnode.bench.keys import zipfian
from kvproto.formats import parts


class Kind(NamedTuple):
    """A kind of value: the number of its fields, items or parts, and their size in bytes."""

    name: str
    pieces: int
    piece_bytes: int

    def value(self, version: int) -> list[bytes]:
        """Return the pieces of a version of such a value."""
        return [b"%*d" % (self.piece_bytes, version)] * self.pieces


TINY, LARGE = Kind("tiny", 1, 12), Kind("large", 3, 32_000)
HASH, LIST = Kind("hash", 30, 40), Kind("list", 30, 40)
_KINDS = [*[*[TINY] * 23, HASH, LIST] * 7, *[TINY] * 24, LARGE]
"""The kinds of consecutive keys, which repeat."""
MEAN_BYTES = 12 + sum(kind.pieces * kind.piece_bytes for kind in _KINDS) // len(_KINDS)
"""The mean size of a key with its value."""
_TTLS_S = (0, 0, 0, 5, 30, 300, 0)
_ACTIONS = ["read"] * 17 + ["refresh"] * 2 + ["delete"]


class Request(NamedTuple):
    """One request: "read" fills the cache on a miss, and "refresh" and "delete" follow a change."""

    action: str
    key: bytes
    kind: Kind
    ttl_s: int


def requests(keys: int, seed: int) -> Iterator[Request]:
    """Yield requests for ever. A key always has the same kind and TTL."""
    rng = Random(seed)
    draw = zipfian(keys, rng)
    while True:
        number = draw()
        kind, ttl_s = _KINDS[number % len(_KINDS)], _TTLS_S[number % len(_TTLS_S)]
        yield Request(rng.choice(_ACTIONS), b"key:%08d" % number, kind, ttl_s)


class KvnodeCache:
    """Serves requests from a keyspace."""

    def __init__(self, keyspace: Any) -> None:
        self._keyspace = keyspace

    def read(self, request: Request, version: Callable[[], int]) -> list[bytes]:
        """Return a value's pieces, or none after a miss.

        A tiny value that misses is stored at once, by `get_or_set`, with the current `version`.
        """
        space, key, kind = self._keyspace, request.key, request.kind
        if kind is HASH:
            return [*space.run_commands([("HVALS", key)])[0]]
        if kind is LIST:
            return [*space.run_commands([("LRANGE", key, 0, -1)])[0]]
        if kind is LARGE:
            value, size = space.get(key) or b"", kind.piece_bytes
            return [value[at : at + size] for at in range(0, len(value), size)]
        return [space.get_or_set(key, lambda: kind.value(version())[0], ttl=request.ttl_s or None)]

    def write(self, request: Request, version: int) -> None:
        """Replace a value."""
        space, key, kind = self._keyspace, request.key, request.kind
        pieces, ttl_s = kind.value(version), request.ttl_s or None
        if kind is TINY:
            space.put(key, pieces[0], ttl=ttl_s)
        elif kind is LARGE:
            space.put(key, self._upload(key, pieces), ttl=ttl_s)
        else:
            space.run_commands(_typed_commands(request, version))

    def delete(self, request: Request) -> None:
        """Delete a value."""
        self._keyspace.delete(request.key)

    def _upload(self, key: bytes, pieces: list[bytes]) -> bytes:
        """Store the parts of a large value as `kvnode load` does, and return its manifest."""
        value = b"".join(pieces)
        name = parts.digest(value).digest()[: parts.SUM_BYTES] + os.urandom(parts.SUM_BYTES)
        manifest = parts.Manifest(size=len(value), part_bytes=len(pieces[0]), name=name)
        self._keyspace.put(manifest.card(key), parts.Card(count=len(pieces), key=key).encoded())
        self._keyspace.put_many(dict(zip(manifest.keys(key), pieces, strict=True)))
        return manifest.encoded()


def _typed_commands(request: Request, version: int) -> Iterator[tuple[Any, ...]]:
    """Yield the Redis commands that replace a hash or a list."""
    pieces = request.kind.value(version)
    yield "DEL", request.key
    if request.kind is LIST:
        yield "RPUSH", request.key, *pieces
    else:
        yield "HSET", request.key, *(each for pair in enumerate(pieces) for each in pair)
    if request.ttl_s:
        yield "EXPIRE", request.key, request.ttl_s
