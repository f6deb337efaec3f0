"""Follows the large values of a cache whose manifests this node holds.

The evictor needs them for two reasons. A sample would have to read all parts to find the few
manifests between them. And the parts of a value that has been deleted, has been replaced or has
expired are removed within seconds, while other keyspaces keep them for minutes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from kvnode.core.keys import StorageKey, called
from kvnode.core.replica.record_sizes import manifest_in
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.record import FOREVER, decode
from kvnode.core.versions.types.table import visible
from kvproto.formats.parts import MANIFEST_MARK


class LargeValue(NamedTuple):
    """A value that is stored in parts."""

    key: StorageKey
    size: int
    written_ms: int
    expires_ms: int
    """`FOREVER` stands for no expiry."""


def large_values_in(key: StorageKey, record: Record) -> dict[bytes, LargeValue]:
    """Return a record's large values, including expired ones, by the keys of their cards."""
    return {
        manifest.card(called(key)): LargeValue(
            key, manifest.size, version.timestamp >> LOGICAL_BITS, version.expires_ms or FOREVER
        )
        for version in visible(record, 0)
        if (manifest := manifest_in(key, version.value))
    }


class LargeValues:
    """The large values of one keyspace, by the keys of their cards."""

    __slots__ = ("_next_expiry_ms", "live", "unused", "unused_bytes")

    def __init__(self) -> None:
        self.live: dict[bytes, LargeValue] = {}
        self.unused: dict[bytes, LargeValue] = {}
        """The values that are gone, but whose parts may remain. The oldest comes first."""
        self.unused_bytes = 0
        self._next_expiry_ms = FOREVER

    def on_commit(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Follow the replacement of a valid record. None stands for no record."""
        after = _decoded(key, new)
        for name in _decoded(key, old):
            if name not in after and name in self.live:
                self._release(name)
        for name, value in after.items():
            self.live[name] = value
            self._next_expiry_ms = min(self._next_expiry_ms, value.expires_ms)

    def expire(self, now_ms: int) -> None:
        """Move the values that have expired to `unused`."""
        if now_ms >= self._next_expiry_ms:
            for name in [name for name, value in self.live.items() if value.expires_ms <= now_ms]:
                self._release(name)
            times = (value.expires_ms for value in self.live.values())
            self._next_expiry_ms = min(times, default=FOREVER)

    def on_parts_removed(self, name: bytes) -> None:
        """Forget an unused value."""
        if (value := self.unused.pop(name, None)) is not None:
            self.unused_bytes -= value.size

    def forget(self, is_gone: Callable[[StorageKey], bool]) -> None:
        """Forget the values whose manifests have moved to other nodes."""
        self.live = {name: value for name, value in self.live.items() if not is_gone(value.key)}

    def _release(self, name: bytes) -> None:
        self.on_parts_removed(name)
        value = self.unused[name] = self.live.pop(name)
        self.unused_bytes += value.size


def _decoded(key: StorageKey, data: bytes | None) -> dict[bytes, LargeValue]:
    if not data or MANIFEST_MARK not in data:
        return {}
    return large_values_in(key, decode(key, data, is_verified=True))
