"""Ranges of storage keys by the names that users give: a keyspace's keys, a collection's entries.

Keys lie by their hash, so a prefix of them is found by looking at all of a keyspace's; entries of
one collection lie together and in order, so a range of these is one of the store.

Laws: what a span means is what its name says; an empty range has no keys. Tests:
tests/unit/core/test_key_ranges.py.
"""

from __future__ import annotations

from kvnode.core.keys import encode_key, head_of
from kvnode.core.ring.topology import Keyspace
from kvnode.core.scan_messages import KeyRange

_FIRST = bytes(8)
"""The least token."""


def keys_of(keyspace: Keyspace, *, prefix: bytes = b"", is_plain: bool = True) -> KeyRange:
    """Return the span of a keyspace's keys that begin with `prefix`; not only what users call keys,
    unless it `is_plain`."""
    return KeyRange(_FIRST, b"", head_of(keyspace.stored, prefix), is_plain=is_plain)


def all_entries_of(keyspace: Keyspace, *, prefix: bytes = b"") -> KeyRange:
    """Return the span of the entries of all collections whose names begin with `prefix`."""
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
    """Return the span of a collection's entries from `start` on, before `end`; empty: all."""
    base = encode_key(keyspace.name, collection, life=keyspace.life)
    low = base + max(start, prefix, b"\x00")  # the key of the collection itself is no entry
    bounds = [behind_all(base + prefix)]
    if end:
        bounds.append(base + end)
    high = max(low, min(bounds))
    return KeyRange(low, high, base[len(_FIRST) :], is_plain=False, is_reverse=is_reverse)


def behind_all(prefix: bytes) -> bytes:
    """Return the least key behind all that begin with `prefix`, which is not all FF."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,))
