"""What the keys of plans and tests mean: "room/3" is 3 in the collection "room", "#3" a counter.

Its test is test_workloads.py.
"""

from __future__ import annotations

from functools import lru_cache

from kvclient._base.key_names import Entry, Name
from kvnode.core.keys import StorageKey, decode_key, encode_key


def name_of(key: bytes) -> Name:
    """Return what a client calls a key."""
    collection, is_in_one, inner = key.partition(b"/")
    return Entry(collection, inner) if is_in_one else key


def storage_key(keyspace: str, key: bytes | Name) -> StorageKey:
    """Return what nodes store it under."""
    name = name_of(key) if isinstance(key, bytes) else key
    return encode_key(keyspace, *((name,) if isinstance(name, bytes) else name))


@lru_cache(maxsize=4_096)
def is_counted(key: StorageKey) -> bool:
    """Say whether a key is a counter here: the rules for single writes do not hold for it."""
    _, *parts = decode_key(key)
    return any(part.startswith(b"#") for part in parts)
