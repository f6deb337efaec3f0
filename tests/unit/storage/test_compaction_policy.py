"""The thresholds for forced compactions and for blob garbage collection."""

from __future__ import annotations

import pytest

from kvnode.storage.compaction_policy import (
    collected_share,
    is_collecting_due,
    is_compaction_due,
)

_MIB = 1 << 20
_GIB = 1 << 30


@pytest.mark.parametrize(
    ("reclaimable", "shrunk", "activity", "free", "is_due"),
    [
        (20, 20, "busy", 500, True),
        (20, 20, "shrinking", 500, False),  # More is about to leave.
        (60, 60, "shrinking", 500, True),
        (5, 5, "busy", 500, False),
        (5, 5, "idle", 500, True),
        (1, 1, "idle", 500, False),
        (5, 5, "busy", 20, True),  # A few deletes matter on a nearly full disk.
        (50, 0, "busy", 500, False),  # Steady overwrites are left to RocksDB,
        (50, 0, "idle", 500, True),  # until they end,
        (20, 0, "busy", 20, True),  # or the disk fills.
        (10, 0, "idle", 500, False),
    ],
)
def test_a_store_of_100_gib_is_compacted_only_if_that_frees_much_space(
    reclaimable, shrunk, activity, free, is_due
):
    assert is_due is is_compaction_due(
        reclaimable=reclaimable * _GIB,
        shrunk=shrunk * _GIB,
        is_shrinking=activity == "shrinking",
        freed_lately=0 if activity == "idle" else _MIB,
        size=100 * _GIB,
        free=free * _GIB,
    )


def test_a_tiny_store_is_never_compacted():
    size = _MIB // 2
    assert not is_compaction_due(
        reclaimable=size, shrunk=size, is_shrinking=False, freed_lately=0, size=size, free=_GIB
    )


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
