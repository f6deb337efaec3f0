"""The value of a lock's key, which names the holder and the queue of waiters.

    HOLDER waiters:ID,ID,...

A value without a holder reserves the lock for the first waiter. A value in any other format is a
lock that 0.3.0 has stored, or is no lock at all. It has no queue, and waiters never change it.
"""

from __future__ import annotations

import re
from typing import NamedTuple

WAITERS_MAX = 128
"""The length of a lock's queue. Further waiters join it when there is a place."""
_SEPARATOR = b" waiters:"
_VALUE = re.compile(rb"(\S*:\d+:[0-9a-f]{32})?" + _SEPARATOR + rb"[0-9a-f,]*")


def is_lock_value(value: bytes) -> bool:
    """Return whether a value has exactly the form that a lease writes."""
    return _SEPARATOR in value and _VALUE.fullmatch(value) is not None


class LockState(NamedTuple):
    """What a lock's key held at one version. The default is an absent key."""

    version: int = 0
    holder: bytes | None = None
    """Empty while the lock is reserved, and None if the key has no value in this format."""
    waiters: tuple[bytes, ...] = ()

    @classmethod
    def decode(cls, version: int, value: bytes | None) -> LockState:
        """Return the state that a key's value describes."""
        holder, separator, queue = (value or b"").rpartition(_SEPARATOR)
        if not separator:
            return cls(version)
        return cls(version, holder, tuple(queue.split(b",")) if queue else ())

    def encode(self) -> bytes:
        """Return the key's value."""
        return (self.holder or b"") + _SEPARATOR + b",".join(self.waiters)

    def is_reserved_for(self, waiter: bytes) -> bool:
        """Return whether it is this waiter's turn."""
        return self.holder == b"" and self.waiters[:1] == (waiter,)

    def admits(self, waiter: bytes) -> bool:
        """Return whether the waiter is not in the queue, and can join it."""
        has_place = self.holder is not None and len(self.waiters) < WAITERS_MAX
        return has_place and waiter not in self.waiters

    def ahead_of(self, waiter: bytes) -> int:
        """Return the number of waiters whose turn comes before this one's."""
        return self.waiters.index(waiter) if waiter in self.waiters else len(self.waiters)

    def without(self, holder: bytes, waiter: bytes) -> LockState:
        """Return the state after a lease has stopped holding the lock, or waiting for it."""
        waiters = tuple(each for each in self.waiters if each != waiter)
        return LockState(self.version, b"" if self.holder == holder else self.holder, waiters)
