"""The prefixes that kvnode reserves in keys and values. The module `parts` describes their use."""

MARK = b"\0kvnode."
MANIFEST_MARK = MARK + b"parts\0"
"""The start of a value that describes a large value which is stored in parts."""

HIDDEN_KEY_MARK = b"\0kvnode.part\0"
"""The start of the keys that scans, counts and exports leave out."""
LEASE_KEY_MARK = HIDDEN_KEY_MARK + b"lease\0"
"""The start of the key of a lease, which a node holds while it rewrites a counter."""
LEASE_KEY_BYTES = len(LEASE_KEY_MARK) + 24
"""The key of a part or a card is longer, so it cannot be mistaken for that of a lease."""
RESTORE_MARKER_KEY = (LEASE_KEY_MARK + b"restore").ljust(LEASE_KEY_BYTES, b"\0")
"""Exists while a restore is unfinished. It has the form of a lease's key, so that nodes hide it,
accept it in a full keyspace, and do not take it for a part. Backups leave it out.
"""
LOCK_WRITE_MARK = b"\0lck"
"""The start of the write id of every conditional put that writes a lock.

Locks that were stored before release 0.5.0 lack it.
"""
CACHE_LOCK_SUFFIX = b":get_or_set"
"""Ends the name of the collection that holds a lock or a shared result of `get_or_set`. The entry's
key consists of `CACHE_LOCK_DIGITS` hexadecimal digits.
"""
CACHE_LOCK_DIGITS = 32


def is_lease_key(key: bytes) -> bool:
    """Return whether a key is reserved for a lease."""
    return len(key) == LEASE_KEY_BYTES and key.startswith(LEASE_KEY_MARK)
