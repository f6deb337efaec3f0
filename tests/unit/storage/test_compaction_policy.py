"""The thresholds for forced compactions and for blob garbage collection."""

from __future__ import annotations

import pytest

from kvnode.storage.compaction_policy import (
    are_changes_due,
    collected_share,
    is_collecting_due,
    is_short,
)

_MIB = 1 << 20
_GIB = 1 << 30


@pytest.mark.parametrize(
    ("deleted", "records", "size", "free", "is_due"),
    [
        (1_000, 0, 100 * _MIB, 100 * _GIB, True),  # everything was deleted
        (1_000, 0, _MIB // 2, 100 * _GIB, False),  # everything, but the store is tiny
        (10, 100_000, 100 * _GIB, 100 * _GIB, False),  # occasional deletes
        (10, 1_000, 100 * _GIB, _GIB, True),  # a few deletes matter on a nearly full disk
        (0, 0, 0, 0, False),
    ],
)
def test_deletes_force_a_compaction_only_if_they_free_much_space(
    deleted: int, records: int, size: int, free: int, is_due: bool
) -> None:
    assert are_changes_due(deleted, records=records, size=size, free=free) is is_due


def test_blob_collection_starts_at_half_garbage_or_earlier_if_space_is_low() -> None:
    def is_due(superseded: int, free: int, *, is_on: bool = False) -> bool:
        return is_collecting_due(superseded * _GIB, size=100 * _GIB, free=free * _GIB, is_on=is_on)

    assert [is_due(share, 500) for share in (49, 51)] == [False, True]
    assert [is_due(share, 500, is_on=True) for share in (24, 26)] == [False, True]
    assert [is_due(share, 40) for share in (19, 21)] == [False, True]
    assert [is_due(share, 1) for share in (12, 13)] == [False, True]


def test_blob_collection_rewrites_at_most_half_of_the_free_space() -> None:
    assert collected_share(size=100, free=1_000) == 0.5
    assert collected_share(size=100, free=20) == 0.1
    assert collected_share(size=0, free=0) == 0
    assert [is_short(size=100, free=free) for free in (49, 50)] == [True, False]
