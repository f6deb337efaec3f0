"""Tests that inquiries about keys run a few at a time and are retried until replicas respond."""

from __future__ import annotations

from kvnode.core.integrity.inquiry import REST_US, TIMEOUT_US, Inquiries, Inquiry
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages import Instant, Outbox
from tests.support.core.services import TAG, new_ids
from tests.unit.core.builders import NOW

WINDOW, MOST = 2, 5
KEYS = [encode_key("default", b"%d" % number) for number in range(MOST + 2)]


class Rig:
    """An `Inquiries` that records which inquiries it started."""

    def __init__(self) -> None:
        self.begun: list[Inquiry] = []
        self.foreign: set[StorageKey] = set()
        self.inquiries: Inquiries[Inquiry] = Inquiries(
            new_ids(), self.begin, window=WINDOW, waiting_most=MOST
        )
        self.now = NOW

    def begin(self, requested: Inquiry, out: Outbox) -> Inquiry | None:
        if requested.key in self.foreign:
            return None
        self.begun.append(requested)
        return requested

    def add(self, *keys: StorageKey) -> list[bool]:
        return [self.inquiries.add(key, self.now) for key in keys]

    def time(self, later_us: int = 0) -> list[Inquiry]:
        """Advance time and return the inquiries that start."""
        self.now = Instant(self.now + later_us)
        self.begun = []
        self.inquiries.on_time(self.now, Outbox())
        return self.begun


def test_key_is_not_added_again_while_queued_or_in_flight() -> None:
    rig = Rig()
    assert rig.add(KEYS[0], KEYS[0]) == [True, False]
    (requested,) = rig.time()
    assert requested == Inquiry(KEYS[0], TAG | 1, Instant(NOW + TIMEOUT_US), 1)
    assert rig.inquiries.get(requested.id) is requested
    assert rig.add(KEYS[0]) == [False]
    rig.inquiries.close(requested)
    assert (rig.inquiries.keys, rig.inquiries.get(requested.id)) == (0, None)
    assert rig.add(KEYS[0]) == [True]


def test_window_and_queue_are_bounded_and_keep_their_order() -> None:
    rig = Rig()
    assert rig.add(*KEYS) == [True] * MOST + [False] * 2
    first, second = rig.time()
    assert [first.key, second.key] == KEYS[:WINDOW]
    assert rig.time() == []
    rig.inquiries.close(first)
    assert [each.key for each in rig.time()] == [KEYS[WINDOW]]
    assert rig.inquiries.keys == MOST - 1


def test_unanswered_inquiry_times_out_and_is_retried_after_a_backoff() -> None:
    rig = Rig()
    rig.add(KEYS[0])
    (first,) = rig.time()
    assert rig.time(TIMEOUT_US - 1) == []
    assert rig.inquiries.get(first.id) is first
    assert rig.time(1) == []
    assert rig.inquiries.get(first.id) is None
    assert rig.time(REST_US - 1) == []
    (again,) = rig.time(1)
    assert (again.key, again.attempt) == (KEYS[0], 2)
    assert again.id != first.id


def test_retried_inquiry_frees_its_slot_immediately() -> None:
    rig = Rig()
    rig.add(*KEYS[: WINDOW + 1])
    first, _ = rig.time()
    rig.inquiries.retry(first, rig.now)
    assert [each.key for each in rig.time()] == [KEYS[WINDOW]]
    assert rig.inquiries.keys == WINDOW + 1


def test_skipped_key_does_not_use_a_slot() -> None:
    rig = Rig()
    rig.foreign = set(KEYS[:3])
    rig.add(*KEYS[:4])
    assert [each.key for each in rig.time()] == [KEYS[3]]
    assert rig.inquiries.keys == 1


def test_wakeups_are_scheduled_only_for_due_work_timeouts_and_backoffs() -> None:
    rig = Rig()
    assert rig.inquiries.next_wake() is None
    rig.add(*KEYS[: WINDOW + 1])
    assert rig.inquiries.next_wake() == NOW
    first, second = rig.time()
    # While the window is full, queued keys schedule no wakeup.
    assert rig.inquiries.next_wake() == NOW + TIMEOUT_US
    rig.inquiries.retry(first, rig.now)
    rig.time()
    rig.inquiries.close(second)
    assert rig.inquiries.next_wake() == NOW + TIMEOUT_US
    rig.time(TIMEOUT_US)
    assert rig.inquiries.next_wake() == NOW + REST_US
