"""The key syntax of plans and tests.

"room/3" is key 3 in the collection "room". The first character of a key shows which rules apply to
it: "#3" is a counter, "?3" is written only conditionally, "~3" gets both conditional and plain
writes, and "&3" gets Redis commands.
"""

from __future__ import annotations

from functools import lru_cache

from kvclient._base.key_names import Entry, Name
from kvnode.core.keys import StorageKey, decode_key, encode_key, sort_part_at
from kvproto.formats.reserved import LEASE_KEY_MARK


def name_of(key: bytes) -> Name:
    """Return the key as the client names it."""
    collection, is_in_one, inner = key.partition(b"/")
    return Entry(collection, inner) if is_in_one else key


def storage_key(keyspace: str, key: bytes | Name) -> StorageKey:
    """Return the storage key under which nodes store a key."""
    name = name_of(key) if isinstance(key, bytes) else key
    return encode_key(keyspace, *((name,) if isinstance(name, bytes) else name))


def is_counted(key: StorageKey) -> bool:
    """Return whether a key is a counter."""
    return _marker_of(key) == b"#"


def is_conditional(key: StorageKey) -> bool:
    """Return whether a key gets conditional calls."""
    return _marker_of(key) in (b"?", b"~")


def is_mixed(key: StorageKey) -> bool:
    """Return whether a key gets both conditional calls and plain writes."""
    return _marker_of(key) == b"~"


def is_typed(key: StorageKey) -> bool:
    """Return whether a key gets Redis commands, or is a member of such a key."""
    return _marker_of(key) == b"&"


def header_of(key: StorageKey) -> StorageKey:
    """Return the storage key of the typed key to which a header or a member belongs."""
    return StorageKey(key[: sort_part_at(key)])


def has_own_rules(key: StorageKey) -> bool:
    """Return whether the rules for plain reads and writes do not apply to a key."""
    return bool(_marker_of(key))


@lru_cache(maxsize=4_096)
def _marker_of(key: StorageKey) -> bytes:
    _, *parts = decode_key(key)
    if parts[0].startswith(LEASE_KEY_MARK):  # Only Redis commands take leases.
        return b"&"
    return next((part[:1] for part in parts if part.startswith((b"#", b"?", b"~", b"&"))), b"")
