"""Step-by-step regression scenarios for bugs that the simulator found and no saved plan shows.

Each scenario passes on the current store, and fails when its fix is reverted (`BEFORE`). The bugs
that a plan does show are in tests/sim/regressions.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct

import pytest

from kvclient._base import clock
from kvclient._routing.attempts import Attempts
from kvclient._routing.operation import Operation
from kvclient._sessions import session as sessions
from kvclient._sessions.session import CONTEXT_HEAD_BYTES, MAC_BYTES, Pairs, Session, pack_pairs
from kvclient.bounds import BOUNDS, Bounds
from kvnode.core.base.batch import Family
from kvnode.core.jobs.conflicts.settler import Settler
from kvnode.core.jobs.integrity import rollback
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import ReapedRecord
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.tasks.steps import Sleep, Steps
from kvnode.core.versions.types.counter import COUNTER
from kvnode.lifecycle import startup
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.storage.port import Engine
from kvproto import peer_pb2
from tests.sim.bugs.planted import Mutant, Place, planted
from tests.sim.checks.checker import OK, Read
from tests.sim.regressions.reverted import (
    recovery_waits_for_damaged_replicas,
    uncovered_records_are_served,
)
from tests.sim.scenarios import counter_stage
from tests.sim.scenarios.counter_stage import SLOPPY, CounterStage, staging
from tests.sim.scenarios.stage import Stage, is_exchange
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.disk import Image
from tests.sim.world.host import Host

pytestmark = pytest.mark.slow

S = 1_000_000
KEY = b"k"
NAME = encode_key("default", KEY)
QUIET = Limits(exchange_interval_ms=86_400_000)
ONE = Keyspace(name="default", n=3, r=1, w=1, sloppy=False)
SLOPPY_ONE = Keyspace(name="default", n=3, r=1, w=1)


def cluster_of(
    seed: int, keyspace: Keyspace | None = None, limits: Limits | None = None
) -> Cluster:
    """Return a cluster of five linked nodes, with a strict keyspace by default."""
    cluster = Cluster(seed, keyspace=keyspace, limits=limits)
    cluster.run(10_000)
    return cluster


def must(is_so: bool) -> None:
    """Require a precondition of a scenario. A failure raises LookupError, not AssertionError."""
    if not is_so:
        raise LookupError("the scenario does not come about")


def apart(cluster: Cluster, *nodes: NodeNumber) -> None:
    """Isolate nodes, and wait until all nodes have noticed."""
    for node in nodes:
        cluster.isolate(node)
    cluster.run(3 * S)


def heal(cluster: Cluster) -> None:
    """Restore all links, and wait until all running nodes are linked again."""
    cluster.heal()
    cluster.run(S)
    incarnations = [
        host.incarnation for host in cluster.hosts.values() if host.incarnation is not None
    ]
    wanted = len(incarnations) - 1
    must(
        cluster.run(
            10 * S,
            until=lambda: all(
                len(incarnation.coordinator.reachable) == wanted for incarnation in incarnations
            ),
        )
    )


def neighbour(cluster: Cluster) -> bytes:
    """Return another key of the same partition."""
    partition = cluster.partition_of(NAME)
    names = (b"k%d" % number for number in range(1_000))
    return next(
        name for name in names if cluster.partition_of(encode_key("default", name)) == partition
    )


# ---- sessions --------------------------------------------------------------------------------


def a_put_over_an_old_read_makes_a_session_forget_nothing(seed: int) -> None:
    """A fallback node hands off a session's put, then accepts one with an older context.

    The second put's single dot does not imply the first put, which the replica that is read next
    does not have.
    """
    cluster = cluster_of(seed, SLOPPY_ONE, QUIET)
    a, b, c = cluster.owners(NAME)
    fallback, other = (node for node in cluster.hosts if node not in (a, b, c))
    client = Client(cluster, 0)
    nothing = client.get(KEY, at=a)
    apart(cluster, fallback)
    must(client.put(KEY, b"first", at=fallback).outcome == OK)
    heal(cluster)
    must(cluster.run(60 * S, until=lambda: not _hints(cluster, fallback)))
    for owner in (a, b, c):
        cluster.cut(fallback, owner)
        cluster.cut(other, owner)  # Otherwise it would relay the put, and return the first one.
    cluster.run(3 * S)
    must(client.put(KEY, b"second", at=fallback, context=nothing).outcome == OK)
    cluster.run(S)
    cluster.heal()
    cluster.isolate(fallback)
    must(cluster.run(60 * S, until=lambda: not _hints(cluster, other)))
    cluster.run(10 * S)  # A replica that is still behind would ask the others in any case.
    holder = next(node for node in (b, c) if _has(cluster, node, b"second"))
    must(not _has(cluster, holder, b"first"))
    assert client.get(KEY, at=holder).outcome == OK  # or 5-session-goes-on fails


def a_single_dot_asks_for_nothing_that_nobody_has(seed: int) -> None:
    """Two responses arrive out of order, and the later lacks a single dot of the earlier.

    The counters below that dot exist only on a dead node and are not the session's, so the session
    must not require them.
    """
    cluster = cluster_of(seed, limits=QUIET)
    a, b, _ = cluster.owners(NAME)
    client, rival = Client(cluster, 0), Client(cluster, 1)
    client.put(KEY, b"old", at=a, w=3)
    before = client.get(KEY, at=a, r=3)
    cluster.isolate(a)
    rival.put(neighbour(cluster), b"only there", at=a, timeout_us=S // 2)
    cluster.run(3 * S)
    rival.put(KEY, b"rival", at=b, context=before)
    heal(cluster)
    read = _answer_held_back(cluster, client, at=b)
    must(client.put(KEY, b"new", at=a, context=before, w=3).outcome == OK)
    client.reconnect(b)
    must(cluster.run(S, until=lambda: read.outcome is not None))
    cluster.hosts[a].kill()
    cluster.run(2 * S)
    assert client.get(KEY, at=b).outcome == OK


def what_finds_no_room_is_counted_as_forgotten(seed: int) -> None:
    """Three concurrent reads return three siblings, but the session has space for only two.

    It can keep one context and one extra (actor, counter) pair.
    """
    cluster = cluster_of(seed, ONE, QUIET)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0, bounds=Bounds(session_partition_pairs=1))
    apart(cluster, a, b, c)
    for number, node in enumerate((a, b, c)):
        write = Client(cluster, 1 + number).put(KEY, b"v%d" % number, at=node)
        must(write.outcome == OK)
    for node in (a, b, c):
        client.cut(node)
    reads = [client.get(KEY, at=node, wait=False) for node in (a, b, c)]
    for node, read in zip((a, b, c), reads, strict=True):
        client.reconnect(node)
        must(cluster.run(S // 10, until=lambda read=read: read.outcome == OK))  # type: ignore[misc]
    # The session keeps the third context, plus the pair of the newer actor of the other two.
    incarnations = {node: cluster.hosts[node].incarnation for node in (a, b)}
    kept = max((a, b), key=lambda node: incarnations[node].replica.actor)  # type: ignore[union-attr]
    cluster.reconnect(kept, c)
    cluster.run(3 * S)
    assert client.get(KEY, at=c).outcome == OK  # or 5-session-goes-on fails


def _answer_held_back(cluster: Cluster, client: Client, *, at: NodeNumber) -> Read:
    """Start a read whose response is held until the client's link is restored."""
    read = client.get(KEY, at=at, wait=False)
    incarnation = cluster.hosts[at].incarnation
    assert incarnation is not None
    must(cluster.run(S, until=lambda: incarnation.coordinator.in_flight > 0))
    client.cut(at)
    cluster.run(20_000)
    must(read.outcome is None)
    return read


def _hints(cluster: Cluster, node: NodeNumber) -> list[tuple[bytes, bytes]]:
    return cluster.hosts[node].engine.scan(Family.HINTS, b"", None, 10)


def _has(cluster: Cluster, node: NodeNumber, value: bytes) -> bool:
    (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [NAME])
    return isinstance(data, bytes) and value in data


# ---- clients -----------------------------------------------------------------------------------


def a_node_whose_clock_is_off_tells_clients_no_time(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    cluster.hosts[a].set_clock(300_000)
    client = Client(cluster, 0)
    cluster.run(30 * S)  # the client's initial time sample has expired
    client.get(KEY, at=a)
    write = client.put(KEY, b"v", at=b)
    assert (write.outcome, write.attempts) == (OK, 1)


def a_client_that_one_node_dragged_ahead_is_set_right_by_two_others(seed: int) -> None:
    """The node is cut off from the peers that would show it that its clock is wrong."""
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    cluster.isolate(a)
    cluster.run(3 * S)
    cluster.hosts[a].set_clock(300_000)
    client = Client(cluster, 0)
    for node in (a, b, c):
        client.get(KEY, at=node)
    write = client.put(KEY, b"v", at=b)
    assert (write.outcome, write.attempts) == (OK, 1)


def while_nobody_is_there_operations_ask_no_more_often_than_is_set(seed: int) -> None:
    cluster = cluster_of(seed)
    client = Client(cluster, 0)
    cluster.run(S)
    for host in cluster.hosts.values():
        host.kill()
    cluster.run(S)
    looked = [0]
    choose = client.engine.router.choose

    def counting(operation: Operation, now: float) -> object:
        looked[0] += 1
        return choose(operation, now)

    client.engine.router.choose = counting  # type: ignore[assignment]
    for _ in range(10):
        client.get(KEY, timeout_us=4 * S, wait=False)
    cluster.run(2 * S)
    assert 10 < looked[0] <= 10 * 2_000 / BOUNDS.nobody_ms


# ---- nodes -------------------------------------------------------------------------------------


def trees_that_outlived_their_records_are_not_believed(seed: int) -> None:
    cluster = cluster_of(seed)
    c = cluster.owners(NAME)[2]
    must(Client(cluster, 0).put(KEY, b"v", w=3).outcome == OK)
    cluster.run(S)
    host = cluster.hosts[c]
    host.stop()
    families = host.disk.spaces.families
    for name in list(families[Family.RECORDS]):
        del families[Family.RECORDS][name]
    must(bool(families[Family.TREES]))
    host.disk.damage = ("log: its end is lost",)
    host.start()
    incarnation = host.incarnation
    assert incarnation is not None
    must(cluster.run(120 * S, until=lambda: incarnation.replica.is_proven))
    assert Client(cluster, 1).get(KEY, at=c, r=1).value == b"v"


def a_write_that_was_superseded_before_it_came_raises_floors(seed: int) -> None:
    """The write's only disk is lost, and it remains only as a single dot in a tombstone's
    context.
    """
    cluster = cluster_of(seed, ONE)
    a, b, _ = cluster.owners(NAME)
    client, rival = Client(cluster, 0), Client(cluster, 1)
    nothing = client.get(KEY, at=b)
    rival.put(neighbour(cluster), b"v", at=a, w=3)
    rival.put(KEY, b"beside", at=b, w=3)
    cluster.isolate(a)
    must(client.put(KEY, b"v", at=a, context=nothing).outcome == OK)
    must(client.delete(KEY, at=b).outcome == OK)
    cluster.run(S)
    cluster.hosts[a].kill()
    cluster.hosts[a].wipe()
    cluster.hosts[a].start()
    heal(cluster)
    assert cluster.run(160 * S, until=lambda: not any(_records(cluster)))  # the tombstone is reaped


def _records(cluster: Cluster) -> list[object]:
    engines = [cluster.hosts[node].engine for node in cluster.owners(NAME)]
    return [engine.multi_get(Family.RECORDS, [NAME])[0] for engine in engines]


def a_look_that_is_not_paid_for_yet_is_not_tried_before(seed: int) -> None:
    cluster = cluster_of(seed, limits=Limits(settle_keys_per_s=1, settle_after_ms=100))
    keys = [b"k%d" % number for number in range(12)]
    rivals = [Client(cluster, number) for number in range(2)]
    nothing = [rivals[0].get(key) for key in keys]
    for key, read in zip(keys, nothing, strict=True):
        for rival in rivals:
            must(rival.put(key, b"of %d" % rival.number, context=read).outcome == OK)
    before = _turns(cluster)
    cluster.run(2 * S)
    assert max(now - then for now, then in zip(_turns(cluster), before, strict=True)) < 60


def _turns(cluster: Cluster) -> list[int]:
    incarnations = [host.incarnation for host in cluster.hosts.values()]
    return [incarnation.replica.turn for incarnation in incarnations if incarnation is not None]


def an_older_folder_that_was_started_often_is_doubted(seed: int) -> None:
    """When the old data directory meets its peers, its start number is higher than they know."""
    cluster = cluster_of(seed)
    a, _, _ = cluster.owners(NAME)
    host = cluster.hosts[a]
    image = host.disk.image()
    host.end()
    host.start()
    cluster.run(S)
    must(Client(cluster, 0).put(KEY, b"v", at=a).outcome == OK)
    host.end()
    host.restore(image)
    for _ in range(3):
        host.start()
        host.end()
    host.start()
    incarnation = host.incarnation
    assert cluster.run(
        S, until=lambda: incarnation is not None and not incarnation.replica.is_proven
    )


def a_rollback_that_is_reported_late_leaves_no_tombstone(seed: int) -> None:
    """The restored node has overwritten a write of its own, which no other replica ever sees."""
    cluster = cluster_of(seed, ONE)
    a, b, _ = cluster.owners(NAME)
    host, client = cluster.hosts[a], Client(cluster, 0)
    image = host.disk.image()
    host.end()
    host.start()
    cluster.run(S)
    host.end()
    host.restore(image)
    cluster.isolate(a)
    host.start()
    cluster.run(3 * S)
    for value in (b"first", b"second"):
        must(client.put(KEY, value, at=a).outcome == OK)
    heal(cluster)
    must(cluster.run(60 * S, until=lambda: _has(cluster, b, b"second")))
    must(client.delete(KEY, at=b).outcome == OK)
    assert cluster.run(160 * S, until=lambda: not any(_records(cluster)))


def what_a_reaped_delete_merely_postdated_stays_superseded(seed: int) -> None:
    """Only partitioned fallback nodes have the old put, so the deleting client never saw it."""
    cluster = cluster_of(seed, Keyspace(name="default"))
    owners = cluster.owners(NAME)
    fallbacks = [node for node in cluster.hosts if node not in owners]
    for node in fallbacks:
        for owner in owners:
            cluster.cut(node, owner)
    cluster.run(2 * S)
    must(Client(cluster, 0).put(KEY, b"old", at=fallbacks[0]).outcome == OK)
    must(Client(cluster, 1).put(KEY, b"new", at=owners[0]).outcome == OK)
    must(Client(cluster, 2).delete(KEY, at=owners[1]).outcome == OK)
    must(cluster.run(160 * S, until=lambda: not any(_records(cluster))))
    heal(cluster)
    assert cluster.run(30 * S, until=lambda: not any(_hints(cluster, node) for node in fallbacks))
    cluster.run(30 * S)
    assert not any(_records(cluster))
    # No hints are left, so the nodes may forget the key entirely.
    assert cluster.run(160 * S, until=lambda: not any(map(_graves, cluster.hosts.values())))


def _graves(host: Host) -> list[tuple[bytes, bytes]]:
    return host.engine.scan(Family.TOMBSTONES, b"", None, 1)


# ---- damaged stores ----------------------------------------------------------------------------


def _start_rolled_back(stage: Stage, node: NodeNumber, image: Image) -> None:
    """Restart a node on a store that has lost all writes since the image, and reports damage."""
    host = stage.world.hosts[node]
    host.kill()
    host.disk.restore(image._replace(damage=("log: writes behind a flipped bit were dropped",)))
    host.start()


def _count(stage: Stage, node: NodeNumber) -> bytes | None:
    return COUNTER.state_of(stage.record(node).versions).value(stage.world.wall_ms)


def _counter_used_again(stage: CounterStage, node: NodeNumber) -> Image:
    """Count, delete and reap, and count again. Return a node's disk from before the delete."""
    a = stage.nodes[0]
    stage.call(stage.client(a), "count")
    image = stage.world.hosts[node].disk.image()
    stage.call(stage.client(a), "count_delete")
    stage.until_reaped()
    stage.call(stage.client(a), "count")
    return image


def an_uncovered_counter_is_not_merged_with_its_successor(seed: int) -> None:
    """The damaged node restarts before it has met a peer, and then coordinates an increment."""
    with staging():
        stage = CounterStage()
        a, _, c = stage.nodes
        image = _counter_used_again(stage, c)
        stage.separate((c,))
        _start_rolled_back(stage, c, image)
        stage.run(1)
        stage.restart(c)
        stage.hold(is_exchange)
        stage.reconnect()
        stage.call(stage.client(c), "count")
        stage.call(stage.client(a), "count_get")
        stage.check()


def an_uncovered_hint_is_not_merged_with_the_successor_of_its_counter(seed: int) -> None:
    with staging():
        stage = CounterStage(nodes=4, keyspace=SLOPPY)
        a, b, c, fallback = stage.nodes
        stage.separate((c,))
        stage.call(stage.client(a), "count")
        stage.until(lambda: _hints(stage.world, fallback))
        image = stage.world.hosts[fallback].disk.image()
        stage.heal()
        stage.call(stage.client(b), "count_delete")
        stage.until_reaped()
        stage.call(stage.client(a), "count")
        _start_rolled_back(stage, fallback, image)
        stage.until(lambda: not _hints(stage.world, fallback))
        stage.call(stage.client(c), "count_get")
        stage.check()


def an_uncovered_value_does_not_become_the_base_of_a_counter(seed: int) -> None:
    with staging():
        stage = CounterStage()
        a, _, c = stage.nodes
        client, key = stage.client(a), counter_stage.KEY.encode()
        must(client.put(key, b"5", at=a, w=3).outcome == OK)
        image = stage.world.hosts[c].disk.image()
        must(client.delete(key, at=a).outcome == OK)
        stage.until_reaped()
        stage.hold(is_exchange)
        _start_rolled_back(stage, c, image)
        stage.run(1)
        stage.call(stage.client(c), "count")
        assert _count(stage, a) == b"1"


def counters_survive_damage_to_the_stores_of_all_replicas(seed: int) -> None:
    """No replica has a node clock left, and only two have the second increment."""
    with staging():
        stage = CounterStage()
        a, b, c = stage.nodes
        stage.call(stage.client(a), "count")
        stage.separate((c,))
        stage.call(stage.client(b), "count")
        before = _count(stage, a)
        for node in stage.nodes:
            _start_rolled_back(stage, node, stage.world.hosts[node].disk.image())
        stage.heal()
        stage.run(5)
        assert [_count(stage, node) for node in stage.nodes] == [before] * 3
        assert all(host.incarnation.replica.is_proven for host in stage.world.hosts.values())


def a_record_that_is_damaged_on_two_replicas_is_recovered_from_the_third(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    client = Client(cluster, 0)
    must(client.put(KEY, b"v", w=3).outcome == OK)
    for node in (b, c):
        cluster.hosts[node].disk.garble(Family.RECORDS, NAME)
    must(client.get(KEY, at=a, r=3).outcome != OK)
    cluster.run(15 * S)
    assert client.get(KEY, at=a, r=3).value == b"v"


# ---- patches that revert each fix ----------------------------------------------------------


_PAIR = Struct("<QQ")


def _pairs(context: bytes) -> Pairs:
    return dict(_PAIR.iter_unpack(context[CONTEXT_HEAD_BYTES:-MAC_BYTES]))


def _beyond(pairs: Pairs, cover: Pairs) -> Pairs:
    return {actor: counter for actor, counter in pairs.items() if cover.get(actor, 0) < counter}


def _a_single_dot_stands_for_all_below_it() -> list[Place]:
    def before(self: Session, old: sessions._Entry, context: bytes) -> sessions._Entry:
        new, known = _pairs(context), _pairs(old.context)
        if not _beyond(new, known):
            return sessions._Entry(old.context, old.partition, old.extra)
        rest = _beyond({**known, **dict(_PAIR.iter_unpack(old.extra))}, new)
        return sessions._Entry(context, old.partition, pack_pairs(rest.items()))

    return [(Session, "_merged", before)]


def _the_later_answer_leads() -> list[Place]:
    return [(sessions, "_overreach", lambda context, other: 0)]


def _what_finds_no_room_is_not_counted() -> list[Place]:
    merged = Session._merged

    def before(self: Session, old: sessions._Entry, context: bytes) -> sessions._Entry:
        forgotten = self.forgotten
        entry = merged(self, old, context)
        self.forgotten = forgotten
        return entry

    return [(Session, "_merged", before)]


def _a_node_always_tells_its_time() -> list[Place]:
    return [(Node, "time_for_clients", lambda self, now, wall_ms: self.clock.read(wall_ms))]


def _whoever_is_ahead_is_believed() -> list[Place]:
    return [(clock, "middle_of", max)]


def _nobody_is_asked_at_once_again() -> list[Place]:
    later = Attempts._begin_later

    def before(self: Attempts, operation: Operation, at_least_s: float, now: float) -> None:
        later(self, operation, 0.0, now)

    return [(Attempts, "_begin_later", before)]


def _trees_are_believed_without_records() -> list[Place]:
    has = startup._has

    def before(engine: Engine, family: Family) -> bool:
        return family is Family.RECORDS and has(engine, family)

    return [(startup, "_has", before)]


def _floors_pass_only_what_came() -> list[Place]:
    return [(Replica, "_note_single_dots", lambda self, key, context: None)]


def _looks_are_tried_at_once_again() -> list[Place]:
    def before(self: Settler) -> Steps[None]:
        free_at = self._rate.reserve(self.now, 1, self._limits.settle_keys_per_s)
        while self.now < free_at:
            yield Sleep(self.now + 20_000)

    return [(Settler, "_throttle", before)]


def _start_numbers_tell_all() -> list[Place]:
    admit = NodeIdentity._on_rollback

    def before(self: NodeIdentity, hello: peer_pb2.Hello, batch) -> None:
        if hello.known_start >= self.start_number:
            admit(self, hello, batch)

    return [(NodeIdentity, "_on_rollback", before)]


def _a_node_forgets_its_own_writes() -> list[Place]:
    drop = NodeClock.drop
    return [(NodeClock, "drop", lambda self, partition, keep=None: drop(self, partition))]


def _what_was_reaped_is_forgotten() -> list[Place]:
    return [(ReapedRecord, "outranks", lambda self, version: False)]


def _every_hint_is_merged() -> list[Place]:
    return [(Replica, "_has_seen_states", lambda self, key, hint: False)]


def _any_value_becomes_a_base() -> list[Place]:
    return [(Replica, "_may_be_superseded", lambda self, key, record: False)]


def _only_a_proven_replica_ends_a_check() -> list[Place]:
    may_keep = rollback._may_keep
    return [(rollback, "_may_keep", lambda replies, others: may_keep(replies, [*others, 0]))]


Scenario = Callable[[int], None]
BEFORE: dict[Scenario, Callable[[], list[Place]]] = {
    a_put_over_an_old_read_makes_a_session_forget_nothing: _a_single_dot_stands_for_all_below_it,
    a_single_dot_asks_for_nothing_that_nobody_has: _the_later_answer_leads,
    what_finds_no_room_is_counted_as_forgotten: _what_finds_no_room_is_not_counted,
    a_node_whose_clock_is_off_tells_clients_no_time: _a_node_always_tells_its_time,
    a_client_that_one_node_dragged_ahead_is_set_right_by_two_others: _whoever_is_ahead_is_believed,
    while_nobody_is_there_operations_ask_no_more_often_than_is_set: _nobody_is_asked_at_once_again,
    trees_that_outlived_their_records_are_not_believed: _trees_are_believed_without_records,
    a_write_that_was_superseded_before_it_came_raises_floors: _floors_pass_only_what_came,
    a_look_that_is_not_paid_for_yet_is_not_tried_before: _looks_are_tried_at_once_again,
    an_older_folder_that_was_started_often_is_doubted: _start_numbers_tell_all,
    a_rollback_that_is_reported_late_leaves_no_tombstone: _a_node_forgets_its_own_writes,
    what_a_reaped_delete_merely_postdated_stays_superseded: _what_was_reaped_is_forgotten,
    an_uncovered_counter_is_not_merged_with_its_successor: uncovered_records_are_served,
    an_uncovered_hint_is_not_merged_with_the_successor_of_its_counter: _every_hint_is_merged,
    an_uncovered_value_does_not_become_the_base_of_a_counter: _any_value_becomes_a_base,
    counters_survive_damage_to_the_stores_of_all_replicas: _only_a_proven_replica_ends_a_check,
    a_record_that_is_damaged_on_two_replicas_is_recovered_from_the_third: (
        recovery_waits_for_damaged_replicas
    ),
}


@pytest.mark.parametrize("scenario", BEFORE, ids=lambda each: each.__name__)
def test_regression_scenario_passes(scenario: Scenario, seed: int) -> None:
    scenario(seed)


@pytest.mark.long
@pytest.mark.parametrize("scenario", BEFORE, ids=lambda each: each.__name__)
def test_regression_scenario_fails_when_its_fix_is_reverted(scenario: Scenario, seed: int) -> None:
    bug = Mutant(scenario.__name__, "as before its fix", BEFORE[scenario])
    with planted(bug), pytest.raises(AssertionError):
        scenario(seed)
