"""The number and the order of one typed key's members on one replica.

A member's *place* is the byte string by which it sorts. Different members have different places.

Invariants:
- A summary covers exactly the current records before its cursor, and all records once it is built.
- The fingerprint depends only on the set of places. Replicas that differ only in tombstones, or in
  values that do not affect the order, therefore agree. A second one covers all names and values.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import mmh3
from sortedcontainers import SortedList

from kvnode.core.base.local_store import Page
from kvnode.core.keys import StorageKey
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.record import decode, visible_value
from kvnode.core.versions.resolve import decide

_SUMMARY_BYTES, _PLACE_BYTES = 1_024, 56
"""The memory that a summary and a place need, apart from the bytes of keys and places."""

PlaceOf = Callable[[bytes, bytes], bytes | None]
"""Returns the place for a member's name and value, or None if the member is not to be counted."""


class Question(NamedTuple):
    """Requests the number of places in [start, end). An empty bound means no bound."""

    start: bytes = b""
    end: bytes = b""
    position: int | None = None
    """Also requests the place with this index in the range. A negative one counts from its end."""
    covers_values: bool = False
    """Requests the fingerprint of all members' names and values, the XOR of their `member_hash`."""

    @property
    def needs_order(self) -> bool:
        """Whether the number of all members is not enough to answer."""
        return bool(self.start or self.end) or self.position is not None


class Answer(NamedTuple):
    """A replica's answer to a `Question`."""

    fingerprint: int
    total: int
    place: bytes | None
    """None if the question has no position, or if that lies outside the range."""


def member_hash(name: bytes, value: bytes) -> int:
    """Return a member's share of the fingerprint that covers values. Nodes compare these."""
    return mmh3.hash128(name + value, len(name))


class Summary:
    """Summarizes the members above a watermark.

    Methods that take records raise DamagedRecord, after which the summary must not be used.

    Args:
        prefix: The beginning of the members' storage keys, up to and including their type's letter.
        watermark: Only members with a higher timestamp count.
        place_of: Defines the order.
        is_ordered: Whether to keep the places. Otherwise the summary has a constant size.
    """

    __slots__ = (
        "_contents", "_fingerprint", "_order", "_place_of", "_total", "cursor", "ordered_size",
        "prefix", "watermark",
    )  # fmt: skip

    def __init__(
        self, prefix: bytes, watermark: int, place_of: PlaceOf, *, is_ordered: bool
    ) -> None:
        self.prefix, self.watermark, self._place_of = prefix, watermark, place_of
        self.cursor: bytes | None = prefix
        """The storage key at which the next slice begins, or None once the summary is built."""
        self.ordered_size = self._bare_size
        """The memory that the summary needs, or would need, with its order."""
        self._total = self._fingerprint = self._contents = 0
        self._order = SortedList() if is_ordered else None

    @property
    def is_ordered(self) -> bool:
        """Whether the summary keeps the places."""
        return self._order is not None

    @property
    def size(self) -> int:
        """The summary's memory in bytes."""
        return self._bare_size if self._order is None else self.ordered_size

    @property
    def _bare_size(self) -> int:
        return _SUMMARY_BYTES + 2 * len(self.prefix)

    def drop_order(self) -> None:
        """Free the places, and go on counting."""
        self._order = None

    def answer(self, question: Question) -> Answer | None:
        """Return the answer, or None if the summary is not built or lacks the order for it."""
        if self.cursor is not None:
            return None
        if not question.needs_order:
            fingerprint = self._contents if question.covers_values else self._fingerprint
            return Answer(fingerprint, self._total, None)
        if (order := self._order) is None:
            return None
        start, end, position, _ = question
        ranks = range(order.bisect_left(start), order.bisect_left(end) if end else len(order))
        if position is None or not -len(ranks) <= position < len(ranks):
            return Answer(self._fingerprint, len(ranks), None)
        return Answer(self._fingerprint, len(ranks), order[ranks[position]])

    def add_page(self, page: Page) -> None:
        """Add the records that a scan from `cursor` has just returned."""
        for key, data in page.pairs:
            self._count(self._toggle(StorageKey(key), data), 1)
        self.cursor = page.next

    def change(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Follow the replacement of a member's record."""
        if self.cursor is None or key < self.cursor:
            before, after = self._toggle(key, old), self._toggle(key, new)
            if before != after:
                self._count(before, -1)
                self._count(after, 1)

    def _count(self, place: bytes | None, change: int) -> None:
        if place is None:
            return
        self._total += change
        self._fingerprint ^= mmh3.hash128(place)
        self.ordered_size += change * (_PLACE_BYTES + len(place))
        if self._order is not None:
            (self._order.add if change > 0 else self._order.remove)(place)

    def _toggle(self, key: StorageKey, data: bytes | None) -> bytes | None:
        """Add the member that a read would find to `_contents`, or remove it. Return its place.

        Members do not expire.
        """
        if not data:
            return None
        found = visible_value(key, data) or decide(
            decode(key, data), owners=(), unanswered=0, now_ms=0, resolve=Resolve.NEWEST
        ).winner  # fmt: skip
        if found is None or found.is_tombstone or found.timestamp <= self.watermark:
            return None
        name = key[len(self.prefix) - 1 :]
        self._contents ^= member_hash(name, found.value)
        return self._place_of(name, found.value)
