"""Tests for which records the reaper removes, what blocks it, and which work it avoids."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.request_ids import RequestIdAllocator
from kvnode.core.constants import REST_TIMES
from kvnode.core.jobs.antientropy.exchange import shared
from kvnode.core.jobs.antientropy.responder import Holdings, PeerClocks
from kvnode.core.jobs.reaping import reaper
from kvnode.core.jobs.reaping.reaper import ReapBlocker, Reaper
from kvnode.core.keys import Partition, StorageKey, encode_key
from kvnode.core.messages.background import RootComparison, RootResult, RootsRequest, RootsResponse
from kvnode.core.messages.events import Instant, Outbox
from kvnode.core.replica.node_clock import MissingDots, NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import due_at, memory_of
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from tests.support.core.replica_tasks import ReplicaTaskRig
from tests.unit.core.builders import (
    KEY,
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


class Grave(ReplicaTaskRig):
    """Node 1, with one stored record and the node clocks that its peers have reported."""

    def __init__(self, held: Record = DEAD) -> None:
        self.node_clock = NodeClock()
        super().__init__(Replica(ME, 9, TOPOLOGY, HybridClock(max_skew_ms=60_000), self.node_clock))
        self.reaping = Reaper(self.runner, self.replica, Holdings.of(self.replica), LIMITS)
        self.reaping.restart()
        self.partition = self.replica.trees.partition_of(KEY)
        self.hold(KEY, held)
        self.keeps: dict[int, bool] = {B: False, C: False}
        """The members that respond, and whether each has hints for this node."""
        self.epoch = TOPOLOGY.epoch
        """The epoch that the members report."""
        self.answers: tuple[RootResult, ...] = ()
        self.asked: list[tuple[int, RootsRequest]] = []

    def hold(self, key: StorageKey, state: Record) -> None:
        self.begin(key)
        self.replica.store(key, state, was_open=False)
        self.end()

    def sees(self, *names: str) -> Grave:
        for name in names:
            self.node_clock.add(self.partition, dot(name))
        return self

    def receives(self, node: int, *names: str, is_proven: bool = True) -> Grave:
        reported = NodeClock()
        for name in names:
            reported.add(self.partition, dot(name))
        view = shared(TOPOLOGY, ME, node, self.partition)
        assert view is not None
        self.reaping.proof.on_report(
            node, view.partition, PeerClocks(reported.report(self.partition), is_proven)
        )
        return self

    def walk_again(self) -> bool:
        """Advance time by one interval and run a pass."""
        self.now = Instant(self.now + 1_000 * LIMITS.exchange_interval_ms)
        return self.walk()

    def walk(self) -> bool:
        """Run one pass, and return whether the record still exists."""
        self.run(_PASS_US)
        return self.held(KEY) is not None

    def turn(self) -> Outbox:
        """Run one turn, and answer its requests."""
        out = super().turn()
        for member, requests in out.peers.items():
            for request in requests:
                self.asked.append((member, request))
                if member in self.keeps:
                    is_clean = not self.keeps[member]
                    response = RootsResponse(request.id, self.answers, is_clean, self.epoch)
                    self.runner.on_response(member, response)
        return out

    def run_until_fetch(self) -> None:
        """Run until the reaper has scanned due entries, and waits for their records."""
        for _ in range(100):
            if any(event.keys for event in self.turn().resumes):
                return
        raise AssertionError("the reaper fetches nothing")

    def remember(self, question: int) -> None:
        """Replace the record with a note that it was reaped after the request with this id."""
        batch = WriteBatch()
        batch.delete(Family.RECORDS, KEY)
        batch.delete(Family.TOMBSTONES, self.entries[0])
        batch.put(Family.TOMBSTONES, KEY, memory_of(DEAD, question))
        self.engine.write(batch)

    def held(self, key: StorageKey) -> object:
        return self.engine.multi_get(Family.RECORDS, [key])[0]

    @property
    def entries(self) -> list[bytes]:
        """The keys of all entries in the tombstone index."""
        return [name for name, _ in self.engine.scan(Family.TOMBSTONES, b"", None, 2_000)]


_PASS_US = 2_000_000


ALL = ("a1", "a2", "b1")


def ripe(held: Record = DEAD) -> Grave:
    return Grave(held).sees(*ALL).receives(B, *ALL).receives(C, *ALL)


def test_tombstone_is_reaped_once_every_replicas_node_clock_covers_it() -> None:
    node = ripe()
    assert not node.walk()
    assert node.reaping.reaped == 1


def test_record_with_a_live_version_is_not_reaped() -> None:
    assert ripe(record(version("a2"), seen=context("a2", "b1"))).walk()
    assert ripe(record(tombstone("a2"), version("b1"), seen=context("a2", "b1"))).walk()


def test_replica_that_has_not_reported_blocks_reaping() -> None:
    node = Grave().sees(*ALL).receives(B, *ALL)
    assert node.walk()
    assert node.reaping.proof.obstacles(KEY, DEAD) == [ReapBlocker(C, False, False, ())]


def test_node_clock_that_misses_the_dot_or_the_context_blocks_reaping() -> None:
    for names, lack in ((("a1", "b1"), MissingDots(1, 2, 1)), (("a1", "a2"), MissingDots(2, 1, 0))):
        node = Grave().sees(*ALL).receives(B, *ALL).receives(C, *names)
        assert node.walk()
        assert node.reaping.proof.obstacles(KEY, DEAD) == [ReapBlocker(C, True, True, (lack,))]


def test_local_node_clock_must_also_cover_the_tombstone() -> None:
    node = Grave().sees("a1", "a2").receives(B, *ALL).receives(C, *ALL)
    assert node.walk()
    assert node.reaping.proof.obstacles(KEY, DEAD) == [
        ReapBlocker(ME, True, True, (MissingDots(2, 1, 0),))
    ]


def test_local_node_clock_is_checked_without_building_a_report(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A report is large: it has an entry for every incarnation that wrote in the partition."""
    node = ripe()
    monkeypatch.delattr(NodeClock, "report")
    assert not node.walk()


def test_unproven_replica_blocks_reaping_regardless_of_its_report() -> None:
    assert Grave().sees(*ALL).receives(B, *ALL).receives(C, *ALL, is_proven=False).walk()
    node = ripe()
    node.replica.proofs.mark_unproven([node.partition])
    assert node.walk()


def test_latest_report_of_a_replica_replaces_earlier_ones() -> None:
    assert ripe().receives(C, "a1").walk()


def test_replica_change_discards_the_partitions_reports() -> None:
    node = ripe()
    node.reaping.on_topology({node.partition})
    assert node.walk()


def test_reports_stay_valid_while_other_partitions_move() -> None:
    node = ripe()
    node.reaping.on_topology({Partition(node.partition ^ 1)})
    assert not node.walk()


def test_expired_value_is_reaped_only_after_the_maximum_clock_skew() -> None:
    node = ripe(record(version("a2", expires_ms=WALL_MS), seen=context("a2", "b1")))
    assert node.walk()
    node.wall_ms = WALL_MS + LIMITS.max_skew_ms - 1
    assert node.walk_again()
    node.wall_ms = WALL_MS + LIMITS.max_skew_ms
    assert not node.walk_again()


def test_tombstone_is_reaped_only_once_it_is_older_than_the_maximum_clock_skew() -> None:
    """Otherwise a put from a slow clock would be older than the reaped delete, and be lost."""
    node = ripe(record(tombstone("a2", ms=10_000), seen=context("a2", "b1")))
    node.wall_ms += 10_000 + LIMITS.max_skew_ms - 1
    assert node.walk()
    node.wall_ms += 1
    assert not node.walk_again()


def test_record_rewritten_since_the_scan_is_not_reaped() -> None:
    node = ripe()
    node.run_until_fetch()
    alive = record(version("a3"), seen=context("a3", "b1"))
    node.hold(KEY, alive)
    node.run()
    assert node.held(KEY) == encode(KEY, alive)
    assert node.entries == []


def test_unreadable_record_is_kept_and_retried() -> None:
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


def test_reaping_leaves_no_index_entry_if_no_member_has_hints() -> None:
    node = ripe()
    assert not node.walk()
    assert node.entries == []


def test_reaped_record_is_remembered_until_no_member_has_hints_for_this_node() -> None:
    node = ripe()
    node.keeps = {B: True}  # C does not respond.
    assert not node.walk()
    for keeps in ({B: True}, {B: False}, {B: True, C: False}):
        assert node.entries == [KEY], "it was forgotten too early"
        node.keeps = keeps
        node.walk_again()
    assert node.entries == [KEY]
    assert node.reaping.expiry.remembered == 1
    node.keeps = {B: False, C: False}
    node.walk_again()
    assert node.entries == []
    assert node.reaping.expiry.remembered == 0


def test_reaped_record_is_remembered_while_a_member_has_another_topology() -> None:
    """That member may not know yet that its records of the partition are leftover copies."""
    node = ripe()
    node.epoch -= 1
    assert not node.walk()
    node.walk_again()
    assert node.entries == [KEY]
    node.epoch += 1
    node.walk_again()
    assert node.entries == []


def test_hint_check_sent_before_the_reap_does_not_expire_the_reaped_record() -> None:
    node = ripe()
    node.remember(node.replica.request_ids.last + 1)  # the request id of the next pass
    node.walk()
    assert node.entries == [KEY]
    node.walk_again()
    assert node.entries == []


def test_record_reaped_by_an_earlier_incarnation_predates_all_new_requests() -> None:
    node = ripe()
    node.remember(RequestIdAllocator(77).last)
    node.walk()
    assert node.entries == []


@pytest.mark.parametrize("is_superseded", [False, True])
def test_late_response_counts_only_until_the_next_request(is_superseded: bool) -> None:
    node = ripe()
    node.keeps = {}
    assert not node.walk()
    early = [*node.asked]
    if is_superseded:
        node.walk_again()
    for member, request in early:
        node.runner.on_response(member, RootsResponse(request.id, (), True, node.epoch))
    node.run()
    assert node.reaping.hint_holders() == ([B, C] if is_superseded else [])
    node.walk_again()
    assert node.entries == [KEY]


def test_tombstone_entries_in_the_old_format_are_migrated_and_reaped() -> None:
    """The old format indexed tombstones by key, not by due time."""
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


def test_node_clocks_are_requested_for_partitions_with_due_tombstones() -> None:
    node = Grave().sees(*ALL)
    reported = NodeClock()
    for name in ALL:
        reported.add(node.partition, dot(name))
    report = reported.report(node.partition)
    node.answers = (RootResult(node.partition, RootComparison.DIFFER, True, report),)
    assert not node.walk()
    assert {line.partition for _, request in node.asked for line in request.lines} >= {
        node.partition
    }
    assert {line.digest for _, request in node.asked for line in request.lines} == {0}, (
        "nothing is compared"
    )


def test_reaper_sends_and_reads_nothing_if_nothing_is_due() -> None:
    node = ripe(record(version("a2", expires_ms=WALL_MS * 2), seen=context("a2", "b1")))
    node.walk()  # The first pass after a start checks every partition.
    node.asked.clear()
    assert node.walk_again()
    assert (node.asked, node.fetched) == ([], 0)


def test_blocked_tombstone_is_not_reread_until_the_blocking_node_clock_advances() -> None:
    node = ripe().receives(C, "a1", "b1")
    for _ in range(3):
        assert node.walk_again()
    assert node.fetched == 1
    node.receives(C, *ALL)
    assert not node.walk_again()
    assert node.fetched == 2


def test_tombstone_is_not_read_while_a_replica_has_not_reported() -> None:
    node = Grave().sees(*ALL).receives(B, *ALL)
    assert node.walk()
    assert node.fetched == 0
    assert node.reaping.tombstones == 1
    assert not node.receives(C, *ALL).walk_again()
    assert node.reaping.tombstones == 0


def test_late_tombstone_with_an_earlier_due_time_is_still_found() -> None:
    node = ripe()
    assert not node.walk()
    older = record(tombstone("a2", ms=LONG_AGO_MS - 5_000), seen=context("a2", "b1"))
    node.hold(KEY, older)
    assert not node.walk_again()


def test_nothing_is_reaped_until_peers_confirm_the_local_clock() -> None:
    node = ripe()
    node.flags["is_time_sure"] = False
    assert node.walk()
    assert node.asked == []
    node.flags.clear()
    assert not node.walk()


def test_pass_stops_while_the_local_clock_is_not_confirmed() -> None:
    node = ripe()
    while not node.asked:
        node.turn()
    node.flags["is_time_sure"] = False
    assert node.walk()
    node.flags.clear()
    assert not node.walk()


def test_expiry_is_judged_by_the_time_at_which_the_peers_were_queried() -> None:
    """The clock may jump during a pass."""
    node = ripe(record(version("a2", expires_ms=WALL_MS), seen=context("a2", "b1")))
    while not node.asked:
        node.turn()
    node.wall_ms += 86_400_000
    node.run()
    assert node.held(KEY) is not None


def test_all_replicas_use_the_same_rounded_cutoff_time() -> None:
    """Otherwise replicas would reap at different times, and anti-entropy would find differences."""
    share_ms = LIMITS.exchange_interval_ms // 8
    for late_ms in (0, 1, share_ms - 1):
        node = ripe(record(tombstone("a2"), seen=context("a2", "b1")))
        node.wall_ms += LIMITS.max_skew_ms - share_ms + late_ms
        assert node.walk()
        node.wall_ms += share_ms
        assert not node.walk_again()


def test_partitions_are_staggered_and_each_is_visited_within_the_interval() -> None:
    node = ripe()
    assert not node.walk()  # The first pass after a start visits every partition.
    node.hold(KEY, DEAD)
    found = []
    for _ in range(8):
        node.now = Instant(node.now + 1_000 * LIMITS.exchange_interval_ms // 8)
        node.wall_ms += LIMITS.exchange_interval_ms // 8
        found.append(node.walk())
    assert found == sorted(found, reverse=True)
    assert not found[-1]


def test_reaper_pauses_between_steps_only_under_client_load_and_when_not_behind() -> None:
    interval_us = 1_000 * LIMITS.exchange_interval_ms
    for is_busy, took_us, rest_us in (
        (False, 5_000, 0),
        (True, 5_000, REST_TIMES * 5_000),
        (True, interval_us + 1, 0),
    ):
        node = ripe()
        node.flags["is_busy"] = is_busy
        node.run_until_fetch()
        node.now = Instant(node.now + took_us)
        node.run()
        if rest_us:
            assert node.runner.due_at == node.now + rest_us
        # The traces of all partitions are examined at the end of the first pass.
        assert bool(node.replica.tombstones.remembered) == bool(rest_us)


def test_all_due_records_are_reaped_although_pages_and_fetches_are_short(monkeypatch) -> None:
    """A fetch is cut short if its records do not all fit into one turn."""
    monkeypatch.setattr(reaper, "_SLICE", 3)
    node = ripe()
    names = (encode_key("default", b"%d" % number) for number in range(200))
    keys = [key for key in names if node.replica.trees.partition_of(key) == node.partition]
    assert len(keys) > 6
    for key in keys:
        node.hold(key, record(tombstone("a2", ms=LONG_AGO_MS, key=key), seen=context("a2", "b1")))
    node.run_until_fetch()
    node.resumes = [replace(event, keys=event.keys[:1]) for event in node.resumes]
    node.turn()
    assert node.reaping.reaped == 1
    node.run()
    assert (node.reaping.reaped, node.entries) == (len(keys) + 1, [])


def test_report_of_a_replica_that_went_down_is_discarded() -> None:
    """The replica may return without its data."""
    node = ripe()
    node.reaping.proof.on_down(C)
    assert node.walk()
    assert not node.receives(C, *ALL).walk_again()
