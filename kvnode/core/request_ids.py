"""Ids of what one life of a node asks the others by itself: to mend, to compare, to settle.

    4 bits: whose question it is | 60 bits: which one

Law: no two questions share a number, not those of two lives either: answers to an earlier one may
still be held by somebody whose log is slow, and must fit no question of this one. Tests:
tests/unit/core/test_request_ids.py. Left out: operations of clients
(kvnode.core.quorum.operations).
"""

from __future__ import annotations


def prefix_of(request_id: int) -> int:
    """Return an id with all but its top four bits cleared. Those bits name the id's owner."""
    return request_id & 0b1111 << 60


class RequestIdAllocator:
    """The numbers of one life."""

    __slots__ = ("_last",)

    def __init__(self, actor: int) -> None:
        self._last = (actor & 0xFFFF_FFFF) << 24

    @property
    def last(self) -> int:
        """Which question was the latest, whosever it was."""
        return self._last

    def next(self, kind: int) -> int:
        """Return the id of another question; `kind`, the top bits, says whose it is."""
        self._last += 1
        return kind | self._last
