"""Tests that streaming is rate limited and continues only after a whole slice has been stored."""

from __future__ import annotations

from kvnode.core.jobs.antientropy.streaming import (
    SLICE,
    SLICE_BUSY,
    SLICE_BUSY_BYTES,
    StreamReceiver,
)
from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import KeysResponse
from kvnode.core.messages.events import Instant
from kvnode.core.versions.record import Encoded

KEYS = tuple(StorageKey(b"%08d" % number) for number in range(4))


def slice_of(size: int) -> KeysResponse:
    records = tuple(Encoded(bytes(size)) for _ in KEYS)
    return KeysResponse(1, True, KEYS, (), is_last=False, covered=KEYS[-1], records=records)


def test_next_slice_is_delayed_by_the_rate_limit() -> None:
    copies = StreamReceiver(per_s=1_000, store=lambda *_: True)
    assert copies.on_stored(2, slice_of(250), Instant(0)) == 1_000_000
    assert copies.on_stored(2, slice_of(250), Instant(0)) == 2_000_000  # from another partition
    assert copies.on_stored(2, slice_of(25), Instant(9_000_000)) == 9_100_000
    assert copies.records == 12


def test_under_client_load_slices_stay_small_for_any_record_size() -> None:
    copies = StreamReceiver(per_s=1 << 30, store=lambda *_: True)
    assert copies.limit(is_busy=False) == SLICE
    for size, limit in ((50_000, 5), (1 << 20, 1), (100, SLICE_BUSY)):
        copies.on_stored(2, slice_of(size), Instant(0))
        assert copies.limit(is_busy=True) == limit
        assert limit == 1 or limit * size <= SLICE_BUSY_BYTES
    assert copies.limit(is_busy=False) == SLICE


def test_slice_from_a_busy_sender_throttles_streaming_until_that_sender_is_free() -> None:
    copies = StreamReceiver(per_s=1 << 30, store=lambda *_: True)
    copies.on_stored(2, slice_of(1), Instant(5))
    assert copies.yields_until == 0
    copies.on_stored(2, slice_of(1)._replace(is_busy=True), Instant(5))
    assert copies.yields_until == 1_000_005
    copies.on_stored(3, slice_of(1), Instant(6))
    assert copies.yields_until == 1_000_005
    copies.on_stored(2, slice_of(1), Instant(7))
    assert copies.yields_until == 0
