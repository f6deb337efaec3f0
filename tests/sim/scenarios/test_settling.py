"""Conflict resolution in whole clusters.

Losing siblings move from the record to the conflict log. No value is lost, and no read changes its
result.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable

import pytest

from kvnode.core.jobs.conflicts.settler import Settler
from kvnode.core.messages.background import (
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.messages.events import (
    ConflictsRestored,
    Instant,
    NodeNumber,
    PeerMessage,
    ReplicaWrite,
    TopologyChanged,
    WriteKind,
)
from kvnode.core.replica.conflict_log import encode_entry
from kvnode.core.ring.membership import ReplaceNode
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Context, Record
from kvnode.core.versions.record import encode
from tests.sim.checks.checker import OK, Read, Write
from tests.sim.checks.healing import end_well
from tests.sim.checks.invariants import check_kept
from tests.sim.scenarios.clusters import (
    KEY,
    NAME,
    answer,
    cluster_of,
    conflicted,
    held,
    logged,
    values,
)
from tests.sim.world.client import DEADLINE_US, Client
from tests.sim.world.cluster import Cluster
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

A_WHILE_US = 60_000_000
NEWEST = Keyspace(name="default", sloppy=False, resolve=Resolve.NEWEST)


def live(cluster: Cluster) -> set[bytes]:
    return {value for node in cluster.owners(NAME) for value in values(held(cluster, node))}


def is_settled(cluster: Cluster) -> bool:
    return all(values(held(cluster, node)) == [b"A"] for node in cluster.owners(NAME))


def settling_of(cluster: Cluster, node: NodeNumber) -> Settler:
    incarnation = cluster.hosts[node].incarnation
    assert incarnation is not None
    return incarnation.background.settler


def is_prune(message: PeerMessage) -> bool:
    return isinstance(message, Prune)


def hold(cluster: Cluster, source: NodeNumber, which: Callable[[PeerMessage], bool]) -> None:
    """Hold a node's matching messages to other nodes."""
    for other in cluster.hosts:
        cluster.network.links[source, other].holds = which


def release(cluster: Cluster, source: NodeNumber) -> None:
    for other in cluster.hosts:
        cluster.network.release(source, other)


def count_held(cluster: Cluster) -> int:
    return sum(len(link.held) for link in cluster.network.links.values())


def test_losing_sibling_moves_to_the_conflict_logs_and_reads_are_unchanged(seed: int) -> None:
    cluster, owners = conflicted(seed)
    assert [answer(cluster, at=node) for node in owners] == [b"A"] * 3
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))
    cluster.run(1_000_000)
    assert [answer(cluster, at=node) for node in owners] == [b"A"] * 3
    assert logged(cluster) == {node: [b"B"] for node in owners}
    for node in owners:
        incarnation = cluster.hosts[node].incarnation
        assert incarnation is not None
        assert (incarnation.replica.conflicts.open, incarnation.background.settler.in_flight) == (
            0,
            0,
        )


def test_equal_values_with_different_expiry_are_a_conflict_and_one_is_logged(seed: int) -> None:
    """Otherwise an expired duplicate could hide a permanent value forever, with no log entry."""
    cluster = cluster_of(seed)
    one, other = Client(cluster, 0), Client(cluster, 1)
    seen = one.get(KEY), other.get(KEY)
    assert one.put(KEY, b"same", context=seen[0]).outcome == OK
    assert other.put(KEY, b"same", context=seen[1], ttl_ms=5_000).outcome == OK
    cluster.run(5_000_000)

    def is_over() -> bool:
        return all(len(held(cluster, node).versions) < 2 for node in cluster.owners(NAME))

    assert cluster.run(2 * A_WHILE_US, until=is_over)
    assert logged(cluster) == {node: [b"same"] for node in cluster.owners(NAME)}


def test_conflicts_restored_from_a_backup_are_acknowledged_only_once_durable(seed: int) -> None:
    cluster, (a, *_) = conflicted(seed)
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))
    host = cluster.hosts[a]
    (entry,) = host.entries()
    older = entry._replace(time_ms=entry.time_ms - 1)
    host.submit(ConflictsRestored([encode_entry(older)], 7))
    assert cluster.run(A_WHILE_US, until=lambda: bool(host.restored))
    host.kill(keeps=False)
    host.start()
    assert host.restored == [(7, True)]
    assert host.entries() == [older, entry]


def test_conflict_that_was_never_read_is_resolved_too(seed: int) -> None:
    cluster, _ = conflicted(seed)
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))
    assert {node: found for node, found in logged(cluster).items() if found} != {}


def test_conflict_stays_open_while_a_replica_is_down(seed: int) -> None:
    cluster, (a, b, c) = conflicted(seed)
    answer(cluster)
    cluster.hosts[b].kill()
    cluster.run(A_WHILE_US)
    assert values(held(cluster, a)) == values(held(cluster, c)) == [b"A", b"B"]
    cluster.hosts[b].start()
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))


def test_pruned_sibling_is_not_revived_by_a_late_repair_hint_or_write(seed: int) -> None:
    cluster, owners = conflicted(seed)
    answer(cluster)
    before = held(cluster, owners[2])
    (lost,) = [one for one in before.versions if one.value == b"B"]
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))
    late = Record(Context({}, frozenset((lost.dot,))), (lost,), ())
    for node in owners:
        for kind in (WriteKind.REPAIR, WriteKind.HANDOFF, WriteKind.WRITE):
            cluster.network.send(owners[0], node, late_write(cluster, late, kind))
    cluster.run(1_000_000)
    assert is_settled(cluster)
    assert answer(cluster) == b"A"


def late_write(cluster: Cluster, state: Record, kind: WriteKind) -> ReplicaWrite:
    deadline = Instant(cluster.now_us + 5_000_000)
    return ReplicaWrite(0, NAME, encode(NAME, state), deadline, kind, 0)


# --- kills --------------------------------------------------------------------------------------


KINDS = (StateRequest, StateResponse, LogLosers, LoggedResponse, Prune, PrunedResponse)


@pytest.mark.long
@pytest.mark.parametrize("keeps", [True, False], ids=["torn log", "lost log"])
@pytest.mark.parametrize("victim", range(3))
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_kill_at_any_step_of_conflict_resolution_loses_no_value_and_changes_no_read(
    seed: int, kind: type, victim: int, keeps: bool
) -> None:
    cluster, owners = conflicted(seed)
    assert answer(cluster) == b"A"
    sent: list[PeerMessage] = []

    def kills(message: PeerMessage) -> bool:
        if isinstance(message, kind) and not sent:
            sent.append(message)
            cluster.later(0, lambda: cluster.hosts[owners[victim]].kill(keeps=keeps))
        return False

    for node in owners:
        hold(cluster, node, kills)
    assert cluster.run(A_WHILE_US, until=lambda: bool(sent))
    cluster.run(3_000_000)
    assert nothing_is_lost(cluster)
    cluster.hosts[owners[victim]].start()
    assert cluster.run(2 * A_WHILE_US, until=lambda: is_settled(cluster))
    assert answer(cluster) == b"A"
    assert nothing_is_lost(cluster)


def nothing_is_lost(cluster: Cluster) -> bool:
    """Return whether A is live, and B is either live on some replica or logged by w."""
    times = sum(found == [b"B"] for found in logged(cluster).values())
    return b"A" in live(cluster) and (b"B" in live(cluster) or times >= cluster.keyspace.w)


def test_prune_addressed_to_an_earlier_incarnation_is_ignored(seed: int) -> None:
    cluster, (a, b, c) = conflicted(seed)
    answer(cluster)
    for node in (b, c):
        cluster.network.links[a, node].holds = is_prune
    assert cluster.run(A_WHILE_US, until=lambda: count_held(cluster) == 2)
    cluster.hosts[c].kill()
    cluster.run(1_000)
    state = held(cluster, c)
    cluster.hosts[c].start()
    cluster.hosts[a].kill()  # otherwise it would repair c
    release(cluster, a)
    cluster.run(10_000)
    assert values(held(cluster, b)) == [b"A"]
    assert held(cluster, c) == state
    cluster.hosts[a].start()
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))


def test_prune_sent_before_the_replicas_changed_is_ignored(seed: int) -> None:
    cluster, (a, b, c) = conflicted(seed)
    answer(cluster)
    for node in (b, c):
        cluster.network.links[a, node].holds = is_prune
    assert cluster.run(A_WHILE_US, until=lambda: count_held(cluster) == 2)
    rows = [row[::-1] for row in cluster.topology.owner_numbers]
    newer = dataclasses.replace(
        cluster.topology, epoch=cluster.topology.epoch + 1, owner_numbers=tuple(rows)
    )
    state = held(cluster, c)
    cluster.hosts[c].submit(TopologyChanged(newer))
    release(cluster, a)
    cluster.run(10_000)
    assert values(held(cluster, b)) == [b"A"]
    assert held(cluster, c) == state


# ---- several resolving nodes ---------------------------------------------------------------


def all_settle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every replica of a key try to resolve its conflicts."""
    monkeypatch.setattr(Settler, "_is_settler", lambda self, owners: True)


def test_several_nodes_resolving_one_conflict_concurrently_is_harmless(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_settle(monkeypatch)
    cluster, _ = conflicted(seed)
    answer(cluster)
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))
    cluster.run(10_000_000)
    assert answer(cluster) == b"A"
    assert all(found == [b"B"] for found in logged(cluster).values())


# ---- random histories ----------------------------------------------------------------------


def conflicting_cluster(seed: int) -> Cluster:
    """Return a cluster in which independent clients wrote one key during random link cuts."""
    cluster = Cluster(seed, keyspace=Keyspace(name="default", sloppy=False))
    cluster.run(10_000)
    chance = cluster.chance("workload")
    for count in range(chance.randint(2, 4)):
        nodes = list(cluster.hosts)
        for _ in range(chance.randint(0, 3)):
            a, b = chance.sample(nodes, 2)
            cluster.cut(a, b, one_way=chance.random() < 0.3)
        blind = Client(cluster, 60 + count, restamps=False, lag_ms=chance.choice((0, 0, 3_000)))
        blind.put(KEY, b"w%d" % count, at=chance.choice(cluster.owners(NAME)), wait=False)
        cluster.run(chance.choice((100, 2_000, 300_000)))
        cluster.heal()
    cluster.run(2 * DEADLINE_US)
    return cluster


def kill(cluster: Cluster, node: NodeNumber) -> None:
    if cluster.hosts[node].incarnation is not None:
        cluster.hosts[node].kill()


def start_all(cluster: Cluster) -> None:
    for host in cluster.hosts.values():
        if host.incarnation is None:
            host.start()


def disturb(cluster: Cluster) -> None:
    """Randomly kill or start nodes, or cut or restore links, and let some time pass."""
    chance = cluster.chance("disturbance")
    a, b = chance.sample(list(cluster.hosts), 2)
    acts: tuple[Callable[[], None], ...] = (
        lambda: kill(cluster, a),
        lambda: start_all(cluster),
        lambda: start_all(cluster),
        lambda: cluster.cut(a, b),
        cluster.heal,
        cluster.heal,
    )
    chance.choice(acts)()
    cluster.run(1_000 * chance.choice((5, 500, 4_000, 8_000)))


def full_answer(cluster: Cluster) -> tuple[bytes | None] | None:
    """Return the value of a read from all replicas in a tuple, or None if the read fails."""
    read = Client(cluster, 81).get(KEY, r=3)
    return (read.value,) if read.outcome == OK else None


@pytest.mark.long
@pytest.mark.parametrize("settlers", ["one settler", "all settle"])
def test_conflict_resolution_changes_no_read_result_in_random_histories(
    rng: random.Random, settlers: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if settlers == "all settle":
        all_settle(monkeypatch)
    histories = conflicts = 0
    while histories < scaled(5, soak=1_500) or conflicts < scaled(1, soak=200):
        histories += 1
        cluster = conflicting_cluster(rng.getrandbits(32))
        reported = full_answer(cluster)
        assert reported is not None
        for _ in range(12):
            disturb(cluster)
            now = full_answer(cluster)
            assert now is None or now == reported, f"seed {cluster.seed}: {reported} became {now}"
        cluster.heal()
        start_all(cluster)
        end_well(cluster, [("default", KEY)])
        settle_all(cluster)
        assert full_answer(cluster) == reported, cluster.seed
        check_all_found(cluster)
        conflicts += any(logged(cluster).values())


def settle_all(cluster: Cluster) -> None:
    cluster.run(A_WHILE_US, until=lambda: not still_open(cluster))
    assert not still_open(cluster), f"seed {cluster.seed}: an open conflict"


def still_open(cluster: Cluster) -> bool:
    return any(len(set(values(held(cluster, node)))) > 1 for node in cluster.owners(NAME))


def check_all_found(cluster: Cluster) -> None:
    """Check that every acknowledged write is live, superseded or logged by w replicas."""
    check_kept(cluster, NAME)


# --- the fence ------------------------------------------------------------------------------------


def stale_prunes(seed: int) -> tuple[Cluster, list[NodeNumber]]:
    """Return a cluster with prunes of A in flight, although A has become the winner.

    A is older than B, so B wins by timestamp and A is to be pruned. The resolving node dies before
    its own prune is durable. A client whose clock is behind A's timestamp then supersedes only B.
    """
    cluster, owners = newest_conflict(seed)
    settler, *others = owners
    for node in others:
        cluster.network.links[settler, node].holds = is_prune
    assert cluster.run(A_WHILE_US, until=lambda: count_held(cluster) == 2)
    cluster.hosts[settler].kill(keeps=False)
    cluster.run(10_000)
    cluster.hosts[settler].start()
    cluster.run(1_000_000)
    (b_dot,) = [one.dot for one in held(cluster, others[0]).versions if one.value == b"B"]
    over_b = Read(NAME, cluster.now_us, shown=Context({}, frozenset((b_dot,))))
    laggard = Client(cluster, 92, lag_ms=600_000, restamps=False)
    assert laggard.put(KEY, b"C", at=others[0], context=over_b).outcome == OK
    cluster.run(1_000_000)
    return cluster, owners


def newest_conflict(seed: int) -> tuple[Cluster, list[NodeNumber]]:
    """Return a cluster that resolves by timestamp, and in which all replicas hold A and B."""
    cluster = Cluster(seed, keyspace=NEWEST)
    cluster.run(10_000)
    owners = list(cluster.owners(NAME))
    for link in cluster.network.links.values():
        link.holds = lambda message: (
            isinstance(message, ReplicaWrite) and message.kind is WriteKind.WRITE
        )
    writes: list[Write] = []
    for number, (node, value) in enumerate(((owners[1], b"A"), (owners[2], b"B"))):
        client = Client(cluster, 95 + number, restamps=False)
        writes.append(client.put(KEY, value, at=node, wait=False))
        cluster.run(20_000)
        client.close()
    for link in cluster.network.links.values():
        link.holds = None
        link.held.clear()
    cluster.run(2 * DEADLINE_US)
    assert answer(cluster) == b"B"
    assert {tuple(values(held(cluster, node))) for node in owners} == {(b"A", b"B")}
    return cluster, owners


def test_prunes_overtaken_by_a_write_are_ignored(seed: int) -> None:
    cluster, owners = stale_prunes(seed)
    assert answer(cluster) == b"A"
    release(cluster, owners[0])
    cluster.run(1_000_000)
    assert answer(cluster) == b"A"


# ---- the conflict log ----------------------------------------------------------------------


def test_conflicts_stay_open_when_the_conflict_log_is_full(seed: int) -> None:
    cluster, owners = conflicted(seed, limits=Limits(conflict_log_bytes=10))
    assert answer(cluster) == b"A"
    cluster.run(A_WHILE_US)
    assert live(cluster) == {b"A", b"B"}
    assert all(settling_of(cluster, node).settled == 0 for node in owners)


@pytest.mark.long
def test_conflict_log_entries_survive_restarts_and_expire_after_their_retention(seed: int) -> None:
    cluster, owners = conflicted(seed, limits=Limits(conflict_log_ms=120_000))
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))
    cluster.run(1_000_000)
    for node in owners:
        cluster.hosts[node].kill()
        cluster.hosts[node].start()
    assert all(logged(cluster).values())
    cluster.run(300_000_000)
    assert not any(logged(cluster).values())


def test_conflict_log_survives_the_replacement_of_all_its_replicas(seed: int) -> None:
    cluster, owners = conflicted(seed)
    assert cluster.run(A_WHILE_US, until=lambda: is_settled(cluster))
    for old in owners:
        (new,) = cluster.add_strangers(1)
        change = ReplaceNode(f"n{old}", f"n{new.number}", f"sim:{new.number}")
        cluster.change(old, b"replaced %d" % old, change)
        assert cluster.run(A_WHILE_US, until=lambda old=old: old not in cluster.hosts)
    assert {*owners}.isdisjoint(cluster.owners(NAME))
    assert logged(cluster) == {node: [b"B"] for node in cluster.owners(NAME)}
    end_well(cluster, [("default", KEY)])
