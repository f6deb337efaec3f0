"""Summaries follow a replica's records while and after they are built, within limited memory."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.summaries import cache
from kvnode.core.jobs.summaries.summary import Question
from kvnode.core.keys import encode_key
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from tests.support.core.replica_tasks import ReplicaTaskRig
from tests.unit.core.builders import NOW, WALL_MS, record, stamp, topology, version

A, B, C = (encode_key("default", name, MEMBER_MARK + b"z") for name in (b"a", b"b", b"c"))
SIZE, FIRST = Question(), Question(position=0)


class SummaryCacheRig(ReplicaTaskRig):
    """A replica with summaries and an in-memory store. Members sort by their values."""

    def __init__(self, most_bytes=1 << 20, engine=None):
        replica = Replica(1, 9, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
        super().__init__(replica, engine)
        self.cache = cache.SummaryCache(self.runner, replica, most_bytes)
        self.cache.restart()
        self.stored = self.engine.spaces.families[Family.RECORDS]

    def write(self, key, *siblings, with_slice=False):
        """Store siblings, each a time in ms and a value or None. Without any, purge the record.

        `with_slice` lets the same turn read a slice, before the write has reached the store.
        """
        versions = [
            version(f"{actor}1", value or b"", ms, key=key, is_tombstone=value is None)
            for actor, (ms, value) in zip("ab", siblings, strict=False)
        ]
        data = encode(key, record(*versions)) if versions else None
        if with_slice:
            self.turn(key, first=lambda: self.replica.commit(key, data))
        else:
            self.begin(key)
            self.replica.commit(key, data)
            self.end()

    def fill(self, prefix, count):
        for number in range(count):
            self.write(prefix + b"%04d" % number, (1, b"v"))

    def ask(self, prefix, question=SIZE, watermark=0):
        return self.cache.answer(prefix, watermark, lambda name, value: value + name, question)

    def build(self):
        """Read all slices, and return their number."""
        before = len(self.scans)
        self.run()
        return len(self.scans) - before

    def built(self, *arguments):
        self.ask(*arguments)
        self.build()
        return self.ask(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize("slice_keys", [1, 3, 100])
def test_answers_are_exact_whenever_records_change(rng, monkeypatch, slice_keys):
    monkeypatch.setattr(cache, "SUMMARY_SLICE", slice_keys)
    rig, newest = SummaryCacheRig(), {}

    def change():
        for _ in range(3):
            name, times = b"%d" % rng.randrange(30), rng.sample(range(1, 9), rng.randrange(3))
            siblings = [(ms, rng.choice([None, b"p", b"q", b"r"])) for ms in times]
            rig.write(A + name, *siblings, with_slice=rng.random() < 0.5)
            rig.write(rng.choice([B, A[:-1] + b"i"]) + name, (9, b"of another key or letter"))
            newest[b"z" + name] = max(siblings, default=(0, None))

    for cleared_ms in [0, 3, 1, 5] * 8:
        watermark = stamp(cleared_ms)
        assert rig.ask(A, FIRST, watermark) is None
        while not rig.cache.has(A, watermark):
            change()
        change()
        places = sorted(v + name for name, (ms, v) in newest.items() if v and ms > cleared_ms)
        other = SummaryCacheRig(engine=rig.engine)
        assert rig.ask(A, SIZE, watermark) == other.built(A, SIZE, watermark)
        for start, end in [(b"", b""), (b"q", b""), (b"pz2", b"rz1"), (b"r", b"q")]:
            inside = [each for each in places if start <= each < (end or b"~")]
            expected = [None, *inside, *inside, None]
            for position, place in enumerate(expected, -len(inside) - 1):
                answer = rig.ask(A, Question(start, end, position), watermark)
                assert (answer.total, answer.place) == (len(inside), place)


def test_the_fingerprint_changes_with_the_order_even_if_the_size_does_not():
    rig = SummaryCacheRig()
    rig.fill(A, 3)
    before = rig.built(A)
    rig.write(A + b"0001", (2, b"w"))
    assert rig.ask(A).total == 3 and rig.ask(A).fingerprint != before.fingerprint
    rig.write(A + b"0001", (3, b"v"))
    assert rig.ask(A) == before


def test_a_busy_node_rests_between_slices_and_a_large_key_does_not_hold_up_another():
    rig = SummaryCacheRig()
    rig.fill(A, 2 * cache.SUMMARY_SLICE + 1)
    assert rig.ask(A) is rig.ask(B) is None
    rig.flags["is_busy"] = True
    rig.turn()
    rig.now += 100
    assert rig.build() == 0 and rig.ask(A) is None
    assert rig.runner.due_at > NOW + 100
    rig.now = rig.runner.due_at
    rig.turn()
    assert rig.scans == [A, B]


@pytest.mark.parametrize(("most_bytes", "most"), [(16_000, 100), (1 << 20, 2)])
def test_the_least_recently_used_summary_is_dropped(monkeypatch, most_bytes, most):
    monkeypatch.setattr(cache, "SUMMARIES_MAX", most)
    rig = SummaryCacheRig(most_bytes)
    for prefix in (A, B, A, C):
        rig.fill(prefix, 100)
        assert rig.built(prefix, FIRST).total == 100
        assert rig.cache.size <= most_bytes
    assert [rig.cache.has(each, 0) for each in (A, B, C)] == [True, False, True]


def test_a_key_that_outgrows_the_memory_keeps_its_size_and_regains_its_order_when_it_shrinks():
    rig = SummaryCacheRig(8_000)
    assert rig.built(A, FIRST).total == 0
    rig.fill(A, 200)
    assert rig.ask(A, FIRST) is None and rig.build() == 0
    assert rig.ask(A).total == 200 and rig.cache.size < 2_000
    for number in range(150):
        rig.write(A + b"%04d" % number)
    assert rig.built(A, FIRST)[1:] == (50, b"vz0150")


@pytest.mark.parametrize("is_built", [False, True])
@pytest.mark.parametrize("cause", ["cleared", "cleaned", "damaged"])
def test_a_summary_is_discarded_when_records_vanish_without_a_commit(monkeypatch, cause, is_built):
    monkeypatch.setattr(cache, "SUMMARY_SLICE", 2)
    rig, key = SummaryCacheRig(), A + b"0001"
    rig.fill(A, 3)

    def remove():
        rig.replica.begin({key: rig.stored[key][:-1] + b"?"}, frozenset(), WALL_MS)
        if cause == "cleared":
            rig.replica.clear(rig.replica.trees.partition_of(key))
        elif cause == "cleaned":
            rig.replica.clean(key, rig.stored[key])
        else:
            rig.replica.replace_damaged(key, record(version("a1", key=key)))

    rig.ask(A, FIRST)
    if is_built:
        rig.build()
    else:
        rig.turn()
    assert rig.cache.has(A, 0) == is_built
    remove()
    assert rig.build() == 0
    assert not rig.cache.has(A, 0) and rig.cache.size == 0


def test_a_replica_with_a_damaged_member_gives_no_answer():
    rig = SummaryCacheRig()
    rig.fill(A, 3)
    rig.stored[A + b"0001"] = rig.stored[A + b"0001"][:-1] + b"?"
    rig.ask(A, FIRST)
    assert rig.build() == 1 and rig.cache.size == 0
    assert rig.built(A) is None


def test_an_unproven_replica_gives_no_answer():
    rig = SummaryCacheRig()
    assert rig.built(A).total == 0
    rig.replica.mark_unproven([rig.replica.trees.partition_of(A)])
    assert rig.ask(A) is None
