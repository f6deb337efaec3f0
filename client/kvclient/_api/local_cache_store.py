"""The storage of the Django cache backend with the option `local`.

A conditional write needs a majority of all regions. This store uses plain writes and counters at
the level `local` instead, so `add` and `incr` are not atomic. docs/use/django.md has the details.

Invariants:
- No request but the creation of the keyspace waits for another region.
- An increment counts once, and never leaves a key without the expiry that it had.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import timedelta

from kvclient._api.cache_store import INTEGER, CacheClient, CacheStore, for_each
from kvclient.bounds import TTL_S
from kvclient.errors import ConditionFailed, InvalidRequest

_LEAST_TTL_S = 0.001


class LocalCacheStore(CacheStore):
    """A `CacheStore` whose calls stay in the client's region."""

    _consistency, _resolve = "local", "newest"

    def _overwrite(
        self, db: CacheClient, key: bytes, value: bytes, ttl: float, left_s: float
    ) -> object:
        return db.put(key, value, ttl=ttl, timeout=left_s)

    def _insert(
        self, db: CacheClient, key: bytes, value: bytes, ttl: float, left_s: float
    ) -> object:
        return db.fill_if_absent(key, value, ttl, left_s)

    def incr(self, key: bytes, amount: int) -> int:
        """Add to a decimal integer, and return the sum that this region knows.

        Raises:
            ConditionFailed: The key is absent (`version` is 0), or its value is not an integer.
        """
        found_ttl = self._retry(lambda db, left_s: db.ttl(key, timeout=left_s))
        if found_ttl is None:
            raise ConditionFailed("the key is absent", version=0)
        # If the key expires or is deleted just now, the increment creates a counter with this TTL.
        # As a timedelta, no stored TTL is mistaken for a Unix time.
        ttl = math.inf if found_ttl > TTL_S else timedelta(seconds=max(found_ttl, _LEAST_TTL_S))
        try:
            return self._retry(lambda db, left_s: db.incr(key, amount, ttl=ttl, timeout=left_s))
        except InvalidRequest:
            if INTEGER.fullmatch(self.get(key) or b"0"):
                raise
            raise ConditionFailed("the value is not an integer", version=1) from None

    def touch(self, key: bytes, ttl: float) -> bool:
        """Give a key a new TTL, and return whether it exists."""
        return self._retry(lambda db, left_s: db.touch(key, ttl=ttl, timeout=left_s))

    def delete(self, key: bytes) -> bool:
        """Delete a key, and return whether a read just before has found it."""
        existed = self._retry(lambda db, left_s: db.ttl(key, timeout=left_s)) is not None
        self._remove(key)  # Another region's value may be on its way.
        return existed

    def delete_many(self, keys: Sequence[bytes]) -> None:
        """Delete several keys, each by itself."""
        for_each(self._remove, keys)

    def _remove(self, key: bytes) -> None:
        self._retry(lambda db, left_s: db.delete(key, timeout=left_s))
