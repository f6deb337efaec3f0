"""Tests for which conflicts three replicas settle, and that settling loses no data."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.background_messages import (
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.batch import Family
from kvnode.core.constants import LOGGED_MS_LEAST, SETTLING_KEYS_MAX
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages import Outbox, ReplicaWrite, Scanned
from kvnode.core.ring.topology import DroppedKeyspace, Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.merge import sync
from tests.support.core.services import tick
from tests.support.settlers import A_WALK_US, Frame, Settlers
from tests.unit.core.builders import KEY, SECOND_US, dot, record, tombstone, version

A1, B1 = version("a1", b"won", ms=1), version("b1", b"lost", ms=2)
FIRST, SECOND, THIRD = Settlers().numbers
BOTH = record(A1, B1, votes=((FIRST, "a1"), (SECOND, "a1"), (THIRD, "b1")))
A_WHILE_US = 4 * SECOND_US


def asked(settlers: Settlers, kind: type) -> list[Frame]:
    return [frame for frame in settlers.seen if isinstance(frame[2], kind)]


def settled(settlers: Settlers) -> bool:
    return settlers.values() == [[b"won"]] * 3


def logs(settlers: Settlers) -> list[int]:
    return [len(owner.log()) for owner in settlers.owners.values()]


# ---- conflicts that are settled ------------------------------------------------------------------


def test_conflict_identical_on_all_replicas_is_logged_everywhere_then_pruned() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    assert settled(settlers)
    assert logs(settlers) == [1, 1, 1]
    for owner in settlers.owners.values():
        (entry,) = owner.log()
        assert (entry.winner, entry.loser.versions) == (dot("a1"), (B1,))
        assert entry.rule == "most votes: 2 to 1"
        assert owner.held().context == BOTH.context
        assert owner.family(Family.CONFLICTS) == []
        assert (owner.replica.conflicts.open, owner.replica.conflicts.entries) == (0, 1)
    assert settlers.settler.settling.settled == 1


def test_all_replicas_log_the_entry_with_the_same_time() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    assert len({owner.log()[0].time_ms for owner in settlers.owners.values()}) == 1


def test_only_the_first_replica_settles() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    assert {source for source, _, _ in asked(settlers, StateRequest)} == {FIRST}


def test_conflict_is_not_settled_before_the_settle_delay() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    settlers.run(SECOND_US * 9 // 10)
    assert len(asked(settlers, StateRequest)) == 3
    assert not asked(settlers, LogLosers)


def test_two_concurrent_checks_of_a_conflict_do_not_satisfy_the_settle_delay() -> None:
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], StateResponse) and frame[0] != FIRST
    settlers.hold(BOTH)
    settlers.run(SECOND_US * 6 // 10)
    assert settlers.settler.settling.in_flight == 2
    settlers.release()
    assert not asked(settlers, LogLosers)
    assert settlers.settler.settling.in_flight == 0


def test_late_vote_restarts_the_settle_delay() -> None:
    settlers = Settlers()
    settlers.hold(record(A1, B1, votes=((FIRST, "a1"),)))
    settlers.run(SECOND_US * 9 // 10)
    settlers.hold(BOTH)
    settlers.run(SECOND_US * 9 // 10)
    assert not asked(settlers, LogLosers)
    settlers.run(A_WHILE_US)
    assert settled(settlers)


def test_replicas_that_differ_in_versions_or_votes_are_repaired_before_settling() -> None:
    settlers = Settlers()
    settlers.hold(record(A1, B1, votes=((FIRST, "a1"),)), FIRST)
    settlers.hold(record(A1, B1, votes=((SECOND, "a1"),)), SECOND)
    settlers.hold(record(B1, votes=((THIRD, "b1"),)), THIRD)
    settlers.run(SECOND_US * 9 // 10)
    assert [owner.held() for owner in settlers.owners.values()] == [BOTH] * 3
    settlers.run(A_WHILE_US)
    assert settled(settlers)


def test_sibling_superseded_on_one_replica_ends_the_conflict_without_logging() -> None:
    settlers = Settlers()
    settlers.hold(BOTH, FIRST, SECOND)
    settlers.hold(record(A1, seen=BOTH.context, votes=((FIRST, "a1"),)), THIRD)
    settlers.run(A_WHILE_US)
    assert settled(settlers)
    assert logs(settlers) == [0, 0, 0]


def test_tombstone_can_win_or_lose_a_conflict() -> None:
    for kept, lost in ((tombstone("a1", ms=1), B1), (A1, tombstone("b1", ms=2))):
        settlers = Settlers()
        settlers.hold(record(kept, lost, votes=((FIRST, "a1"), (SECOND, "a1"))))
        settlers.run(A_WHILE_US)
        assert [o.held().versions for o in settlers.owners.values()] == [(kept,)] * 3
        assert [o.log()[0].loser.versions for o in settlers.owners.values()] == [(lost,)] * 3


def test_many_conflicts_are_settled_within_the_window_and_the_rate() -> None:
    settlers = Settlers(Limits(settle_after_ms=1_000, settle_window=4, settle_keys_per_s=100))
    mine = keys_of_the_settler(settlers)[:80]
    for count, key in enumerate(mine, start=1):
        settlers.hold(conflict_of(key, count), key=key)
    settlers.run(SECOND_US)
    assert len({f[2].key for f in asked(settlers, StateRequest)}) <= 110
    assert settlers.settler.settling.in_flight <= 4
    settlers.run(8 * SECOND_US)
    assert settlers.settler.replica.conflicts.open == 0
    assert settlers.settler.replica.conflicts.entries == len(mine)


def test_rate_limited_settler_does_not_busy_poll() -> None:
    settlers = Settlers(Limits(settle_after_ms=100, settle_keys_per_s=1))
    for count, key in enumerate(keys_of_the_settler(settlers)[:20], start=1):
        settlers.hold(conflict_of(key, count), key=key)
    settlers.run(3 * SECOND_US)
    settling, wakes = settlers.settler.settling, 0
    end_us = settlers.now + 2 * SECOND_US
    while (at := settling.next_wake()) < end_us:
        settlers.now = at
        settlers.tick(settlers.settler)
        settlers.deliver()
        wakes += 1
    assert 1 <= wakes <= 20


def conflict_of(key: StorageKey, count: int) -> Record:
    """Return a conflict whose dots no other key has."""
    one, other = version(f"a{count}", b"x", 1, key=key), version(f"b{count}", b"y", 2, key=key)
    return record(one, other)


def keys_of_the_settler(settlers: Settlers) -> list[StorageKey]:
    bits, rows = settlers.members.partition_bits, settlers.members.owner_numbers
    keys = [encode_key("default", b"%d" % number) for number in range(400)]
    return [key for key in keys if rows[partition_of_key(key, bits)][0] == FIRST]


# ---- conflicts that are not settled --------------------------------------------------------------


def test_keyspace_that_keeps_siblings_is_never_checked_or_settled() -> None:
    settlers = Settlers()
    key = encode_key("siblings", b"k")
    settlers.hold(record(version("a1", key=key), version("b1", key=key)), key=key)
    settlers.run(A_WHILE_US)
    assert settlers.seen == []
    assert settlers.settler.replica.conflicts.open == 1


def test_siblings_with_equal_values_are_not_a_conflict() -> None:
    settlers = Settlers()
    settlers.hold(record(version("a1", b"x", 1), version("b1", b"x", 2)))
    settlers.run(A_WHILE_US)
    assert settlers.seen == []


def test_settler_sends_no_requests_while_a_replica_is_down() -> None:
    settlers = Settlers()
    settlers.settler.absent.add(THIRD)
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    assert settlers.seen == []


def test_conflict_stays_open_while_a_replica_is_unproven() -> None:
    for doubtful in (FIRST, SECOND, THIRD):
        settlers = Settlers()
        settlers.hold(BOTH)
        replica = settlers.owners[doubtful].replica
        replica.mark_unproven(replica.proofs.owned())
        settlers.run(A_WHILE_US)
        assert not asked(settlers, LogLosers)
        assert settlers.settler.settling.in_flight == 0


def test_node_with_clock_skew_neither_settles_nor_purges() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    for _ in range(10):
        settlers.now = type(settlers.now)(settlers.now + A_WALK_US)
        settlers.tick(settlers.settler, is_allowed=False)
        settlers.deliver()
    assert settlers.seen == []


def test_node_with_clock_skew_does_not_busy_poll() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    assert settlers.settler.replica.conflicts.entries == 1
    settlers.now = type(settlers.now)(settlers.now + 120 * SECOND_US)  # a purge is due
    settlers.tick(settlers.settler, is_allowed=False)
    assert settlers.settler.settling.next_wake() >= settlers.now + SECOND_US // 2


def test_idle_settler_recounts_conflicts_only_once_a_minute() -> None:
    settlers = Settlers()
    settlers.run(SECOND_US // 2)
    assert settlers.settler.settling.next_wake() >= settlers.now + 59 * SECOND_US
    settlers.settler.replica.conflicts.open = 3  # a wrong count, as after corruption
    settlers.settler.replica.conflicts.changes += 1
    settlers.run(61 * SECOND_US)
    assert settlers.settler.replica.conflicts.open == 0


def test_a_conflict_that_was_not_counted_is_found_within_a_minute() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    for owner in settlers.owners.values():
        owner.replica.conflicts.open = 0
    settlers.run(70 * SECOND_US)
    assert settled(settlers)
    assert [o.replica.conflicts.open for o in settlers.owners.values()] == [0, 0, 0]


def test_settlement_is_abandoned_if_its_keyspace_is_dropped() -> None:
    """The node applies the topology between two turns, but the settler only in the next turn."""
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], StateResponse)
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    settler = settlers.settler
    assert settler.settling.in_flight > 0
    kept = [each for each in settlers.members.keyspaces if each.name != "default"]
    gone = (DroppedKeyspace("default", 3, 2),)
    settler.replica.follow(replace(settlers.members, epoch=2, keyspaces=tuple(kept), dropped=gone))
    settlers.release()
    assert settler.settling.in_flight == 0


def test_purge_does_not_count_entries_that_were_removed_concurrently() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    settler, log = settlers.settler, settlers.settler.replica.conflicts
    settlers.wall_ms += settlers.limits.conflict_log_ms + 1
    settlers.now = type(settlers.now)(settlers.now + 120 * SECOND_US)  # a purge is due
    out = settler.turn(
        lambda out: settler.settling.on_time(
            tick(settlers.now, out, settlers.wall_ms, is_busy=False)
        ),
        settlers.wall_ms,
    )
    (scan,) = [scan for scan in out.scans if scan.family is Family.CONFLICT_LOG]
    ((name, data),) = settler.family(Family.CONFLICT_LOG)
    settler.turn(lambda _: log.remove(settler.replica.batch, name, data), settlers.wall_ms)
    settler.turn(
        lambda _: settler.settling.on_scanned(Scanned(scan.id, [(name, data)]), tick(settlers.now)),
        settlers.wall_ms,
    )
    assert (log.entries, log.bytes) == (0, 0)


# ---- failures ------------------------------------------------------------------------------------


def test_nothing_is_pruned_before_w_replicas_have_logged() -> None:
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], LoggedResponse) and frame[0] != FIRST
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    assert asked(settlers, LogLosers)
    assert not asked(settlers, Prune)
    assert all(owner.held() == BOTH for owner in settlers.owners.values())
    settlers.deliver_one(settlers.held[0])
    settlers.deliver()
    assert settled(settlers)


@pytest.mark.parametrize(
    "kind", [StateRequest, StateResponse, LogLosers, LoggedResponse, Prune, PrunedResponse]
)
def test_settlement_recovers_from_any_lost_message_in_a_later_pass(kind: type) -> None:
    settlers = Settlers()
    lost: list[Frame] = []

    def loses(frame: Frame) -> bool:
        if isinstance(frame[2], kind) and len(lost) < 3:
            lost.append(frame)
            return True
        return False

    settlers.holds = loses
    settlers.hold(BOTH)
    settlers.run(25 * SECOND_US)
    joined = [owner.held() for owner in settlers.owners.values()]
    assert sync(sync(*joined[:2]), joined[2]).versions == (A1,)
    assert sum(count > 0 for count in logs(settlers)) >= 2
    assert len(lost) == 3


def test_retried_settlement_logs_nothing_twice() -> None:
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], LoggedResponse)
    settlers.hold(BOTH)
    settlers.run(40 * SECOND_US)
    assert len(asked(settlers, LogLosers)) > 3
    assert logs(settlers) == [1, 1, 1]
    assert [o.replica.conflicts.entries for o in settlers.owners.values()] == [1, 1, 1]


def test_full_conflict_log_leaves_the_conflict_open() -> None:
    settlers = Settlers(Limits(settle_after_ms=1_000, conflict_log_bytes=10))
    settlers.hold(BOTH)
    settlers.run(A_WHILE_US)
    assert asked(settlers, LogLosers)
    assert all(owner.held() == BOTH for owner in settlers.owners.values())


def test_record_that_changed_before_the_prune_arrived_is_not_pruned() -> None:
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], Prune) and frame[1] != FIRST
    settlers.hold(BOTH)
    settlers.run(2 * SECOND_US)
    newer = record(B1, version("c1", b"new", 3), votes=((SECOND, "c1"),))
    over_a = newer._replace(context=record(A1, B1, version("c1")).context)
    settlers.hold(over_a, SECOND)
    settlers.release()
    assert [v.value for v in settlers.owners[SECOND].held().versions] == [b"lost", b"new"]


def test_replica_refuses_stale_log_and_prune_requests_after_restart_or_topology_change() -> None:
    def restart(settlers: Settlers) -> None:
        settlers.owners[THIRD].begin()

    def learn(settlers: Settlers) -> None:
        settlers.move(THIRD)

    for happens in (restart, learn):
        for kind in (LogLosers, Prune):
            settlers = Settlers()
            settlers.holds = lambda f, kind=kind: isinstance(f[2], kind) and f[1] == THIRD  # type: ignore[misc]
            settlers.hold(BOTH)
            settlers.run(2 * SECOND_US)
            happens(settlers)
            before = settlers.owners[THIRD].store.copy()
            settlers.release()
            assert settlers.owners[THIRD].store == before


def test_replica_change_restarts_the_settlement() -> None:
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], LoggedResponse)
    settlers.hold(BOTH)
    settlers.run(2 * SECOND_US)
    assert settlers.settler.settling.in_flight == 1
    settlers.move(*settlers.numbers)
    assert settlers.settler.settling.in_flight == 0
    settlers.release()
    assert not asked(settlers, Prune)
    settlers.run(A_WHILE_US)
    assert settled(settlers)


def test_settling_continues_while_other_partitions_move() -> None:
    """Otherwise no conflict would be settled while the cluster is rebalancing."""
    settlers = Settlers()
    settlers.hold(BOTH)
    for epoch in range(2, 200):
        newer = replace(settlers.members, epoch=epoch)
        settlers.install_topology(newer, frozenset(), *settlers.numbers)
        settlers.run(SECOND_US // 10)
    assert settled(settlers)


def test_conflict_in_a_moving_partition_is_not_settled() -> None:
    settlers = Settlers()
    settlers.hold(BOTH)
    partition = partition_of_key(KEY, settlers.members.partition_bits)
    row = settlers.members.owner_numbers[partition]
    moving = Transfer(partition, row, TransferStage.HANDING_OVER, since=2)
    settlers.move(*settlers.numbers, transfers=[moving])
    settlers.run(A_WHILE_US)
    assert not settled(settlers)
    assert not asked(settlers, StateRequest)


def test_losing_a_replica_aborts_its_settlements() -> None:
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], LoggedResponse)
    settlers.hold(BOTH)
    settlers.run(2 * SECOND_US)
    settlers.settler.settling.on_down(SECOND, tick())
    settlers.release()
    assert not asked(settlers, Prune)


def test_responses_from_non_replicas_or_for_other_conflicts_are_ignored() -> None:
    settlers = Settlers()
    settlers.holds = lambda frame: isinstance(frame[2], LoggedResponse)
    settlers.hold(BOTH)
    settlers.run(2 * SECOND_US)
    settling, number = settlers.settler.settling, settlers.held[0][2].id
    for sender, response in (
        (9, LoggedResponse(number, True)),
        (SECOND, LoggedResponse(number + 1, True)),
    ):
        for _ in range(3):
            settling.on_response(sender, response, tick(settlers.now, wall_ms=settlers.wall_ms))
    out = Outbox()
    for _ in range(3):  # the same replica three times
        settling.on_response(
            SECOND, LoggedResponse(number, True), tick(settlers.now, out, settlers.wall_ms)
        )
    assert out.peers == {}


def test_dot_with_two_payloads_is_neither_repaired_nor_settled() -> None:
    settlers = Settlers()
    settlers.hold(BOTH, FIRST, SECOND)
    settlers.hold(record(A1, version("b1", b"other", 2)), THIRD)
    repairs: list[Frame] = []

    def holds(frame: Frame) -> bool:
        if isinstance(frame[2], ReplicaWrite):
            repairs.append(frame)
        return False

    settlers.holds = holds
    settlers.run(A_WHILE_US)
    assert repairs == []
    assert not asked(settlers, LogLosers)


def test_number_of_keys_waiting_to_be_settled_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    assert SETTLING_KEYS_MAX > 2
    monkeypatch.setattr("kvnode.core.conflicts.settler.SETTLING_KEYS_MAX", 2)
    settlers = Settlers()
    for count, key in enumerate(keys_of_the_settler(settlers)[:5], start=1):
        settlers.hold(conflict_of(key, count), key=key)
    settlers.run(SECOND_US // 2)
    assert len(settlers.settler.settling._agreed) == 2
    settlers.run(20 * SECOND_US)
    assert settlers.settler.replica.conflicts.open == 0
    assert settlers.settler.replica.conflicts.entries == 5


# ---- purging ------------------------------------------------------------------------------------


def test_nearly_full_log_purges_its_oldest_entries_after_an_hour() -> None:
    settlers = Settlers(Limits(settle_after_ms=1_000, conflict_log_bytes=200))
    settlers.hold(BOTH)
    settlers.run(150 * SECOND_US)
    assert logs(settlers) == [1, 1, 1]
    assert settlers.settler.replica.conflicts.is_nearly_full
    settlers.wall_ms += LOGGED_MS_LEAST
    settlers.run(70 * SECOND_US)
    assert logs(settlers) == [0, 0, 0]


def test_log_entries_are_purged_in_slices_after_their_retention_period() -> None:
    settlers = Settlers(Limits(settle_after_ms=1_000, conflict_log_ms=60_000))
    settlers.hold(BOTH)
    settlers.run(50 * SECOND_US)
    assert logs(settlers) == [1, 1, 1]
    settlers.run(140 * SECOND_US)
    assert logs(settlers) == [0, 0, 0]
    assert [o.replica.conflicts.entries for o in settlers.owners.values()] == [0, 0, 0]
