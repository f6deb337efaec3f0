"""A store's buffers are scaled to the size of its disk."""

from __future__ import annotations

from kvnode.storage.tuning import Tuning


def test_a_small_disk_gets_small_buffers_and_logs() -> None:
    """With the default sizes, compactions need several hundred megabytes."""
    assert Tuning().fit(100 << 30) == Tuning()
    small = Tuning(block_cache=5).fit(512 << 20)
    assert (small.write_buffer, small.log_total, small.block_cache) == (8 << 20, 32 << 20, 5)


def test_level_0_and_the_base_level_fit_into_one_merge_on_every_disk() -> None:
    for mebibytes in (64, 100, 200, 256, 1_000, 3_000, 4_096, 1 << 20):
        tuning = Tuning().fit(mebibytes << 20)
        level_0 = tuning.compact_at_files * tuning.write_buffer
        assert level_0 + tuning.base_level <= tuning.merge <= (mebibytes << 20) // 8


def test_a_disk_of_4_gib_keeps_the_default_ratios_of_rocksdb() -> None:
    tuning = Tuning().fit(4 << 30)
    assert (tuning.compact_at_files, tuning.file, tuning.base_level) == (4, 64 << 20, 256 << 20)
