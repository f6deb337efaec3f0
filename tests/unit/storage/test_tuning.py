"""A store's buffers are scaled to the size of its disk."""

from __future__ import annotations

from kvnode.storage.tuning import Tuning


def test_a_small_disk_gets_small_buffers_and_logs() -> None:
    """With the default sizes, compactions need several hundred megabytes."""
    assert Tuning().fit(100 << 30) == Tuning()
    small = Tuning(block_cache=5).fit(512 << 20)
    assert (small.write_buffer, small.log_total, small.block_cache) == (8 << 20, 32 << 20, 5)
