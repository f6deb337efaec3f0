"""Tests for counting the acknowledgements of a put batch and of puts released from it."""

from __future__ import annotations

from kvnode.core.quorum.put_batch.batch import PutBatch
from kvnode.core.versions.record import Encoded
from tests.unit.core.builders import NOW, put


def bundle(count: int = 4) -> PutBatch:
    records = [Encoded(b"")] * count
    return PutBatch(
        10, [put()] * count, records, origin=1, holders=(1, 2, 3), w=2, started_us=NOW, epoch=1
    )


def test_batch_is_complete_once_w_replicas_acknowledge_all_its_puts() -> None:
    one = bundle()
    assert not one.on_acks(2, range(10, 14))
    assert not one.on_acks(3, range(10, 12))
    assert one.acked == (2,)
    assert one.on_acks(3, range(12, 14))
    assert one.acked == (2, 3)


def test_acknowledgement_from_a_non_replica_does_not_count() -> None:
    one = bundle()
    one.on_acks(1, one.ids)
    assert not one.on_acks(9, one.ids)


def test_released_put_keeps_its_acknowledgements_and_no_longer_blocks_the_batch() -> None:
    one = bundle()
    one.on_acks(1, one.ids)
    one.on_acks(2, range(10, 13))
    assert one.release(13) == [1]
    assert one.is_held
    assert one.release(11) == [1, 2]


def test_ack_range_that_includes_a_released_put_counts_for_the_remaining_puts() -> None:
    one = bundle()
    one.release(11)
    one.on_acks(1, range(10, 14))
    assert one.acked == (1,)
    assert one.on_acks(3, range(10, 14))


def test_duplicate_acknowledgement_does_not_count_for_other_puts() -> None:
    one = bundle()
    one.on_acks(1, one.ids)
    for _ in range(2):
        assert not one.on_acks(2, range(10, 12))
    assert one.on_acks(2, range(11, 14))
