"""The header of a typed key, which says what type the key has and which of its members count.

A member counts if its timestamp is above the header's *watermark*. A delete, a put or an expiry of
the key only raises the watermark, so each is one write whatever the key holds. Creating a key
removes nothing, so two sides of a network partition can both create it.

The header is part of a `CounterState` (kvnode.core.versions.types.counter), because one key can be
a string, a counter and a typed key in turn. It is encoded as follows, in little-endian order:

    u64 cleared | u64 created | u8 type | u64 retired | u64 retired at | u64 touched |
    u64 expires ms | u64 swept

Invariants:
- `merge` is commutative, associative and idempotent, because every field merges by its maximum.
- The watermark falls only if a later touch replaces an expiry.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from kvnode.core.typed_keys import KeyType
from kvproto.formats.timestamps import LOGICAL_BITS

SWEEP_INTERVAL_MS = 60_000
"""A key that is deleted again and again, and so never rests, is swept at this interval."""
_LAYOUT = struct.Struct("<QQBQQQQQ")
_REST_OF_MS = (1 << LOGICAL_BITS) - 1


def cleared_by(stamp: int) -> int:
    """Return the watermark that a put or delete with this timestamp sets, or 0 for none.

    It includes the whole millisecond. A client's delete then removes a member that a node has just
    stamped, although their clocks do not share a logical counter.
    """
    return stamp and stamp | _REST_OF_MS


class Header(NamedTuple):
    """The state of a typed key. All fields but `key_type` and `expires_ms` are timestamps."""

    cleared: int = 0
    """The members up to this timestamp are deleted."""
    created: int = 0
    """When the key was last given a type, or 0 if it never was."""
    key_type: int = 0
    retired: int = 0
    """The value that `created` had when the key was found to have no members."""
    retired_at: int = 0
    touched: int = 0
    """When `expires_ms` was set. The expiry applies only if this is above `cleared`."""
    expires_ms: int = 0
    swept: int = 0
    """The cleanup job has completed all changes up to this timestamp."""

    @property
    def expiry(self) -> int:
        """The expiry that applies, in ms since 1970, or 0 if there is none."""
        return self.expires_ms if self.touched > self.cleared else 0

    @property
    def newest(self) -> int:
        """The timestamp of the latest write that the header records."""
        return max(self.cleared, self.created, self.retired, self.retired_at, self.touched)

    def watermark(self, now_ms: int) -> int:
        """Return the timestamp that a member must exceed to count at cluster time `now_ms`."""
        if self.touched > self.cleared and 0 < self.expires_ms <= now_ms:
            return max(self.expires_ms << LOGICAL_BITS, self.touched)
        return self.cleared

    def type_at(self, now_ms: int) -> KeyType | None:
        """Return the key's type, or None if it is deleted, expired or known to be empty."""
        if self.created > self.retired and self.created > self.watermark(now_ms):
            return KeyType(self.key_type)
        return None

    def changed(self, now_ms: int) -> int:
        """Return the timestamp of the latest change that the cleanup job must complete."""
        return max(self.watermark(now_ms), self.retired_at)

    def sweep_due(self) -> int | None:
        """Return the cutoff from which a sweep is needed, in ms since 1970, or None for never."""
        if (changed := self.changed(0)) > self.swept:
            # A cutoff completes a change only if it lies in a later millisecond.
            return min(
                (changed >> LOGICAL_BITS) + 1, (self.swept >> LOGICAL_BITS) + SWEEP_INTERVAL_MS
            )
        return self.expiry or None

    def create(self, key_type: KeyType, stamp: int, now_ms: int, expires_ms: int = 0) -> Header:
        """Return the header of a new key of this type. `stamp` must exceed `least_stamp`."""
        header = self._without_expiry(now_ms)._replace(created=stamp, key_type=int(key_type))
        return header.touch(max(stamp, header.touched + 1), expires_ms) if expires_ms else header

    def least_stamp(self, now_ms: int) -> int:
        """Return the timestamp that a write must exceed to create the key."""
        return max(self.watermark(now_ms), self.created)

    def retire(self, stamp: int, now_ms: int) -> Header:
        """Return the header of a key that has no members left.

        The watermark does not rise, so a concurrent add keeps its member.
        """
        return self._without_expiry(now_ms)._replace(retired=self.created, retired_at=stamp)

    def touch(self, stamp: int, expires_ms: int) -> Header:
        """Return the header with a new expiry, unless a later one has been set."""
        return merge(self, Header(touched=stamp, expires_ms=expires_ms))

    def _without_expiry(self, now_ms: int) -> Header:
        """Turn an expiry that has passed into a deletion, and cancel one that is still to come."""
        header = self._replace(cleared=self.watermark(now_ms))
        # The lowest possible timestamp cancels this expiry, and none that is set concurrently.
        return header.touch(header.touched + 1, 0) if header.expiry else header


def merge(left: Header, right: Header) -> Header:
    """Merge two headers (the CRDT join)."""
    return Header(
        max(left.cleared, right.cleared),
        *max(left[1:3], right[1:3]),
        max(left.retired, right.retired),
        max(left.retired_at, right.retired_at),
        *max(left[5:7], right[5:7]),
        max(left.swept, right.swept),
    )


def encode(header: Header) -> bytes:
    """Return the canonical encoding of a header."""
    return _LAYOUT.pack(*header)


def decode(data: bytes, at: int = 0) -> Header:
    """Decode the header that begins at offset `at`."""
    return Header(*_LAYOUT.unpack_from(data, at))
