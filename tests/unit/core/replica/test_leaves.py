"""Tests for packing and unpacking the leaves of hash trees."""

from __future__ import annotations

import pytest

from kvnode.core.replica.leaves import LEAVES, no_leaves, pack, unpack


@pytest.mark.parametrize("count", [0, 1, LEAVES // 2 - 1, LEAVES // 2, LEAVES])
def test_leaves_round_trip_and_sparse_leaves_pack_compactly(count: int) -> None:
    leaves = no_leaves()
    for at in range(count):
        leaves[LEAVES - 1 - at] = (1 << 64) - 1 - at
    data = pack(leaves)
    assert unpack(data) == leaves
    assert len(data) == (10 * count if count < LEAVES // 2 else 8 * LEAVES)
