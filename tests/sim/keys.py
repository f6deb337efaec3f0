"""The key syntax of plans and tests: "room/3" is key 3 in collection "room"; "#3" is a counter."""

from __future__ import annotations

from functools import lru_cache

from kvclient._base.key_names import Entry, Name
from kvnode.core.keys import StorageKey, decode_key, encode_key


def name_of(key: bytes) -> Name:
    """Return the key as the client names it."""
    collection, is_in_one, inner = key.partition(b"/")
    return Entry(collection, inner) if is_in_one else key


def storage_key(keyspace: str, key: bytes | Name) -> StorageKey:
    """Return the storage key under which nodes store a key."""
    name = name_of(key) if isinstance(key, bytes) else key
    return encode_key(keyspace, *((name,) if isinstance(name, bytes) else name))


@lru_cache(maxsize=4_096)
def is_counted(key: StorageKey) -> bool:
    """Return whether a key is a counter, to which the rules for single writes do not apply."""
    _, *parts = decode_key(key)
    return any(part.startswith(b"#") for part in parts)
