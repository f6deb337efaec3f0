"""Reaping: what may go, what is in the way, and what nobody asks for."""

from __future__ import annotations

from typing import Any

import pytest

from kvnode.core.antientropy.exchange import shared
from kvnode.core.antientropy.responder import PeerClocks
from kvnode.core.background import Background
from kvnode.core.background_messages import RootComparison, RootResult, RootsRequest, RootsResponse
from kvnode.core.batch import Family, WriteBatch
from kvnode.core.constants import REST_TIMES
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, Outbox, Scanned
from kvnode.core.reaping.reaper import ReapBlocker
from kvnode.core.replica.node_clock import MissingDots, NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import due_at, memory_of
from kvnode.core.request_ids import RequestIdAllocator
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from tests.support.memory_engine import MemoryEngine
from tests.unit.core.builders import (
    KEY,
    NOW,
    WALL_MS,
    context,
    dot,
    record,
    tombstone,
    topology,
    version,
)

ME, B, C = 1, 2, 3
TOPOLOGY = topology()
LIMITS = Limits()
LONG_AGO_MS = -LIMITS.max_skew_ms
DEAD = record(tombstone("a2", ms=LONG_AGO_MS), seen=context("a2", "b1"))


class Grave:
    """Node 1 with a store that holds one record, and what it has heard of others' floors."""

    def __init__(self, held: Record = DEAD) -> None:
        self.floors = NodeClock()
        self.replica = Replica(ME, 9, TOPOLOGY, HybridClock(max_skew_ms=60_000), self.floors)
        self.background = Background(self.replica, LIMITS, lambda node: True)
        self.reaping = self.background.reaping
        self.partition = self.replica.trees.partition_of(KEY)
        self.engine = MemoryEngine()
        self.hold(KEY, held)
        self.wall_ms = WALL_MS
        self.now = NOW
        self.keeps: dict[int, bool] = {B: False, C: False}
        """Members that answer, and whether they keep hints for this node."""
        self.answers: tuple[RootResult, ...] = ()
        self.asked: list[RootsRequest] = []
        self.fetched = 0
        self.is_busy = False

    def hold(self, key: StorageKey, state: Record) -> None:
        found: Any = self.engine.multi_get(Family.RECORDS, [key])[0]
        self.replica.begin({key: found}, frozenset(), WALL_MS)
        self.replica._store(key, state, was_open=False)
        self.engine.write(self.replica.end())

    def sees(self, *names: str) -> Grave:
        for name in names:
            self.floors.add(self.partition, dot(name))
        return self

    def hears(self, node: int, *names: str, is_proven: bool = True) -> Grave:
        told = NodeClock()
        for name in names:
            told.add(self.partition, dot(name))
        view = shared(TOPOLOGY, ME, node, self.partition)
        assert view is not None
        self.reaping.proof.on_report(
            node, view.partition, PeerClocks(told.report(self.partition), is_proven)
        )
        return self

    def walk_again(self) -> bool:
        """Have a pass begin when it is time."""
        self.now = Instant(self.now + 1_000 * LIMITS.exchange_interval_ms)
        return self.walk()

    def walk(self) -> bool:
        """Run one pass; returns whether the record is still there."""
        began = self.now
        while (wakes_at := self.reaping.next_wake()) is not None and wakes_at <= began + _PASS_US:
            self.now = max(self.now, wakes_at)
            self.turn()
        return self.held(KEY) is not None

    def turn(self) -> None:
        """Have it do what is due, and take what it asks for."""
        self.take(*self.asked_for())

    def slices(self) -> list[Scanned]:
        """Return what it asks for first."""
        while not (found := self.asked_for()):
            wakes_at = self.reaping.next_wake()
            assert wakes_at is not None
            self.now = max(self.now, wakes_at)
        return found

    def asked_for(self) -> list[Scanned]:
        out = Outbox()
        self.replica.begin({}, frozenset(), self.wall_ms)
        self.reaping.on_time(self.now, self.wall_ms, out, is_busy=self.is_busy)
        for member, messages in out.peers.items():
            for message in messages:
                assert isinstance(message, RootsRequest)
                self.asked.append(message)
                if member in self.keeps:
                    nothing = not self.keeps[member]
                    self.reaping.on_tell(member, RootsResponse(message.id, self.answers, nothing))
        read = self.engine.scan
        return [
            Scanned(scan.id, read(scan.family, scan.start, scan.end, scan.limit))
            for scan in out.scans
        ]

    def take(self, *events: Scanned) -> None:
        for event in events:
            wanted = self.reaping.wanted(event)
            self.fetched += len(wanted)
            found: dict[StorageKey, Any] = dict(
                zip(wanted, self.engine.multi_get(Family.RECORDS, wanted), strict=True)
            )
            self.replica.begin(found, frozenset(), self.wall_ms)
            self.reaping.on_scanned(event, self.now)
            self.engine.write(self.replica.end())

    def remember(self, question: int) -> None:
        """Have it know of another record that it was reaped after this question."""
        batch = WriteBatch()
        batch.delete(Family.RECORDS, KEY)
        batch.delete(Family.TOMBSTONES, self.entries[0])
        batch.put(Family.TOMBSTONES, KEY, memory_of(DEAD, question))
        self.engine.write(batch)

    def held(self, key: StorageKey) -> object:
        return self.engine.multi_get(Family.RECORDS, [key])[0]

    @property
    def entries(self) -> list[bytes]:
        """The names of all tombstones."""
        return [name for name, _ in self.engine.scan(Family.TOMBSTONES, b"", None, 2_000)]


_PASS_US = 2_000_000


ALL = ("a1", "a2", "b1")


def ripe(held: Record = DEAD) -> Grave:
    return Grave(held).sees(*ALL).hears(B, *ALL).hears(C, *ALL)


def test_a_tombstone_goes_once_every_owner_s_floor_covers_it() -> None:
    node = ripe()
    assert not node.walk()
    assert node.reaping.reaped == 1


def test_a_record_with_a_live_version_stays() -> None:
    assert ripe(record(version("a2"), seen=context("a2", "b1"))).walk()
    assert ripe(record(tombstone("a2"), version("b1"), seen=context("a2", "b1"))).walk()


def test_an_owner_that_has_said_nothing_is_in_the_way() -> None:
    node = Grave().sees(*ALL).hears(B, *ALL)
    assert node.walk()
    assert node.reaping.proof.obstacles(KEY, DEAD) == [ReapBlocker(C, False, False, ())]


def test_a_floor_that_does_not_cover_the_dot_or_the_context_is_in_the_way() -> None:
    for names, lack in ((("a1", "b1"), MissingDots(1, 2, 1)), (("a1", "a2"), MissingDots(2, 1, 0))):
        node = Grave().sees(*ALL).hears(B, *ALL).hears(C, *names)
        assert node.walk()
        assert node.reaping.proof.obstacles(KEY, DEAD) == [ReapBlocker(C, True, True, (lack,))]


def test_this_node_s_own_floor_must_cover_it_too() -> None:
    node = Grave().sees("a1", "a2").hears(B, *ALL).hears(C, *ALL)
    assert node.walk()
    assert node.reaping.proof.obstacles(KEY, DEAD) == [
        ReapBlocker(ME, True, True, (MissingDots(2, 1, 0),))
    ]


def test_this_node_s_own_floors_are_looked_up_and_not_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A report has an entry for every life that has written in the partition."""
    node = ripe()
    monkeypatch.delattr(NodeClock, "report")
    assert not node.walk()


def test_an_owner_that_is_not_proven_is_in_the_way_whatever_it_says() -> None:
    assert Grave().sees(*ALL).hears(B, *ALL).hears(C, *ALL, is_proven=False).walk()
    node = ripe()
    node.replica.proving.doubt([node.partition])
    assert node.walk()


def test_the_last_word_of_an_owner_counts() -> None:
    assert ripe().hears(C, "a1").walk()


def test_other_owners_take_back_what_was_said() -> None:
    node = ripe()
    node.reaping.follow({node.partition})
    assert node.walk()


def test_what_was_said_holds_while_other_partitions_move() -> None:
    node = ripe()
    node.reaping.follow({Partition(node.partition ^ 1)})
    assert not node.walk()


def test_what_expired_goes_only_after_the_greatest_skew() -> None:
    node = ripe(record(version("a2", expires_ms=WALL_MS), seen=context("a2", "b1")))
    assert node.walk()
    node.wall_ms = WALL_MS + LIMITS.max_skew_ms - 1
    assert node.walk_again()
    node.wall_ms = WALL_MS + LIMITS.max_skew_ms
    assert not node.walk_again()


def test_a_tombstone_stays_until_its_stamp_is_over_by_every_clock_that_is_allowed() -> None:
    """Else a put by a clock that is behind would be older than what is remembered, and be lost."""
    node = ripe(record(tombstone("a2", ms=10_000), seen=context("a2", "b1")))
    node.wall_ms += 10_000 + LIMITS.max_skew_ms - 1
    assert node.walk()
    node.wall_ms += 1
    assert not node.walk_again()


def test_a_record_that_was_written_anew_since_the_slice_was_read_stays() -> None:
    node = ripe()
    slices = node.slices()
    alive = record(version("a3"), seen=context("a3", "b1"))
    node.hold(KEY, alive)
    node.take(*slices)
    assert node.held(KEY) == encode(KEY, alive)
    assert node.entries == []


def test_a_record_that_cannot_be_read_stays_and_is_tried_again() -> None:
    node = ripe()
    sound = node.held(KEY)
    assert isinstance(sound, bytes)
    batch = WriteBatch()
    batch.put(Family.RECORDS, KEY, b"\x01\x01damaged")
    node.engine.write(batch)
    assert node.walk()
    batch.put(Family.RECORDS, KEY, sound)
    node.engine.write(batch)
    assert not node.walk_again()


def test_what_nobody_keeps_anything_older_of_leaves_nothing() -> None:
    node = ripe()
    assert not node.walk()
    assert node.entries == []


def test_what_was_reaped_is_known_until_every_member_keeps_nothing_for_this_node() -> None:
    node = ripe()
    node.keeps = {B: True}  # C is silent
    assert not node.walk()
    for keeps in ({B: True}, {B: False}, {B: True, C: False}):
        assert node.entries == [KEY], "it was forgotten too early"
        node.keeps = keeps
        node.walk_again()
    assert node.entries == [KEY]
    assert node.reaping.forgetting.remembered == 1
    node.keeps = {B: False, C: False}
    node.walk_again()
    assert node.entries == []
    assert node.reaping.forgetting.remembered == 0


def test_what_a_member_was_asked_before_it_was_reaped_says_nothing_of_it() -> None:
    node = ripe()
    node.remember(node.replica.questions.last + 1)  # that of the walk which comes
    node.walk()
    assert node.entries == [KEY]
    node.walk_again()
    assert node.entries == []


def test_what_an_earlier_life_reaped_is_older_than_whatever_this_one_asks() -> None:
    node = ripe()
    node.remember(RequestIdAllocator(77).last)
    node.walk()
    assert node.entries == []


def test_an_answer_to_an_earlier_question_does_not_count() -> None:
    node = ripe()
    node.keeps = {}
    assert not node.walk()
    early = node.asked[0]
    node.walk_again()
    for member in (B, C):
        node.reaping.on_tell(member, RootsResponse(early.id, (), keeps_nothing=True))
    node.walk_again()
    assert node.entries == [KEY]


def test_the_graves_of_an_older_store_are_queued_and_reaped() -> None:
    """They stood under their keys, without an order of time."""
    node = ripe()
    (name,) = node.entries
    batch = WriteBatch()
    batch.delete(Family.TOMBSTONES, name)
    batch.put(Family.TOMBSTONES, KEY, due_at(name).to_bytes(8, "little"))
    node.engine.write(batch)
    assert node.walk()
    assert node.entries == [name]
    assert not node.walk_again()
    assert node.entries == []


def test_owners_are_asked_what_they_have_seen_of_what_is_due() -> None:
    node = Grave().sees(*ALL)
    told = NodeClock()
    for name in ALL:
        told.add(node.partition, dot(name))
    report = told.report(node.partition)
    node.answers = (RootResult(node.partition, RootComparison.DIFFER, True, report),)
    assert not node.walk()
    assert {line.partition for ask in node.asked for line in ask.lines} >= {node.partition}
    assert {line.digest for ask in node.asked for line in ask.lines} == {0}, "nothing is compared"


def test_nothing_is_asked_nor_read_where_nothing_is_due() -> None:
    node = ripe(record(version("a2", expires_ms=WALL_MS * 2), seen=context("a2", "b1")))
    node.walk()  # a life begins with looking at all
    node.asked.clear()
    assert node.walk_again()
    assert (node.asked, node.fetched) == ([], 0)


def test_what_waits_for_a_floor_is_not_read_again_before_that_has_risen() -> None:
    node = ripe().hears(C, "a1", "b1")
    for _ in range(3):
        assert node.walk_again()
    assert node.fetched == 1
    node.hears(C, *ALL)
    assert not node.walk_again()
    assert node.fetched == 2


def test_what_waits_for_a_silent_owner_is_not_read_at_all() -> None:
    node = Grave().sees(*ALL).hears(B, *ALL)
    assert node.walk()
    assert node.fetched == 0
    assert node.reaping.tombstones == 1
    assert not node.hears(C, *ALL).walk_again()
    assert node.reaping.tombstones == 0


def test_what_came_late_is_found_behind_what_was_looked_at() -> None:
    node = ripe()
    assert not node.walk()
    older = record(tombstone("a2", ms=LONG_AGO_MS - 5_000), seen=context("a2", "b1"))
    node.hold(KEY, older)
    assert not node.walk_again()


def test_nothing_is_reaped_while_others_do_not_confirm_this_node_s_clock() -> None:
    node, out = ripe(), Outbox()
    node.reaping.on_time(NOW, WALL_MS, out, is_allowed=False)
    assert out.peers == {}
    wakes_at = node.reaping.next_wake()
    assert wakes_at is not None
    assert wakes_at > NOW
    assert not node.walk()


def test_a_slice_is_judged_by_the_time_at_which_others_were_asked() -> None:
    """A clock may jump while it is being read."""
    node = ripe(record(version("a2", expires_ms=WALL_MS), seen=context("a2", "b1")))
    slices = node.slices()
    node.wall_ms += 86_400_000
    node.take(*slices)
    assert node.held(KEY) is not None


def test_all_owners_reap_what_was_over_at_the_same_time() -> None:
    """Else one has dropped what the other has not, and comparing them finds differences."""
    share_ms = LIMITS.exchange_interval_ms // 8
    for late_ms in (0, 1, share_ms - 1):
        node = ripe(record(tombstone("a2"), seen=context("a2", "b1")))
        node.wall_ms += LIMITS.max_skew_ms - share_ms + late_ms
        assert node.walk()
        node.wall_ms += share_ms
        assert not node.walk_again()


def test_partitions_take_turns_and_each_has_one_within_the_interval() -> None:
    node = ripe()
    assert not node.walk()  # a life begins with all of them
    node.hold(KEY, DEAD)
    found = []
    for _ in range(8):
        node.now = Instant(node.now + 1_000 * LIMITS.exchange_interval_ms // 8)
        node.wall_ms += LIMITS.exchange_interval_ms // 8
        found.append(node.walk())
    assert found == sorted(found, reverse=True)
    assert not found[-1]


def test_a_step_is_followed_at_once_or_after_a_rest_for_clients_unless_the_pass_is_late() -> None:
    interval_us = 1_000 * LIMITS.exchange_interval_ms
    for is_busy, took_us, rest_us in (
        (False, 5_000, 0),
        (True, 5_000, REST_TIMES * 5_000),
        (True, interval_us + 1, 0),
    ):
        node = ripe()
        node.is_busy = is_busy
        slices = node.slices()
        node.now = Instant(node.now + took_us)
        node.take(*slices)
        assert node.reaping.next_wake() == node.now + rest_us


def test_a_slice_that_was_cut_is_gone_on_with_behind_its_last_entry() -> None:
    """As where not all records of it go into one turn."""
    node = ripe()
    found = node.slices()
    while not any(each.pairs for each in found):
        node.take(*found)
        found = node.slices()
    at = next(at for at, each in enumerate(found) if each.pairs)
    found[at] = Scanned(found[at].id, found[at].pairs, is_cut=True)
    node.take(*found)
    assert node.held(KEY) is None
    assert (node.partition, None) in node.reaping._todo


def test_what_a_lost_owner_had_said_counts_no_more() -> None:
    """It may come back without its store."""
    node = ripe()
    node.reaping.proof.on_down(C)
    assert node.walk()
    assert not node.hears(C, *ALL).walk_again()
