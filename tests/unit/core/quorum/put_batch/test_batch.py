"""The acknowledgements of a bundle, and of those that leave it."""

from __future__ import annotations

from kvnode.core.quorum.put_batch.batch import PutBatch
from kvnode.core.versions.record import Encoded
from tests.unit.core.builders import NOW, put


def bundle(count: int = 4) -> PutBatch:
    records = [Encoded(b"")] * count
    return PutBatch(
        10, [put()] * count, records, origin=1, holders=(1, 2, 3), w=2, started_us=NOW, epoch=1
    )


def test_it_is_held_once_w_owners_have_all_of_it() -> None:
    one = bundle()
    assert not one.on_acks(2, range(10, 14))
    assert not one.on_acks(3, range(10, 12))
    assert one.acked == (2,)
    assert one.on_acks(3, range(12, 14))
    assert one.acked == (2, 3)


def test_who_is_no_owner_does_not_count() -> None:
    one = bundle()
    one.on_acks(1, one.ids)
    assert not one.on_acks(9, one.ids)


def test_a_member_that_leaves_is_not_waited_for_and_keeps_whom_it_heard() -> None:
    one = bundle()
    one.on_acks(1, one.ids)
    one.on_acks(2, range(10, 13))
    assert one.release(13) == [1]
    assert one.is_held
    assert one.release(11) == [1, 2]


def test_an_answer_for_one_that_has_left_counts_for_the_others_alone() -> None:
    one = bundle()
    one.release(11)
    one.on_acks(1, range(10, 14))
    assert one.acked == (1,)
    assert one.on_acks(3, range(10, 14))


def test_an_answer_that_comes_twice_stands_for_no_other_member() -> None:
    one = bundle()
    one.on_acks(1, one.ids)
    for _ in range(2):
        assert not one.on_acks(2, range(10, 12))
    assert one.on_acks(2, range(11, 14))
