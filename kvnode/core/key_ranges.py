"""Converts the ranges that users ask for into ranges of storage keys.

Keys are ordered by their hash, so a scan by key prefix must examine the whole keyspace. The entries
of one collection are stored together and in order, so a range of entries is a contiguous range of
the store.
"""

from __future__ import annotations

from kvnode.core.keys import encode_key, head_of
from kvnode.core.ring.topology import Keyspace
from kvnode.core.scan_messages import KeyRange

_FIRST = bytes(8)
"""The lowest token (key hash), with which the range of all storage keys begins."""


def keys_of(keyspace: Keyspace, *, prefix: bytes = b"", is_plain: bool = True) -> KeyRange:
    """Return the range of a keyspace's keys that begin with `prefix`.

    If `is_plain` is False, the range also includes the entries of collections and the internal keys
    that hold the chunks of large values.
    """
    return KeyRange(_FIRST, b"", head_of(keyspace.stored, prefix), is_plain=is_plain)


def all_entries_of(keyspace: Keyspace, *, prefix: bytes = b"") -> KeyRange:
    """Return the storage key range that holds the entries of every collection whose name begins
    with `prefix`.
    """
    return keys_of(keyspace, prefix=prefix, is_plain=False)._replace(is_entries_only=True)


def entries_of(
    keyspace: Keyspace,
    collection: bytes,
    *,
    prefix: bytes = b"",
    start: bytes = b"",
    end: bytes = b"",
    is_reverse: bool = False,
) -> KeyRange:
    """Return the range of a collection's entries in [start, end). An empty bound means no bound."""
    base = encode_key(keyspace.name, collection, generation=keyspace.generation)
    # Start after `base` itself, which is an ordinary key with the same name as the collection.
    low = base + max(start, prefix, b"\x00")
    bounds = [behind_all(base + prefix)]
    if end:
        bounds.append(base + end)
    high = max(low, min(bounds))
    return KeyRange(low, high, base[len(_FIRST) :], is_plain=False, is_reverse=is_reverse)


def behind_all(prefix: bytes) -> bytes:
    """Return the lowest key that sorts after every key with this prefix.

    The prefix must contain a byte other than 0xFF.
    """
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,))
