"""Computes what one record counts towards its keyspace's size limit.

A value counts with its key, as a client sees both. Each sibling counts. A large value counts with
its whole size at its manifest, and its parts do not count. A delete, a replacement or an expiry
therefore frees a large value at once, wherever its parts are stored.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from kvnode.core.keys import StorageKey, is_part, is_plain
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.layout import META, TOMBSTONE, metadata_end
from kvnode.core.versions.record import FOREVER, decode
from kvnode.core.versions.types.table import visible
from kvproto.formats.parts import MANIFEST_BYTES, MANIFEST_MARK, BadManifest, Manifest, split

_LIFETIME_BITS = 7

Sizes = Sequence[tuple[int, int, int]]
"""For each of a record's values: its bytes, the time at which it stops counting, and its
timestamp.
"""
DELETED: Sizes = ((0, 0, 0),)
"""The sizes of a record that holds only tombstones."""


def live_size(key: StorageKey, data: bytes | None, now_ms: int) -> int:
    """Return the bytes that a valid record counts towards its keyspace's limit."""
    return sum(size for size, until_ms, _ in sizes_of(key, data) if until_ms > now_ms)


def sizes_of(key: StorageKey, data: bytes | None) -> Sizes:
    """Return the sizes of the values in a valid record. None stands for no record."""
    if not data:
        return ()
    key_size = len(key) - key.index(0, 8) - 4  # Without the token, keyspace and terminators.
    if data[1] == 1:
        fields = META.unpack_from(data, metadata_end(data) - META.size)
        _, _, timestamp, _, expires_ms, length, flags, type_tag, _, _ = fields
        if flags & TOMBSTONE:
            return DELETED
        if not type_tag and length != MANIFEST_BYTES and not is_part(key):
            return ((key_size + length, _counts_until(timestamp, expires_ms), timestamp),)
    values = [
        (
            key_size + value_size(key, each.value),
            _counts_until(each.timestamp, each.expires_ms),
            each.timestamp,
        )
        for each in visible(decode(key, data, is_verified=True), 0)
        if not each.is_tombstone
    ]
    if not values:
        return DELETED
    return () if is_part(key) else values


def value_size(key: StorageKey, value: bytes) -> int:
    """Return the length of the value that a client reads when these bytes are stored."""
    manifest = manifest_in(key, value)
    return manifest.size if manifest else len(value)


def manifest_in(key: StorageKey, value: bytes) -> Manifest | None:
    """Return the manifest that a stored value holds, or None for any other value."""
    if value.startswith(MANIFEST_MARK) and is_plain(key):
        with suppress(BadManifest):
            if isinstance(found := split(value), Manifest):
                return found
    return None


def _counts_until(timestamp: int, expires_ms: int) -> int:
    """Round an expiry down by at most 1/64 of the value's lifetime.

    Values with the same TTL then share at most 129 times, however many values there are.
    """
    if not expires_ms:
        return FOREVER
    bits = (max(0, expires_ms - (timestamp >> LOGICAL_BITS)) >> _LIFETIME_BITS).bit_length()
    return expires_ms >> bits << bits
