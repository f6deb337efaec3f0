"""A bounded queue of keys for which this node requests the other owners' records.

The queue is used to recover damaged records, and to resolve differing payloads for one version
(disputes). An *inquiry* is one attempt to collect the records of a key. The caller sends the
requests, interprets the responses and closes the inquiry. An inquiry that times out is retried
after a pause.

A key is queued only once, however often it is added. At most `window` inquiries are open at a time,
and keys that are added while the queue is full are ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from kvnode.core.jobs.service import NewId
from kvnode.core.keys import StorageKey
from kvnode.core.messages import Instant, Outbox

REST_US = 5_000_000
"""Microseconds to wait before the owners are queried again for the same key."""
TIMEOUT_US = 2_000_000
"""How long to wait for the owners' responses, in microseconds."""


@dataclass(slots=True)
class Inquiry:
    """One attempt to collect the owners' records of a key."""

    key: StorageKey
    id: int
    """The id shared by the read requests that this attempt sends to the owners."""
    ends_at: Instant
    attempt: int
    """The number of the attempt, starting at 1."""


InquiryT = TypeVar("InquiryT", bound=Inquiry)

Begin = Callable[[Inquiry, Outbox], InquiryT | None]
"""A callback that sends the read requests for a key to its owners. It returns the object that
collects their replies, or None if the key no longer needs to be read.
"""


class Inquiries(Generic[InquiryT]):
    """A queue of keys for which the owners' records must be fetched, with timeouts and retries."""

    __slots__ = ("_begin", "_most", "_new_id", "_open", "_waiting", "_window")

    def __init__(
        self,
        new_id: NewId,
        begin: Begin[InquiryT],
        *,
        window: int,
        waiting_most: int,
    ) -> None:
        """Create an empty queue that queries at most `window` keys at a time, and accepts new keys
        while fewer than `waiting_most` are waiting.
        """
        self._new_id = new_id
        self._begin = begin
        self._window = window
        self._most = waiting_most
        self._open: dict[int, InquiryT] = {}
        self._waiting: dict[StorageKey, tuple[Instant, int]] = {}
        """For each queued key, the earliest time of its next attempt and the attempts so far."""

    @property
    def keys(self) -> int:
        """The number of keys that are being queried or are waiting in the queue."""
        return len(self._waiting) + len(self._open)

    def add(self, key: StorageKey, now: Instant) -> bool:
        """Queue a key. Return False if the key is already queued or being queried, or if the queue
        is full.
        """
        known = key in self._waiting or any(each.key == key for each in self._open.values())
        if known or len(self._waiting) >= self._most:
            return False
        self._waiting[key] = (now, 0)
        return True

    def get(self, number: int) -> InquiryT | None:
        """Return the attempt in progress whose read requests have this id, or None."""
        return self._open.get(number)

    def close(self, inquiry: InquiryT) -> None:
        """Stop tracking a key, because enough owners have returned their records."""
        del self._open[inquiry.id]

    def retry(self, inquiry: InquiryT, now: Instant) -> None:
        """End an attempt that got too few responses, and queue its key to be queried again
        later.
        """
        del self._open[inquiry.id]
        self._waiting[inquiry.key] = (Instant(now + REST_US), inquiry.attempt)

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Requeue the keys whose owners did not respond in time, and query waiting keys up to the
        concurrency limit.
        """
        if not self._open and not self._waiting:
            return
        for inquiry in [*self._open.values()]:
            if now < inquiry.ends_at:
                break  # All attempts have the same timeout, so they expire in order.
            self.retry(inquiry, now)
        for key, (not_before, attempts) in [*self._waiting.items()]:
            if len(self._open) >= self._window:
                return
            if now >= not_before:
                del self._waiting[key]
                self._request(key, attempts + 1, now, out)

    def next_wake(self) -> Instant | None:
        """Return when `on_time` must be called next, or None if the queue is empty."""
        if not self._open and not self._waiting:
            return None
        first = next(iter(self._open.values()), None)
        due = [] if first is None else [first.ends_at]
        if self._waiting and len(self._open) < self._window:
            due.append(min(not_before for not_before, _ in self._waiting.values()))
        return min(due, default=None)

    def _request(self, key: StorageKey, attempt: int, now: Instant, out: Outbox) -> None:
        number = self._new_id()
        blank = Inquiry(key, number, Instant(now + TIMEOUT_US), attempt)
        inquiry = self._begin(blank, out)
        if inquiry is not None:
            self._open[inquiry.id] = inquiry
