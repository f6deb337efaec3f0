"""The mark of a mergeable write, whose version must stay a sibling until a client merges it.

The client's `update` marks its writes, so that conflict resolution never discards one of them. The
mark is a prefix of the write id. Replication, hints, touches and backups preserve write ids, so a
version keeps its mark.

See docs/internals/conflicts.md.
"""

from __future__ import annotations

from hashlib import blake2b

from kvproto.formats.expiry import stored_expiry

MERGEABLE_MARK = b"\0mrg"


def mergeable_id(write_id: bytes) -> bytes:
    """Return the marked form of a unique write id, which has the same length."""
    size = len(write_id) - len(MERGEABLE_MARK)
    return MERGEABLE_MARK + blake2b(write_id, digest_size=size).digest()


def is_mergeable(write_id: bytes) -> bool:
    """Return whether a write id has the mark."""
    return write_id.startswith(MERGEABLE_MARK)


def awaits_merge(write_id: bytes, is_absent: bool, expires_ms: int) -> bool:
    """Return whether a sibling, as a node reports it, is a mergeable write that has not expired."""
    return is_mergeable(write_id) and not (is_absent and stored_expiry(expires_ms))
