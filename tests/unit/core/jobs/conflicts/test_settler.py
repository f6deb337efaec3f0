"""Tests for which conflicts three replicas settle, and that settling loses no data."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import LOGGED_MS_LEAST, SETTLING_KEYS_MAX
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.messages.background import (
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.messages.events import PeerClock, ReplicaWrite
from kvnode.core.ring.topology import DroppedKeyspace, Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.merge import sync
from kvproto.formats.mergeable import mergeable_id
from tests.support.core.cluster import Cluster, Envelope
from tests.support.core.conflicts import merge_into
from tests.unit.core.builders import KEY, SECOND_US, dot, record, tombstone, topology, version

A1, B1 = version("a1", b"won", ms=1), version("b1", b"lost", ms=2)
PARTITION = partition_of_key(KEY, topology().partition_bits)
FIRST, SECOND, THIRD = topology().owner_numbers[PARTITION]
BOTH = record(A1, B1, votes=((FIRST, "a1"), (SECOND, "a1"), (THIRD, "b1")))
A_WHILE_S = 4


def settling_cluster(limits: Limits | None = None) -> Cluster:
    """Return three nodes that run only the settling job, and are ready for their next pass."""
    limits = limits or Limits(settle_after_ms=1_000)
    cluster = Cluster(3, limits, jobs=[JobName.SETTLING], is_connected=False)
    for number in cluster.hosts:
        cluster.connect(number)
    cluster.advance(0.5)
    cluster.sent.clear()
    return cluster


def merge(cluster: Cluster, state: Record, *numbers: int, key: StorageKey = KEY) -> None:
    """Merge a record into these replicas, by default into all."""
    for number in numbers or cluster.hosts:
        merge_into(cluster[number], state, key)
        cluster.turn(number)


def move(cluster: Cluster, *numbers: int, transfers=()) -> None:
    """Install a topology that swaps the key's last two replicas, by default on all nodes."""
    rows = list(cluster.topology.owner_numbers)
    rows[PARTITION] = (FIRST, THIRD, SECOND)
    newer = replace(cluster.topology, epoch=2, owner_numbers=tuple(rows), transfers=(*transfers,))
    cluster.install(newer, *numbers)


def skew(cluster: Cluster) -> None:
    """Let the first replica find that its clock is an hour behind those of its peers."""
    later_ms = cluster.wall_ms + 3_600_000
    cluster.turn(FIRST, *(PeerClock(peer, later_ms, cluster.now) for peer in (SECOND, THIRD)))


def asked(cluster: Cluster, kind: type) -> list[Envelope]:
    return [frame for frame in cluster.sent if isinstance(frame[2], kind)]


def settled(cluster: Cluster) -> bool:
    return [[v.value for v in o.record().versions] for o in cluster.hosts.values()] == [
        [b"won"]
    ] * 3


def logs(cluster: Cluster) -> list[int]:
    return [len(owner.conflict_log()) for owner in cluster.hosts.values()]


# ---- conflicts that are settled ------------------------------------------------------------------


def test_conflict_identical_on_all_replicas_is_logged_everywhere_then_pruned() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    assert settled(cluster)
    assert logs(cluster) == [1, 1, 1]
    for owner in cluster.hosts.values():
        (entry,) = owner.conflict_log()
        assert (entry.winner, entry.loser.versions) == (dot("a1"), (B1,))
        assert entry.rule == "most votes: 2 to 1"
        assert owner.record().context == BOTH.context
        assert owner.stored(Family.CONFLICTS) == {}
        assert (owner.replica.conflicts.open, owner.replica.conflicts.entries) == (0, 1)
    assert cluster[FIRST].background.settler.settled == 1


def test_all_replicas_log_the_entry_with_the_same_time() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    assert len({owner.conflict_log()[0].time_ms for owner in cluster.hosts.values()}) == 1


def test_only_the_first_replica_settles() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    assert {source for source, _, _ in asked(cluster, StateRequest)} == {FIRST}


def test_conflict_is_not_settled_before_the_settle_delay() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    cluster.advance(0.9)
    assert len(asked(cluster, StateRequest)) == 3
    assert not asked(cluster, LogLosers)


def test_two_concurrent_checks_of_a_conflict_do_not_satisfy_the_settle_delay() -> None:
    cluster = settling_cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, StateResponse) and sender != FIRST)
    merge(cluster, BOTH)
    cluster.advance(0.6)
    assert cluster[FIRST].background.settler.in_flight == 2
    cluster.release()
    assert not asked(cluster, LogLosers)
    assert cluster[FIRST].background.settler.in_flight == 0


def test_late_vote_restarts_the_settle_delay() -> None:
    cluster = settling_cluster()
    merge(cluster, record(A1, B1, votes=((FIRST, "a1"),)))
    cluster.advance(0.9)
    merge(cluster, BOTH)
    cluster.advance(0.9)
    assert not asked(cluster, LogLosers)
    cluster.advance(A_WHILE_S)
    assert settled(cluster)


def test_replicas_that_differ_in_versions_or_votes_are_repaired_before_settling() -> None:
    cluster = settling_cluster()
    merge(cluster, record(A1, B1, votes=((FIRST, "a1"),)), FIRST)
    merge(cluster, record(A1, B1, votes=((SECOND, "a1"),)), SECOND)
    merge(cluster, record(B1, votes=((THIRD, "b1"),)), THIRD)
    cluster.advance(0.9)
    assert [owner.record() for owner in cluster.hosts.values()] == [BOTH] * 3
    cluster.advance(A_WHILE_S)
    assert settled(cluster)


def test_sibling_superseded_on_one_replica_ends_the_conflict_without_logging() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH, FIRST, SECOND)
    merge(cluster, record(A1, seen=BOTH.context, votes=((FIRST, "a1"),)), THIRD)
    cluster.advance(A_WHILE_S)
    assert settled(cluster)
    assert logs(cluster) == [0, 0, 0]


def test_tombstone_can_win_or_lose_a_conflict() -> None:
    for kept, lost in ((tombstone("a1", ms=1), B1), (A1, tombstone("b1", ms=2))):
        cluster = settling_cluster()
        merge(cluster, record(kept, lost, votes=((FIRST, "a1"), (SECOND, "a1"))))
        cluster.advance(A_WHILE_S)
        assert [o.record().versions for o in cluster.hosts.values()] == [(kept,)] * 3
        assert [o.conflict_log()[0].loser.versions for o in cluster.hosts.values()] == [(lost,)] * 3


@pytest.mark.slow
def test_many_conflicts_are_settled_within_the_window_and_the_rate() -> None:
    cluster = settling_cluster(
        Limits(settle_after_ms=1_000, settle_window=4, settle_keys_per_s=100)
    )
    mine = keys_of_the_settler(cluster)[:80]
    for count, key in enumerate(mine, start=1):
        merge(cluster, conflict_of(key, count), key=key)
    cluster.advance(1)
    assert len({f[2].key for f in asked(cluster, StateRequest)}) <= 110
    assert cluster[FIRST].background.settler.in_flight <= 4
    cluster.advance(8)
    assert cluster[FIRST].replica.conflicts.open == 0
    assert cluster[FIRST].replica.conflicts.entries == len(mine)


def test_rate_limited_settler_does_not_busy_poll() -> None:
    cluster = settling_cluster(Limits(settle_after_ms=100, settle_keys_per_s=1))
    for count, key in enumerate(keys_of_the_settler(cluster)[:20], start=1):
        merge(cluster, conflict_of(key, count), key=key)
    cluster.advance(3)
    runner, wakes = cluster[FIRST].node.runner, 0
    end_us = cluster.now + 2 * SECOND_US
    while (at := runner.due_at) < end_us:
        cluster.now = at
        cluster.turn(FIRST)
        cluster.deliver()
        wakes += 1
    assert 1 <= wakes <= 20


def conflict_of(key: StorageKey, count: int) -> Record:
    """Return a conflict whose dots no other key has."""
    one, other = version(f"a{count}", b"x", 1, key=key), version(f"b{count}", b"y", 2, key=key)
    return record(one, other)


def keys_of_the_settler(cluster: Cluster) -> list[StorageKey]:
    bits, rows = cluster.topology.partition_bits, cluster.topology.owner_numbers
    keys = [encode_key("default", b"%d" % number) for number in range(400)]
    return [key for key in keys if rows[partition_of_key(key, bits)][0] == FIRST]


# ---- conflicts that are not settled --------------------------------------------------------------


def test_keyspace_that_keeps_siblings_is_settled_only_once_a_plain_delete_hides_them() -> None:
    cluster = settling_cluster()
    key = encode_key("siblings", b"k")
    merge(cluster, record(version("a1", key=key), version("b1", key=key)), key=key)
    cluster.advance(A_WHILE_S)
    assert all(each.sender == each.receiver for each in cluster.sent)
    assert cluster[FIRST].replica.conflicts.open == 1

    deleted = tombstone("c1", key=key, ms=5)
    merge(cluster, record(deleted), key=key)
    cluster.advance(A_WHILE_S)
    for host in cluster.hosts.values():
        assert host.record(key).versions == (deleted,)
        assert [entry.loser.versions[0].value for entry in host.conflict_log()] == [b"a1", b"b1"]


def test_siblings_with_equal_values_are_not_a_conflict() -> None:
    cluster = settling_cluster()
    merge(cluster, record(version("a1", b"x", 1), version("b1", b"x", 2)))
    cluster.advance(A_WHILE_S)
    assert cluster.sent == []


def test_settler_sends_no_requests_while_a_replica_is_down() -> None:
    cluster = settling_cluster()
    cluster.stop(THIRD)
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    assert cluster.sent == []


def test_conflict_stays_open_while_a_replica_is_unproven() -> None:
    for doubtful in (FIRST, SECOND, THIRD):
        cluster = settling_cluster()
        merge(cluster, BOTH)
        replica = cluster[doubtful].replica
        replica.mark_unproven(replica.proofs.owned())
        cluster.advance(A_WHILE_S)
        assert not asked(cluster, LogLosers)
        assert cluster[FIRST].background.settler.in_flight == 0


def test_node_with_clock_skew_neither_settles_nor_purges() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    skew(cluster)
    cluster.advance(5)
    assert cluster.sent == []


def test_node_with_clock_skew_does_not_busy_poll() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    assert cluster[FIRST].replica.conflicts.entries == 1
    cluster.now += 120 * SECOND_US  # a purge is due
    skew(cluster)
    assert cluster[FIRST].node.runner.due_at >= cluster.now + SECOND_US // 2


def test_idle_settler_recounts_conflicts_only_once_a_minute() -> None:
    cluster = settling_cluster()
    cluster.advance(0.5)
    assert cluster[FIRST].node.runner.due_at >= cluster.now + 59 * SECOND_US
    cluster[FIRST].replica.conflicts.open = 3  # a wrong count, as after corruption
    cluster[FIRST].replica.conflicts.changes += 1
    cluster.turn(FIRST)
    cluster.advance(61)
    assert cluster[FIRST].replica.conflicts.open == 0


def test_a_conflict_that_was_not_counted_is_found_within_a_minute() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    for owner in cluster.hosts.values():
        owner.replica.conflicts.open = 0
    cluster.advance(70)
    assert settled(cluster)
    assert [o.replica.conflicts.open for o in cluster.hosts.values()] == [0, 0, 0]


def test_settlement_is_abandoned_if_its_keyspace_is_dropped() -> None:
    """The node applies the topology between two turns, but the settler only in the next turn."""
    cluster = settling_cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, StateResponse))
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    settler = cluster[FIRST]
    assert settler.background.settler.in_flight > 0
    kept = [each for each in cluster.topology.keyspaces if each.name != "default"]
    gone = (DroppedKeyspace("default", 3, 2),)
    settler.replica.follow(replace(cluster.topology, epoch=2, keyspaces=tuple(kept), dropped=gone))
    cluster.release()
    assert settler.background.settler.in_flight == 0


def test_purge_does_not_count_entries_that_were_removed_in_the_same_turn() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    settler, log = cluster[FIRST], cluster[FIRST].replica.conflicts
    cluster.now += 1_000 * settler.limits.conflict_log_ms + 120 * SECOND_US  # a purge is due
    ((name, data),) = settler.stored(Family.CONFLICT_LOG).items()

    def remove():
        log.remove(settler.replica.batch, name, data)
        yield from ()

    settler.background.settler.new_group().start(None, remove())
    cluster.turn(FIRST)
    assert (log.entries, log.bytes) == (0, 0)


@pytest.mark.parametrize("event", ["new first replica", "clock skew"])
def test_conflict_that_waits_for_the_window_is_checked_again_before_its_attempt(event) -> None:
    cluster = settling_cluster(Limits(settle_after_ms=1_000, settle_window=1))
    cluster.hold(lambda sender, to, message: isinstance(message, StateResponse))
    keys = sorted(keys_of_the_settler(cluster))
    for count, key in enumerate((keys[0], keys[-1]), start=1):
        merge(cluster, conflict_of(key, count), key=key)
    cluster.advance(0.6)
    if event == "clock skew":
        skew(cluster)
    else:
        rows = list(cluster.topology.owner_numbers)
        rows[partition_of_key(keys[-1], cluster.topology.partition_bits)] = (SECOND, FIRST, THIRD)
        cluster.install(replace(cluster.topology, epoch=2, owner_numbers=tuple(rows)))
    cluster.release()
    requests = [each for sender, _, each in asked(cluster, StateRequest) if sender == FIRST]
    assert {each.key for each in requests} == {keys[0]}


# ---- failures ------------------------------------------------------------------------------------


def test_nothing_is_pruned_before_w_replicas_have_logged() -> None:
    cluster = settling_cluster()
    cluster.hold(
        lambda sender, to, message: isinstance(message, LoggedResponse) and sender != FIRST
    )
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    assert asked(cluster, LogLosers)
    assert not asked(cluster, Prune)
    assert all(owner.record() == BOTH for owner in cluster.hosts.values())
    cluster.receive(*cluster.held[0])
    cluster.deliver()
    assert settled(cluster)


@pytest.mark.parametrize(
    "kind", [StateRequest, StateResponse, LogLosers, LoggedResponse, Prune, PrunedResponse]
)
def test_settlement_recovers_from_any_lost_message_in_a_later_pass(kind: type) -> None:
    cluster = settling_cluster()
    lost = []

    def loses(_sender, _receiver, message) -> bool:
        if isinstance(message, kind) and len(lost) < 3:
            lost.append(message)
            return True
        return False

    cluster.drops = loses
    merge(cluster, BOTH)
    cluster.advance(25)
    joined = [owner.record() for owner in cluster.hosts.values()]
    assert sync(sync(*joined[:2]), joined[2]).versions == (A1,)
    assert sum(count > 0 for count in logs(cluster)) >= 2
    assert len(lost) == 3


@pytest.mark.slow
def test_retried_settlement_logs_nothing_twice() -> None:
    cluster = settling_cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, LoggedResponse))
    merge(cluster, BOTH)
    cluster.advance(40)
    assert len(asked(cluster, LogLosers)) > 3
    assert logs(cluster) == [1, 1, 1]
    assert [o.replica.conflicts.entries for o in cluster.hosts.values()] == [1, 1, 1]


def test_full_conflict_log_leaves_the_conflict_open() -> None:
    cluster = settling_cluster(Limits(settle_after_ms=1_000, conflict_log_bytes=10))
    merge(cluster, BOTH)
    cluster.advance(A_WHILE_S)
    assert asked(cluster, LogLosers)
    assert all(owner.record() == BOTH for owner in cluster.hosts.values())


def test_record_that_changed_before_the_prune_arrived_is_not_pruned() -> None:
    cluster = settling_cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, Prune) and to != FIRST)
    merge(cluster, BOTH)
    cluster.advance(2)
    newer = record(B1, version("c1", b"new", 3), votes=((SECOND, "c1"),))
    over_a = newer._replace(context=record(A1, B1, version("c1")).context)
    merge(cluster, over_a, SECOND)
    cluster.release()
    assert [v.value for v in cluster[SECOND].record().versions] == [b"lost", b"new"]


def test_replica_refuses_stale_log_and_prune_requests_after_restart_or_topology_change() -> None:
    def restart(cluster: Cluster) -> None:
        delayed = cluster.held
        cluster.restart(THIRD)
        cluster.held = delayed

    def learn(cluster: Cluster) -> None:
        move(cluster, THIRD)

    for happens in (restart, learn):
        for kind in (LogLosers, Prune):
            cluster = settling_cluster()
            cluster.hold(
                lambda _, to, message, kind=kind: isinstance(message, kind) and to == THIRD
            )
            merge(cluster, BOTH)
            cluster.advance(2)
            happens(cluster)
            before = cluster[THIRD].contents()
            cluster.release()
            assert cluster[THIRD].contents() == before


def test_replica_change_restarts_the_settlement() -> None:
    cluster = settling_cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, LoggedResponse))
    merge(cluster, BOTH)
    cluster.advance(1.2)
    assert cluster[FIRST].background.settler.in_flight == 1
    move(cluster)
    assert cluster[FIRST].background.settler.in_flight == 0
    cluster.release()
    assert not asked(cluster, Prune)
    cluster.advance(A_WHILE_S)
    assert settled(cluster)


@pytest.mark.slow
def test_settling_continues_while_other_partitions_move() -> None:
    """Otherwise no conflict would be settled while the cluster is rebalancing."""
    cluster = settling_cluster()
    merge(cluster, BOTH)
    for epoch in range(2, 200):
        newer = replace(cluster.topology, epoch=epoch)
        cluster.install(newer)
        cluster.advance(0.1)
    assert settled(cluster)


def test_conflict_in_a_moving_partition_is_not_settled() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH)
    row = cluster.topology.owner_numbers[PARTITION]
    moving = Transfer(PARTITION, row, TransferStage.HANDING_OVER, since=2)
    move(cluster, transfers=[moving])
    cluster.advance(A_WHILE_S)
    assert not settled(cluster)
    assert not asked(cluster, StateRequest)


def test_losing_a_replica_aborts_its_settlements() -> None:
    cluster = settling_cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, LoggedResponse))
    merge(cluster, BOTH)
    cluster.advance(2)
    cluster.disconnect(FIRST, SECOND)
    cluster.release()
    assert not asked(cluster, Prune)


def test_responses_from_non_replicas_or_for_other_conflicts_are_ignored() -> None:
    cluster = settling_cluster()
    cluster.hold(lambda sender, to, message: isinstance(message, LoggedResponse))
    merge(cluster, BOTH)
    cluster.advance(2)
    number = cluster.held[0][2].id
    for sender, other in ((9, number), (THIRD, number + 1_000), (SECOND, number)):
        for _ in range(3):
            cluster.receive(sender, FIRST, LoggedResponse(other, True))
    assert not asked(cluster, Prune)
    cluster.receive(THIRD, FIRST, LoggedResponse(number, True))
    assert asked(cluster, Prune)


def test_dot_with_two_payloads_is_neither_repaired_nor_settled() -> None:
    cluster = settling_cluster()
    merge(cluster, BOTH, FIRST, SECOND)
    merge(cluster, record(A1, version("b1", b"other", 2)), THIRD)
    cluster.advance(A_WHILE_S)
    assert not cluster.messages(ReplicaWrite)
    assert not asked(cluster, LogLosers)


def test_number_of_keys_waiting_to_be_settled_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    assert SETTLING_KEYS_MAX > 2
    monkeypatch.setattr("kvnode.core.jobs.conflicts.settler.SETTLING_KEYS_MAX", 2)
    cluster = settling_cluster()
    for count, key in enumerate(keys_of_the_settler(cluster)[:5], start=1):
        merge(cluster, conflict_of(key, count), key=key)
    cluster.advance(0.5)
    assert len(cluster[FIRST].background.settler._agreed) == 2
    cluster.advance(20)
    assert cluster[FIRST].replica.conflicts.open == 0
    assert cluster[FIRST].replica.conflicts.entries == 5


# ---- purging ------------------------------------------------------------------------------------


def test_nearly_full_log_purges_its_oldest_entries_after_an_hour() -> None:
    cluster = settling_cluster(Limits(settle_after_ms=1_000, conflict_log_bytes=200))
    merge(cluster, BOTH)
    cluster.advance(150)
    assert logs(cluster) == [1, 1, 1]
    assert cluster[FIRST].replica.conflicts.is_nearly_full
    cluster.now += 1_000 * LOGGED_MS_LEAST
    cluster.advance(70)
    assert logs(cluster) == [0, 0, 0]


def test_log_entries_are_purged_in_slices_after_their_retention_period() -> None:
    cluster = settling_cluster(Limits(settle_after_ms=1_000, conflict_log_ms=60_000))
    merge(cluster, BOTH)
    cluster.advance(50)
    assert logs(cluster) == [1, 1, 1]
    cluster.advance(140)
    assert logs(cluster) == [0, 0, 0]
    assert [o.replica.conflicts.entries for o in cluster.hosts.values()] == [0, 0, 0]


# ---- siblings that clients merge -----------------------------------------------------------------


def with_update(name, **fields):
    """Return the usual conflict, in which `update` has written the version with this name."""
    plain = {"a1": (b"won", 1), "b1": (b"lost", 2)}
    updated = version(name, *plain[name], write_id=mergeable_id(bytes(16)), **fields)
    others = [one for one in BOTH.versions if one.dot != updated.dot]
    return BOTH._replace(versions=tuple(sorted([updated, *others])))


@pytest.mark.parametrize("name", ["a1", "b1"])
def test_a_conflict_with_a_version_from_update_stays_open_and_a_get_returns_the_majority(name):
    cluster = settling_cluster()
    merge(cluster, with_update(name))
    cluster.advance(A_WHILE_S)
    assert [owner.record() for owner in cluster.hosts.values()] == [with_update(name)] * 3
    assert logs(cluster) == [0, 0, 0]
    assert not [frame for frame in asked(cluster, StateRequest) if frame[0] != frame[1]]
    assert cluster.get(KEY).value == b"won"


def test_a_conflict_is_settled_once_its_version_from_update_has_expired():
    cluster = settling_cluster()
    merge(cluster, with_update("b1", expires_ms=cluster.wall_ms + 1_000 * A_WHILE_S))
    cluster.advance(A_WHILE_S - 1)
    assert not settled(cluster)
    cluster.advance(A_WHILE_S)
    assert settled(cluster)
