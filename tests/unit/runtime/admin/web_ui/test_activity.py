"""Tests of the sampler that measures a node's recent activity."""

from __future__ import annotations

import pytest

from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.runtime.admin.web_ui.activity import ActivitySampler
from kvnode.runtime.admin.web_ui.timeline import chart
from kvnode.runtime.clients.hot_keys import STRIDE, HotKeys
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.uploads import manifest_of
from kvproto import kv_pb2
from kvproto.formats.parts import digest
from tests.unit.core.builders import get


class FakeNode:
    """A node's counters and sampler, with a clock that the test advances."""

    def __init__(self) -> None:
        self.now = 0
        self.busy = 0.0
        self.latencies, self.keys = Latencies(), HotKeys()
        self.sampler = ActivitySampler(
            self.latencies, self.keys, lambda: self.now, lambda: self.busy
        )

    def advance(self, seconds: int, *, gets: int = 0, busy: float = 0.0) -> None:
        for _ in range(seconds):
            self.now += 1_000_000
            self.busy += busy
            for _ in range(gets):
                self.latencies["get"][0].note(900)
            self.sampler.take_sample()

    def work(self):
        return self.sampler.work(kv_pb2.Status(node="n1"))


def test_rates_cover_only_the_last_ten_seconds():
    node = FakeNode()
    node.advance(30, gets=7, busy=0.9)
    node.advance(10, gets=2, busy=0.25)
    work = node.work()
    assert (work.status.node, work.seconds) == ("n1", 10)
    assert work.busy == pytest.approx(0.25)
    (gets,) = work.operations
    assert (gets.operation, gets.outcome, sum(gets.counts)) == ("get", "ok", 20)
    assert list(work.history) == [7] * 30 + [2] * 10


def test_load_is_reported_before_the_first_periodic_sample():
    node = FakeNode()
    node.now, node.busy = 500_000, 0.1
    assert node.work().busy == pytest.approx(0.2)
    assert list(node.work().operations) == []


def test_late_sample_is_divided_by_the_actual_elapsed_time():
    node = FakeNode()
    node.now = 4_000_000
    for _ in range(40):
        node.latencies["get"][0].note(900)
    node.sampler.take_sample()
    assert list(node.work().history) == [10]


def test_charts_keep_the_last_minute_and_hour_even_across_stalls():
    node = FakeNode()
    node.advance(30, gets=9)
    node.now += 86_399_000_000
    node.advance(1)
    node.advance(30, gets=7)
    node.now += 59_000_000
    node.advance(1)
    node.advance(10, gets=2)
    hour, minute = chart([node.work().hour], 30), chart([node.work().minute], 1)
    assert hour["per_s"] == [0] * 116 + [7, 0, 0, 2]
    assert minute["p99_ms"] == [None] * 50 + [1.0] * 10


def test_charts_merge_the_histograms_of_nodes_with_different_uptimes():
    fast, slow, old_release = FakeNode(), FakeNode(), []
    fast.advance(60, gets=9)
    slow.latencies["put"][0].note(50_000)
    slow.advance(1)
    hour = chart([old_release, fast.work().hour, slow.work().hour], 30)
    assert hour["per_s"] == [9, 10]
    assert hour["p99_ms"] == [1.0, 60.7]
    assert max(hour["p50_ms"]) < 1


def test_hot_keys_have_their_user_visible_names_and_exclude_chunks():
    node = FakeNode()
    (part, *_) = manifest_of(1 << 20, digest()).keys(b"large")
    keys = [
        encode_key("default", b"k\x00"),
        encode_key("carts", b"room", b"10:05", generation=3),
        encode_key("default", part),
    ]
    for key in keys:
        node.keys.note([get(key=StorageKey(key))] * 10 * STRIDE)
    node.advance(8)
    names = {(each.keyspace, each.collection, each.key) for each in node.work().keys}
    assert names == {("default", b"", b"k\x00"), ("carts", b"room", b"10:05")}
    assert [each.per_s for each in node.work().keys] == [pytest.approx(10 * STRIDE / 8)] * 2


def test_the_members_of_a_typed_key_are_shown_as_that_key():
    node = FakeNode()
    for entry, times in ((b"", 20), (MEMBER_MARK + b"sa", 10), (MEMBER_MARK + b"sb", 10)):
        node.keys.note([get(key=encode_key("default", b"tags", entry))] * times * STRIDE)
    node.advance(8)
    (shown,) = node.work().keys
    assert (shown.collection, shown.key) == (b"", b"tags")
    assert shown.per_s == pytest.approx(20 * STRIDE / 8)
