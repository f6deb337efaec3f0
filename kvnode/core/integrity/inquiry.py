"""A bounded queue of keys for which this node requests the other owners' records.

Record recovery and disputes both use it. The caller sends the requests, interprets the responses
and closes the inquiry. An inquiry that times out is retried after a pause.

A key is queued only once, however often it is found. At most `window` inquiries are open at a time,
and keys that are found while the queue is full are ignored.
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
"""A callback that sends the read requests for a key and returns the new inquiry, or None if the key
no longer needs one.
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
        """Create an empty queue."""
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
        """Queue a key. Return False if it is already known or the queue is full."""
        known = key in self._waiting or any(each.key == key for each in self._open.values())
        if known or len(self._waiting) >= self._most:
            return False
        self._waiting[key] = (now, 0)
        return True

    def get(self, number: int) -> InquiryT | None:
        """Return the open inquiry with this request id, if any."""
        return self._open.get(number)

    def close(self, inquiry: InquiryT) -> None:
        """Close an inquiry that has enough responses."""
        del self._open[inquiry.id]

    def retry(self, inquiry: InquiryT, now: Instant) -> None:
        """Close an inquiry that has too few responses, and queue its key for a later attempt."""
        del self._open[inquiry.id]
        self._waiting[inquiry.key] = (Instant(now + REST_US), inquiry.attempt)

    def on_time(self, now: Instant, out: Outbox) -> None:
        """Time out open inquiries, and start new ones up to the concurrency limit."""
        if not self._open and not self._waiting:
            return
        for inquiry in [*self._open.values()]:
            if now < inquiry.ends_at:
                break  # All inquiries have the same timeout, so they expire in order.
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
