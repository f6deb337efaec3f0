"""A node's last seconds."""

from __future__ import annotations

import pytest

from kvnode.core.keys import StorageKey, encode_key
from kvnode.runtime.admin.web_ui.activity import ActivitySampler
from kvnode.runtime.clients.hot_keys import STRIDE, HotKeys
from kvnode.runtime.clients.latencies import Latencies
from kvproto import kv_pb2
from kvproto.parts import digest, manifest_of
from tests.unit.core.builders import get


class Life:
    """A node whose time passes as a test says."""

    def __init__(self) -> None:
        self.now = 0
        self.busy = 0.0
        self.latencies, self.keys = Latencies(), HotKeys()
        self.pulse = ActivitySampler(self.latencies, self.keys, lambda: self.now, lambda: self.busy)

    def live(self, seconds: int, *, gets: int = 0, busy: float = 0.0) -> None:
        for _ in range(seconds):
            self.now += 1_000_000
            self.busy += busy
            for _ in range(gets):
                self.latencies["get"][0].note(900)
            self.pulse.beat()

    def work(self):
        return self.pulse.work(kv_pb2.Status(node="n1"))


def test_the_last_ten_seconds_are_told_and_not_what_was_before():
    life = Life()
    life.live(30, gets=7, busy=0.9)
    life.live(10, gets=2, busy=0.25)
    work = life.work()
    assert (work.status.node, work.seconds) == ("n1", 10)
    assert work.busy == pytest.approx(0.25)
    (gets,) = work.operations
    assert (gets.operation, gets.outcome, sum(gets.counts)) == ("get", "ok", 20)
    assert list(work.history) == [7] * 30 + [2] * 10


def test_a_node_that_has_just_begun_tells_of_what_there_is():
    life = Life()
    life.now, life.busy = 500_000, 0.1
    assert life.work().busy == pytest.approx(0.2)
    assert list(life.work().operations) == []


def test_a_beat_that_comes_late_counts_for_the_time_that_passed():
    life = Life()
    life.now = 4_000_000
    for _ in range(40):
        life.latencies["get"][0].note(900)
    life.pulse.beat()
    assert list(life.work().history) == [10]


def test_the_busiest_keys_are_told_by_the_names_that_users_gave():
    life = Life()
    (part, *_) = manifest_of(1 << 20, digest()).keys(b"large")
    keys = [
        encode_key("default", b"k\x00"),
        encode_key("carts", b"room", b"10:05", life=3),
        encode_key("default", part),
    ]
    for key in keys:
        life.keys.note([get(key=StorageKey(key))] * 10 * STRIDE)
    life.live(8)
    told = {(each.keyspace, each.collection, each.key) for each in life.work().keys}
    assert told == {("default", b"", b"k\x00"), ("carts", b"room", b"10:05")}
    assert [each.per_s for each in life.work().keys] == [pytest.approx(10 * STRIDE / 8)] * 2
