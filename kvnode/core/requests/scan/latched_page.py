"""The page that a scan reads under a key's latch.

The key can be replaced as soon as the latch is released, so the page should hold all of it. The
page therefore takes the time that it needs, and spends none of its bytes on deleted members, of
which a key that is replaced often has many.
"""

from __future__ import annotations

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.keys import is_member, is_plain, sort_part_at
from kvnode.core.messages.events import Instant
from kvnode.core.messages.scans import ClientList, ListedKey, ScanDetail
from kvnode.core.requests.scan.changing_keys import cleared_at
from kvnode.core.requests.scan.page import PagePart, ScanPage
from kvnode.core.versions.record import DELETED, expiry_of, has_siblings, timestamp_of


class LatchedPage(ScanPage):
    """A page within one token. Unless the client sets a limit, only its bytes are limited."""

    __slots__ = ("_cleared", "_key")

    def __init__(self, session: int, request: ClientList, now: Instant) -> None:
        super().__init__(session, request, now)
        self.is_small = True  # Commands wait for this page, so it is not throttled.
        self._soft_end = self._half_time
        self._key, self._cleared = b"", 0

    def is_over(self, now: Instant) -> bool:
        """Return whether to answer the page. It never times out into an empty result."""
        return self._is_complete or (self.has_moved and super().is_over(now))

    def is_late(self, now: Instant) -> bool:
        """Return whether to start no further quorum reads. The first step starts all of its own."""
        return self.has_moved and super().is_late(now)

    @property
    def _capacity(self) -> int:
        return PAGE_KEYS if self.request.limit >= PAGE_KEYS else super()._capacity

    def _take(self, part: PagePart) -> bool:
        if part.rows and self.request.what is ScanDetail.RECORDS:
            for row in [*filter(None, part.rows.values())]:
                if is_plain(row.key):
                    self._key = row.key
                    self._cleared = cleared_at(self.request.keyspace, row.key, row.value)
                elif self._is_deleted_member(row):
                    del part.rows[row.key]
        return super()._take(part)

    def _is_deleted_member(self, row: ListedKey) -> bool:
        if not is_member(row.key) or has_siblings(row.value):
            return False
        is_own = row.key[: sort_part_at(row.key)] == self._key
        is_cleared = is_own and timestamp_of(row.value) <= self._cleared
        return is_cleared or expiry_of(row.value) == DELETED
