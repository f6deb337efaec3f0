"""The result that the holder of a `get_or_set` lock passes to the callers that wait for it.

An invalidated result must not become the key's value, but it is fresh enough for a caller whose
call began before the computation did. It therefore travels in a hidden entry next to the lock:

    TOKEN newline HOLDER newline VALUE

A waiter writes an empty value there to ask for results. A holder shares only if it was asked.

Invariants:
- A waiter takes only a result whose token exceeds the lock's version at its first attempt. That
  holder took the lock, and began to compute, after the waiter's call had begun.
"""

from __future__ import annotations

import re
from typing import NamedTuple

SHARED_TTL_MS = 5_000
"""How long the entry lives. A waiter reads it several times a second."""
REQUEST = b""
_VALUE = re.compile(rb"(\d+)\n([^\n]*)\n(.*)", re.DOTALL)
_FAILURES_MAX = 2
"""How many holders that deliver nothing a caller waits for. One of them causes no stampede, but if
the next delivers nothing either, the callers would otherwise compute one after another.
"""


class SharedResult(NamedTuple):
    """An encoded result, with the lock's fencing token and holder during its computation."""

    token: int
    holder: bytes
    value: bytes

    def encode(self) -> bytes:
        """Return the value of the hidden entry."""
        return b"%d\n%b\n%b" % self


class Waiting:
    """What a caller has learned about the holders for which it has waited."""

    def __init__(self) -> None:
        self.since = 0
        """The version at which the lock was first found taken, or 0."""
        self._holders: set[bytes] = set()
        self._sharers: set[bytes] = set()

    def note_holder(self, holder: bytes, version: int) -> None:
        """Record that an attempt has found the lock taken."""
        self.since = self.since or version
        self._holders.add(holder)

    def take(self, entry: bytes) -> bytes | None:
        """Return the result in the hidden entry, if it has one that is fresh enough."""
        if (match := _VALUE.fullmatch(entry)) is None:
            return None
        if int(match[1]) > self.since:
            return match[3]
        self._sharers.add(match[2])
        return None

    @property
    def is_futile(self) -> bool:
        """Whether too many holders before the current one have delivered nothing."""
        return len(self._holders - self._sharers) > _FAILURES_MAX
