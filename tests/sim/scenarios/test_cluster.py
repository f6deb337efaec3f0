"""Step-by-step failure scenarios in whole clusters.

Hints and anti-entropy have their own files, test_hints.py and test_anti_entropy.py.
"""

from __future__ import annotations

import itertools
import random

import pytest

from kvclient._routing.retry import Code, Refusal
from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    NodeNumber,
    PeerMessage,
    ReplicaWrite,
    ReplicaWriteReply,
    WriteKind,
)
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import check
from kvnode.core.versions.record import Encoded, decode, encode, make_version
from kvproto.formats.timestamps import ms_of_hlc
from tests.sim.checks.checker import FAILED, OK, cores
from tests.sim.checks.healing import end_well
from tests.sim.scenarios.clusters import (
    KEY,
    NAME,
    SIBLINGS,
    cluster_of,
    conflicted,
    held,
    holds,
    relink,
    values,
)
from tests.sim.world.client import DEADLINE_US, Client
from tests.sim.world.cluster import Cluster
from tests.support.scale import scaled
from tests.support.tiers import long_except

QUIET = Limits(exchange_interval_ms=86_400_000)
"""Limits that effectively disable anti-entropy, so that a stale replica stays stale."""


def corrupt(cluster: Cluster, node: NodeNumber, key: StorageKey = NAME) -> None:
    """Flip a bit of a record on a node's disk."""
    cluster.hosts[node].disk.garble(Family.RECORDS, key)


def is_write(message: PeerMessage) -> bool:
    return isinstance(message, ReplicaWrite) and message.kind is WriteKind.WRITE


def is_repair(message: PeerMessage) -> bool:
    return isinstance(message, ReplicaWrite) and message.kind is WriteKind.REPAIR


# --- the driver ---------------------------------------------------------------------------------


def test_violation_report_has_the_seed_and_the_event_log_of_the_key(seed: int) -> None:
    cluster = cluster_of(seed)
    Client(cluster, 0).put(KEY, b"v")
    with pytest.raises(AssertionError, match=rf"(?s)seed {seed}: a claim.*put b'v' plainly.*holds"):
        cluster.fail(NAME, "a claim")


# --- conflicts and repair -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("order", list(itertools.permutations(range(3))), ids=str)
def test_conflict_has_one_answer_before_during_and_after_repair_in_every_order(
    seed: int, order: tuple[int, ...]
) -> None:
    # The losing sibling stays listed as an open conflict, because it is not resolved yet.
    cluster, owners = conflicted(seed)
    assert [values(held(cluster, node)) for node in owners] == [[b"A"], [b"A"], [b"B"]]
    reader = Client(cluster, 0)
    for at in order:
        assert reader.get(KEY, at=owners[at], r=3).value == b"A"
    assert {tuple(values(held(cluster, node))) for node in owners} == {(b"A", b"B")}
    for node in owners:
        (entry,) = cluster.hosts[node].engine.multi_get(Family.CONFLICTS, [NAME])
        assert entry == b""


def test_write_on_one_replica_once_read_is_never_followed_by_an_older_read(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    writer = Client(cluster, 0)
    writer.put(KEY, b"old")
    for other in (b, c):
        cluster.network.links[a, other].holds = is_write
    writer.put(KEY, b"new", at=a, wait=False)
    cluster.run(20_000)
    assert [values(held(cluster, node)) for node in (a, b, c)] == [[b"new"], [b"old"], [b"old"]]
    reader = Client(cluster, 1)
    first = reader.get(KEY, at=a)
    assert first.value == b"new"
    cluster.isolate(a)
    assert Client(cluster, 2).get(KEY, at=b).value == b"new"


def test_delayed_read_repair_does_not_undo_a_newer_write(seed: int) -> None:
    cluster = cluster_of(seed, limits=QUIET)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    cluster.cut(a, c)
    cluster.cut(b, c)
    client.put(KEY, b"old", at=a)
    relink(cluster)
    cluster.network.links[a, c].holds = is_repair
    assert client.get(KEY, at=a, r=3).value == b"old"
    assert values(held(cluster, c)) == []
    client.put(KEY, b"new", at=b)
    cluster.run(100_000)
    cluster.network.release(a, c)
    cluster.run(100_000)
    assert values(held(cluster, c)) == [b"new"]


# --- deletes --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_value_deleted_while_a_replica_was_down_is_never_read_again(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    client.put(KEY, b"v")
    cluster.run(10_000)
    cluster.hosts[c].kill()
    cluster.run(2_000_000)
    assert client.delete(KEY, at=a).outcome == OK
    cluster.run(scaled(300, soak=3_600) * 1_000_000)
    cluster.hosts[c].start()
    cluster.run(10_000)
    for at in (c, b, a):
        assert Client(cluster, 10 + at).get(KEY, at=at).value is None
    assert Client(cluster, 1).get(KEY, r=3).value is None


def test_put_with_a_stale_context_does_not_resurrect_a_deleted_value(seed: int) -> None:
    cluster = cluster_of(seed)
    client, stale = Client(cluster, 0), Client(cluster, 1)
    client.put(KEY, b"v1")
    read = stale.get(KEY)
    client.delete(KEY)
    assert stale.put(KEY, b"v2", context=read).outcome == OK
    assert Client(cluster, 2).get(KEY, r=3).values == {None, b"v2"}


# --- actors and disks -----------------------------------------------------------------------------


def test_wiped_coordinator_issues_no_dot_twice_and_counts_towards_r_once_caught_up(
    seed: int,
) -> None:
    # The checker verifies that no dot is reused and that the empty store is not trusted.
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    client = Client(cluster, 0)
    for value in (b"1", b"2", b"3"):
        assert client.put(KEY, value, at=a).outcome == OK
    cluster.run(10_000)
    cluster.hosts[a].kill()
    cluster.hosts[a].wipe()
    cluster.hosts[a].start()
    cluster.run(10_000)
    assert Client(cluster, 1).get(KEY, at=a).value == b"3"
    assert client.put(KEY, b"4", at=a).outcome == OK
    assert Client(cluster, 2).get(KEY, at=b).value == b"4"
    incarnation = cluster.hosts[a].incarnation
    assert incarnation is not None
    assert cluster.run(60_000_000, until=lambda: incarnation.replica.is_proven)
    cluster.hosts[b].kill()
    cluster.run(2_000_000)
    assert Client(cluster, 3).get(KEY, at=a).value == b"4"


def test_restored_old_image_reuses_no_dot_and_serves_no_stale_value(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    client = Client(cluster, 0)
    client.put(KEY, b"1", at=a)
    cluster.run(10_000)
    image = cluster.hosts[a].disk.image()
    client.put(KEY, b"2", at=a)
    cluster.run(10_000)
    cluster.hosts[a].kill()
    cluster.hosts[a].restore(image)
    cluster.hosts[a].start()
    cluster.run(10_000)
    assert Client(cluster, 1).get(KEY, at=a).value == b"2"
    assert client.put(KEY, b"3", at=a).outcome == OK
    assert Client(cluster, 2).get(KEY, at=b).value == b"3"


def test_replica_with_a_damaged_record_abstains_instead_of_reporting_absence(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    Client(cluster, 0).put(KEY, b"v")
    cluster.run(10_000)
    cluster.isolate(c)
    cluster.run(2_000_000)
    corrupt(cluster, a)
    assert Client(cluster, 2).get(KEY, at=a).outcome == FAILED
    assert Client(cluster, 3).get(KEY, at=b).outcome == FAILED
    cluster.heal()
    cluster.run(10_000_000)
    assert holds(cluster, a, b"v"), "it was not brought back"
    cluster.isolate(c)
    cluster.run(2_000_000)
    assert Client(cluster, 4).get(KEY, at=a).value == b"v"


@pytest.mark.parametrize("unreadable", [False, True], ids=["damaged", "unreadable"])
def test_put_at_a_replica_that_cannot_read_its_record_goes_to_another_replica(
    seed: int, unreadable: bool
) -> None:
    # Treating the record as empty would supersede nothing and lose its contents.
    cluster = cluster_of(seed)
    a, _, _ = cluster.owners(NAME)
    client = Client(cluster, 0)
    client.put(KEY, b"v1")
    cluster.run(10_000)
    if unreadable:
        cluster.hosts[a].disk.unreadable(Family.RECORDS, NAME)
    else:
        corrupt(cluster, a)
    (before,) = cluster.hosts[a].engine.multi_get(Family.RECORDS, [NAME])
    assert client.put(KEY, b"v2", at=a).outcome == OK
    cluster.run(10_000)
    (after,) = cluster.hosts[a].engine.multi_get(Family.RECORDS, [NAME])
    if unreadable:
        assert after == before
    else:  # the record was repaired, with or without the new write
        cluster.run(1_000_000)
        assert holds(cluster, a, b"v2") or holds(cluster, a, b"v1")
    assert Client(cluster, 1).get(KEY, at=a).value == b"v2"


def test_replica_with_a_different_value_under_the_same_dot_is_outvoted_and_repaired(
    seed: int,
) -> None:
    # Break 3-one-payload-a-dot on purpose: a valid record with another value under the same dot.
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    Client(cluster, 0).put(KEY, b"v")
    cluster.run(10_000)
    (data,) = cluster.hosts[c].engine.multi_get(Family.RECORDS, [NAME])
    assert isinstance(data, bytes)
    state = decode(NAME, data)
    (wrong,) = state.versions
    duplicate = make_version(
        NAME, dot=wrong.dot, timestamp=wrong.timestamp, write_id=wrong.write_id, value=b"w"
    )
    cluster.hosts[c].disk.put(
        Family.RECORDS, NAME, encode(NAME, state._replace(versions=(duplicate,)))
    )
    for number, at in enumerate((c, a, b)):
        assert Client(cluster, number + 1).get(KEY, at=at).value == b"v"
    cluster.run(1_000_000)
    assert all(holds(cluster, node, b"v") for node in (a, b, c))


@pytest.mark.slow
def test_power_loss_on_all_nodes_loses_no_acknowledged_write(rng: random.Random) -> None:
    for _ in range(scaled(4, soak=200)):
        cluster = cluster_of(rng.getrandbits(32))
        clients = [Client(cluster, number) for number in range(3)]
        for number in range(12):
            clients[number % 3].put(KEY, b"v%d" % number, wait=number % 4 != 3)
        for host in cluster.hosts.values():
            host.kill()
        for host in cluster.hosts.values():
            host.start()
        end_well(cluster, [("default", KEY)])


# --- clocks ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("ahead_ms", [30_000, 288_000, 31_536_000_000, -31_536_000_000])
def test_wrong_clock_breaks_no_causal_order_and_does_not_advance_other_clocks(
    seed: int, ahead_ms: int
) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    cluster.hosts[a].set_clock(ahead_ms)
    cluster.run(500_000)
    client = Client(cluster, 0)
    for number, at in enumerate((a, b, c, a, b, c)):
        assert client.put(KEY, b"v%d" % number, at=at).outcome == OK
        assert client.get(KEY, at=at).value == b"v%d" % number
    incarnation = cluster.hosts[a].incarnation
    assert incarnation is not None
    assert incarnation.coordinator.clock_is_off == (abs(ahead_ms) > cluster.limits.max_skew_ms)
    for node in (b, c):
        incarnation = cluster.hosts[node].incarnation
        assert incarnation is not None
        ahead = (incarnation.clock.last >> 16) - cluster.wall_ms
        assert ahead <= cluster.limits.max_skew_ms


@pytest.mark.slow
@pytest.mark.parametrize("ahead_ms", long_except([50_000, 300_000], 300_000))
def test_puts_and_deletes_win_over_future_timestamps_after_clocks_are_corrected(
    seed: int, ahead_ms: int
) -> None:
    cluster = cluster_of(seed)
    for host in cluster.hosts.values():
        host.set_clock(ahead_ms)
    cluster.run(500_000)
    early = Client(cluster, 0, lag_ms=-ahead_ms)
    assert {early.put(key, b"early " + key).outcome for key in (KEY, b"other")} == {OK}
    for host in cluster.hosts.values():
        host.set_clock(0)
    cluster.run(500_000)
    late = Client(cluster, 1)
    assert {late.put(KEY, b"late").outcome, late.delete(b"other").outcome} == {OK}
    for number in range(2, 5):
        reader = Client(cluster, number)
        assert (reader.get(KEY).value, reader.get(b"other").value) == (b"late", None)
        cluster.run(60_000_000)


@pytest.mark.slow
def test_client_that_once_saw_a_future_time_does_not_make_values_expire_early(seed: int) -> None:
    cluster = cluster_of(seed)
    for host in cluster.hosts.values():
        host.set_clock(50_000)
    old = Client(cluster, 0)
    assert old.put(b"other", b"v").outcome == OK
    for host in cluster.hosts.values():
        host.set_clock(0)
    cluster.run(scaled(120, soak=600) * 1_000_000)
    new = Client(cluster, 1)
    assert new.put(KEY, b"v", ttl_ms=20_000).outcome == OK
    for number in range(5):
        assert old.put(b"other %d" % number, b"v").outcome == OK
    assert new.get(KEY).value == b"v"
    cluster.run(20_000_000)
    assert new.get(KEY).value is None


def test_nodes_with_small_skew_reject_no_write_while_another_clock_is_far_ahead(seed: int) -> None:
    """Adopting the wrong node's time would put a node at the limit of the allowed skew."""
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    for node, ahead_ms in ((a, 300_000), (b, 0), (c, -20)):
        cluster.hosts[node].set_clock(ahead_ms)
    cluster.run(2_000_000)
    client = Client(cluster, 0)
    for number in range(20):
        write = client.put(KEY, b"%d" % number, at=(b, c)[number % 2])
        assert (write.outcome, write.attempts) == (OK, 1)


def test_timestamp_beyond_max_skew_is_rejected_and_never_stored(seed: int) -> None:
    cluster = cluster_of(seed)
    client = Client(cluster, 0, lag_ms=-cluster.limits.max_skew_ms - 5_000)
    write = client.put(KEY, b"from the future")
    assert write.outcome == OK
    assert write.attempts > 1, "the client learns the time from the refusal, and tries again"
    assert Client(cluster, 1).get(KEY, r=3).value == b"from the future"
    for node in cluster.owners(NAME):
        (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [NAME])
        (stored,) = decode(NAME, data).versions
        assert ms_of_hlc(stored.timestamp) <= cluster.wall_ms


# --- siblings -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_hundred_interleaved_writes_with_stale_contexts_leave_two_siblings(seed: int) -> None:
    cluster = cluster_of(seed, keyspace=SIBLINGS)
    clients = Client(cluster, 0), Client(cluster, 1)
    reads = [client.get(KEY) for client in clients]
    for number in range(50):
        for at, client in enumerate(clients):
            write = client.put(KEY, b"%d by %d" % (number, at), context=reads[at])
            assert write.outcome == OK
            reads[at].shown = client.seen[NAME]
    final = Client(cluster, 2).get(KEY, r=3)
    assert final.values == {b"49 by 0", b"49 by 1"}


@pytest.mark.slow
def test_two_hundred_blind_puts_leave_one_version_and_a_small_context(seed: int) -> None:
    cluster = cluster_of(seed)
    for number in range(200):
        assert Client(cluster, number).put(KEY, b"%d" % number).outcome == OK
    assert Client(cluster, 200).get(KEY, r=3).value == b"199"
    for node in cluster.owners(NAME):
        record = held(cluster, node)
        check(record)
        assert values(record) == [b"199"]
        assert len(record.context.vector) + len(record.context.dots) <= 3


# --- outcomes and stuck writes --------------------------------------------------------------------


def test_write_with_one_acknowledgement_is_uncertain_and_hides_no_acknowledged_write(
    seed: int,
) -> None:
    cluster, (a, b, c) = conflicted(seed)
    assert values(held(cluster, c)) == [b"B"]
    assert Client(cluster, 0).get(KEY, at=a, r=3).value == b"A"
    assert values(held(cluster, b)) == [b"A", b"B"]


def test_a_put_stuck_in_a_stopped_coordinator_does_not_undo_a_newer_one(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    for other in (b, c):
        cluster.network.links[a, other].holds = is_write
    client = Client(cluster, 0)
    client.prefers = b
    client.deaf_to.add(a)
    first = client.put(KEY, b"first", at=a)
    assert (first.outcome, first.attempts) == (OK, 2)
    newer = Client(cluster, 1)
    assert newer.put(KEY, b"newer", at=b).outcome == OK
    for other in (b, c):
        cluster.network.release(a, other)
    cluster.run(100_000)
    for at in (a, b, c):
        assert Client(cluster, 10 + at).get(KEY, at=at, r=3).value == b"newer"


@pytest.mark.parametrize("restamps_retries", [False, True])
def test_a_retry_never_brings_back_a_deleted_value(seed: int, restamps_retries: bool) -> None:
    # The first attempt is read and deleted while its acknowledgements are held back.
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    for other in (b, c):
        cluster.network.links[other, a].holds = lambda it: isinstance(it, ReplicaWriteReply)
    writer = Client(cluster, 0, restamps_retries=restamps_retries)
    writer.prefers = b
    writer.deaf_to.add(a)
    write = writer.put(KEY, b"v", at=a, wait=False)
    cluster.run(100_000)
    deleter = Client(cluster, 1)
    assert deleter.get(KEY, at=b).value == b"v"
    assert deleter.delete(KEY, at=b).outcome == OK
    cluster.run(1_000_000)
    assert (write.outcome, write.attempts) == (OK, 2)
    assert Client(cluster, 2).get(KEY, at=c, r=3).value is None


def test_put_with_too_few_reachable_replicas_fails_at_once_as_not_applied(seed: int) -> None:
    cluster = cluster_of(seed)
    a, _, _ = cluster.owners(NAME)
    cluster.isolate(a)
    cluster.run(2_000_000)
    client = Client(cluster, 0)
    client.put(KEY, b"v", at=a, wait=False)
    reported: list[Refusal] = []
    client.engine.on_refusal = lambda lane, operation, refusal, now: (  # type: ignore[method-assign]
        reported.append(refusal)
    )
    cluster.run(5_000)
    (refusal,) = reported
    assert (refusal.code, refusal.is_uncertain) == (Code.UNAVAILABLE, False)
    assert set(cores(cluster, NAME).values()) == {b""}


def test_replica_write_in_an_unknown_record_format_changes_nothing(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    Client(cluster, 0).put(KEY, b"v")
    cluster.run(10_000)
    before = cores(cluster, NAME)
    deadline = cluster.now_us + DEADLINE_US
    bad = ReplicaWrite(7, NAME, Encoded(b"\x09garbage"), deadline, WriteKind.REPAIR, 0)  # type: ignore[arg-type]
    cluster.network.send(a, b, bad)
    cluster.run(100_000)
    assert cores(cluster, NAME) == before
    assert Client(cluster, 1).get(KEY, at=b).value == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("crashes_at_ms", [0, 1, 2, 3, 5, 8])
def test_value_superseded_on_another_replica_stays_so_after_the_coordinator_crashes(
    seed: int, crashes_at_ms: int
) -> None:
    # The coordinator learns of the old write from an acknowledgement, and must store that before it
    # responds. Here it crashes, and then the replica that knew of the old write goes down.
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    cluster.isolate(a)
    cluster.run(2_000_000)
    assert Client(cluster, 0).put(KEY, b"old", at=b).outcome == OK
    relink(cluster)
    cluster.cut(a, c)
    put = Client(cluster, 1).put(KEY, b"new", at=a)
    assert put.outcome == OK
    cluster.run(1_000 * crashes_at_ms)
    cluster.hosts[a].kill(keeps=False)
    cluster.hosts[a].start()
    relink(cluster)
    cluster.hosts[b].kill()
    cluster.run(2_000_000)
    assert Client(cluster, 2).get(KEY, at=c).value == b"new"


def test_put_replaces_a_far_future_timestamp_even_via_a_replica_that_missed_it(
    seed: int,
) -> None:
    cluster = cluster_of(seed, limits=QUIET)
    missed, taken, _ = cluster.owners(NAME)
    cluster.isolate(missed)
    for host in cluster.hosts.values():
        host.set_clock(300_000)
    cluster.run(2_000_000)
    assert Client(cluster, 0, lag_ms=-300_000).put(KEY, b"early", at=taken).outcome == OK
    for host in cluster.hosts.values():
        host.set_clock(0)
    relink(cluster)
    late = Client(cluster, 1).put(KEY, b"late", at=missed)
    assert (late.outcome, late.attempts) == (OK, 2)
    assert Client(cluster, 2).get(KEY, r=3).value == b"late"
