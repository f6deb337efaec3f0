"""The rule for forced compactions."""

from __future__ import annotations

import pytest

from kvnode.storage.compaction_policy import is_compaction_due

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
        (49, 0, "busy", 500, False),  # Steady overwrites are left to RocksDB,
        (51, 0, "busy", 500, True),  # until half of the store is garbage,
        (20, 0, "idle", 500, True),  # or they end,
        (20, 0, "busy", 20, True),  # or the disk fills.
        (12, 0, "busy", 1, False),
        (10, 0, "idle", 500, False),
    ],
)
def test_a_store_of_100_gib_is_compacted_only_if_that_frees_much_space(
    reclaimable, shrunk, activity, free, is_due
):
    assert is_due is is_compaction_due(
        reclaimable=reclaimable * _GIB,
        removed=0 if activity == "shrinking" else shrunk * _GIB,
        is_idle=activity == "idle",
        size=100 * _GIB,
        free=free * _GIB,
    )


def test_a_tiny_store_is_never_compacted():
    size = _MIB // 2
    assert not is_compaction_due(reclaimable=size, removed=size, is_idle=True, size=size, free=_GIB)
