"""The typed keys that need cleanup, which the core finds and the runtime works through.

Cleaning up a typed key takes scans and writes of any number of members. The runtime makes them as
ordinary requests (kvnode.redis.typed.sweeper).

Both tables are bounded and live in memory. A key that is dropped from them is found again: by the
next round of the cleanup job if it needs a sweep, and by the scrub otherwise.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice, takewhile

from kvnode.core.keys import StorageKey

TYPED_KEYS_WAITING_MAX = 65_536
"""The most typed keys that wait for a sweep on one node, and the most that wait for a check."""


class TypedWork:
    """The storage keys of the headers that wait for a sweep or for a check."""

    __slots__ = ("_checks", "_sweeps")

    def __init__(self) -> None:
        self._sweeps: OrderedDict[StorageKey, int] = OrderedDict()
        self._checks: OrderedDict[StorageKey, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._sweeps) + len(self._checks)

    def sweep(self, key: StorageKey, cutoff_ms: int) -> None:
        """Request a sweep. The key's replicas together have every write up to the cutoff."""
        if key in self._sweeps or len(self._sweeps) < TYPED_KEYS_WAITING_MAX:
            self._sweeps[key] = cutoff_ms

    def check(self, key: StorageKey, due_ms: int) -> None:
        """Request a check that a key has a type exactly if it has members.

        A further request postpones the check, so a busy queue that is often empty is left alone.
        """
        self._checks.pop(key, None)
        if len(self._checks) < TYPED_KEYS_WAITING_MAX:
            self._checks[key] = due_ms

    def take_sweeps(self, most: int) -> list[tuple[StorageKey, int]]:
        """Remove and return the sweeps that have waited longest, each with its cutoff."""
        return [(key, self._sweeps.pop(key)) for key in [*islice(self._sweeps, most)]]

    def take_checks(self, most: int, now_ms: int) -> list[StorageKey]:
        """Remove and return keys whose check is due."""
        due = takewhile(lambda key: self._checks[key] <= now_ms, self._checks)
        keys = [*islice(due, most)]
        for key in keys:
            del self._checks[key]
        return keys
