"""The base class of the adapters for other stores.

It implements batch operations and collections with concurrent single-key calls, for stores that
lack them.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Versioned(NamedTuple):
    """The state of a key that a compare-and-set expects (see bench/cas.py)."""

    value: bytes
    version: int = 0
    """0 for a store whose conditions compare the value."""


class Peer(ABC):
    """A connected client of another store. It implements the protocol in kvnode/bench/store.py."""

    failures: tuple[type[Exception], ...]

    @abstractmethod
    async def put(self, key: bytes, value: bytes, /) -> None:
        """Set a key."""

    @abstractmethod
    async def get(self, key: bytes, /) -> bytes | None:
        """Return a key's value."""

    @abstractmethod
    async def modify(self, key: bytes, value: bytes) -> bool:
        """Read a key and then overwrite it. Return whether the key had a value."""

    @abstractmethod
    async def close(self) -> None:
        """Disconnect."""

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read the keys with concurrent gets."""
        return await asyncio.gather(*map(self.get, keys))

    async def put_many(self, items: Sequence[tuple[bytes, bytes]]) -> object:
        """Write the items with concurrent puts."""
        return await asyncio.gather(*(self.put(key, value) for key, value in items))

    async def insert(self, collection: bytes, key: bytes, value: bytes) -> object:
        """Emulate a collection by prefixing the key with the collection's name."""
        await self.put(collection + b"/" + key, value)
        return None

    async def scan(self, collection: bytes, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Emulate a range scan by reading each key."""
        return await self.get_many([collection + b"/" + key for key in keys])

    def counters(self) -> Mapping[str, int]:
        """Return no counters, because these clients keep none."""
        return {}
