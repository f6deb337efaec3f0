"""The file that keeps a cache's order of use across a restart."""

import zlib
from array import array

import pytest

from kvnode.core.jobs.eviction.recency import Recency
from kvnode.core.messages.background import KeysUsed
from kvnode.lifecycle.read_times import load_read_times, save_read_times


def test_the_times_return_but_none_from_the_future(tmp_path):
    before, after = Recency(None, None), Recency(None, None)
    before.note(KeysUsed((1, 2), (8_000, 0)), 9_000)
    save_read_times(tmp_path, before)
    load_read_times(tmp_path, after, 5_000)
    assert after.times[:4] == array("Q", [0, 1_000, 5_000, 0])


@pytest.mark.parametrize("content", [b"", b"garbage", zlib.compress(b"too short")])
def test_a_damaged_file_only_loses_the_times(tmp_path, content):
    (tmp_path / "read-times").write_bytes(content)
    load_read_times(tmp_path, recency := Recency(None, None), 5_000)
    assert not recency.times


def test_a_node_without_a_cache_writes_no_file(tmp_path):
    save_read_times(tmp_path, Recency(None, None))
    assert not [*tmp_path.iterdir()]
