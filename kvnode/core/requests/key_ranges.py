"""Converts the ranges that users ask for into ranges of storage keys.

Keys are ordered by their hash, so a scan by key prefix must examine the whole keyspace. The entries
of one collection are stored together and in order, so a range of entries is a contiguous range of
the store.
"""

from __future__ import annotations

from kvnode.core.keys import encode_key, head_of, members_of
from kvnode.core.messages.scans import KeyRange
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import MemberKey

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
    with `prefix`, without the members of typed keys.
    """
    every = keys_of(keyspace, prefix=prefix, is_plain=False)
    return every._replace(is_entries_only=True, hides_members=True)


def entries_of(
    keyspace: Keyspace,
    collection: bytes,
    *,
    prefix: bytes = b"",
    start: bytes = b"",
    end: bytes = b"",
    is_reverse: bool = False,
    with_members: bool = False,
) -> KeyRange:
    """Return the range of a collection's entries in [start, end). An empty bound means no bound.

    It includes the members of a typed key only with `with_members`, or if `prefix` is a MemberKey.
    """
    base = encode_key(keyspace.name, collection, generation=keyspace.generation)
    # Start after `base` itself, which is an ordinary key with the same name as the collection.
    low = base + max(start, prefix, b"\x00")
    bounds = [behind_all(base + prefix)]
    if end:
        bounds.append(base + end)
    high = max(low, min(bounds))
    span = KeyRange(low, high, base[len(_FIRST) :], is_plain=False, is_reverse=is_reverse)
    return span if with_members or type(prefix) is MemberKey else _without_members(span, base)


def _without_members(span: KeyRange, base: bytes) -> KeyRange:
    """Return a collection's range with no bound among its members, and hide those inside it."""
    first, end = members_of(base)
    low = end if first <= span.start < end else span.start
    high = max(low, first if first < span.end <= end else span.end)
    return span._replace(start=low, end=high, hides_members=low < first < high)


def behind_all(prefix: bytes) -> bytes:
    """Return the lowest key that sorts after every key with this prefix.

    The prefix must contain a byte other than 0xFF.
    """
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,))


def next_in_range(position: bytes, head: bytes, *, head_at: int = len(_FIRST)) -> bytes:
    """Advance a scan position past the keys with the same hash token that are outside the scan.

    No key of the scan lies between the position and the result. If the position was a key outside
    the scan, the result keeps only its first `head_at` bytes, so it does not reveal that key.

    Args:
        position: A storage key, or a position between two storage keys.
        head: The bytes that follow the token in every key of the scan.
        head_at: The offset at which the token ends.
    """
    token, rest = position[:head_at], position[head_at:]
    if rest.startswith(head):
        return position
    return token + (head if rest < head else b"\xff")  # No keyspace name contains the byte FF.
