"""Histories in which a replica lacks a write, or meets one for the second time."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import count

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.messages.background import HashesResponse, KeysResponse
from kvnode.core.ring.topology import Durability
from tests.sim.bugs.planted import history
from tests.sim.checks.history import OK
from tests.sim.scenarios.clusters import KEY, NAME, STRICT, cluster_of
from tests.sim.scenarios.stage import Stage, is_exchange, is_write
from tests.sim.world.touching import touch


def _play(script, seed: int, **settings) -> None:
    stage = Stage(cluster_of(seed, keyspace=replace(STRICT, **settings)), NAME)
    stage.hold(is_exchange)
    script(stage)


finds = partial(history, _play)


@finds("a discarded node clock waives sessions", r=1)
def session_reads_from_a_stale_replica_that_has_found_a_garbled_record(stage: Stage) -> None:
    world, (a, b, stale, *_) = stage.world, stage.nodes
    keys = (b"%d" % number for number in count())
    partition = world.partition_of(NAME)
    other = next(key for key in keys if world.partition_of(encode_key("default", key)) == partition)
    session = stage.client(*stage.nodes)
    stage.client(a).put(KEY, b"old", at=a, w=3)
    stage.client(b).put(other, b"other", at=b, w=3)
    stage.hold(is_write, [a], [stale])
    stage.client(a).put(KEY, b"new", at=a)
    assert session.get(KEY, at=a).value == b"new"
    world.hosts[stale].disk.garble(Family.RECORDS, encode_key("default", other), 20)
    stage.client(stale).get(other, at=stale)
    writer, replica = (world.hosts[node].incarnation.replica for node in (a, stale))
    stage.until(lambda: not replica.node_clock.floor(partition, writer.actor))
    stage.separate([stale])
    assert session.get(KEY, at=stale).value == b"new"


def _recover_from_power_failure(stage: Stage, unreadable: dict[int, bytes]) -> None:
    """Cut the power of all nodes twice, damage some disks, and expect no report of a loss."""
    world = stage.world
    stage.run(2)
    for number, host in world.hosts.items():
        host.kill()
        if number in unreadable:
            host.disk.unreadable(Family.RECORDS, unreadable[number])
            host.disk.rebuild_reason = "injected"
    for host in world.hosts.values():
        host.start()
        host.kill()
        host.start()
    stage.allow(is_exchange)
    stage.until(lambda: all(host.incarnation.replica.is_proven for host in world.hosts.values()))
    world.watch.loss_reports.check()
    assert not any(host.incarnation.replica.proofs.lost.losses() for host in world.hosts.values())


@finds("an intact store vouches for nothing", durability=Durability.PERIODIC)
def all_nodes_lose_power_and_one_is_damaged(stage: Stage) -> None:
    stage.client(*stage.nodes).put(KEY, b"value", w=3)
    _recover_from_power_failure(stage, {stage.nodes[0]: NAME})


@finds("damage widened to its partition", durability=Durability.PERIODIC)
def all_nodes_lose_power_and_each_replica_loses_another_key(stage: Stage) -> None:
    world, keys = stage.world, (b"%d" % number for number in count())
    names = ((key, encode_key("default", key)) for key in keys)
    neighbours = (each for each in names if world.partition_of(each[1]) == world.partition_of(NAME))
    unreadable = {}
    for node, (key, name) in zip(stage.nodes[:3], neighbours, strict=False):
        stage.client(node).put(key, b"value", w=3, at=node)
        unreadable[node] = name
    _recover_from_power_failure(stage, unreadable)


@finds("a touch overlooks its earlier attempt")
def touch_is_forwarded_again_after_its_ttl_has_passed(stage: Stage) -> None:
    world, entry = stage.world, stage.nodes[-1]
    stage.client(entry).put(KEY, b"value", w=3)
    stage.run(0.5)  # The nodes finish exchanging their contact reports.
    for node in stage.nodes[:3]:
        world.network.links[node, entry].holds = lambda _: True
    call = touch(stage.client(entry), KEY, 100, at=entry, wait=False)
    stage.run(0.2)
    (first,) = [node for node in stage.nodes[:3] if world.network.links[node, entry].held]
    for node in stage.nodes[:3]:
        world.network.forget(node, entry)
    world.hosts[first].end("killed")
    stage.until(lambda: call.outcome)
    assert call.attempts == 1, "the history went otherwise"
    assert stage.client(entry).get(KEY).value is None
    assert call.outcome == OK


@finds("a touch trusts the first response")
def touch_at_a_replica_that_missed_a_put(stage: Stage) -> None:
    stale, other, *_ = stage.nodes
    ada, bob = stage.client(other), stage.client(stale)
    ada.put(KEY, b"old", w=3)
    stage.run(2)
    stage.hold(is_write, targets=[stale])
    ada.put(KEY, b"new", ttl_ms=2_000)
    stage.run(0.1)
    stage.allow(is_write)
    touch(bob, KEY, 60_000)
    stage.run(4)
    assert ada.get(KEY).value == b"new"


@finds("a touch ignores a later one")
def touch_arrives_after_a_later_one(stage: Stage) -> None:
    first, second, *_ = stage.nodes
    ada, bob = stage.client(first), stage.client(second, lag_ms=500)
    stage.client(first).put(KEY, b"value", w=3)
    stage.run(2)
    touch(ada, KEY, 60_000)
    touch(bob, KEY, 1_000)
    stage.run(3)
    assert ada.get(KEY).value is None


@finds("a touch replaces a concurrent write")
def touch_arrives_after_a_put(stage: Stage) -> None:
    first, second, third, *_ = stage.nodes
    ada, bob = stage.client(first), stage.client(third)
    ada.put(KEY, b"old", w=3)
    touch(ada, KEY, 60_000)
    stage.run(0.1)
    stage.hold(is_write, targets=[third])
    touch(ada, KEY, 90_000)
    stage.hold(is_write, [third], [first])
    assert bob.put(KEY, b"new").outcome == OK
    stage.deliver(is_write, first, third)
    assert stage.client(second).get(KEY).value == b"new"


@finds("a gap between two logs not reported")
def power_cut_takes_the_end_of_a_log_and_leaves_the_next_log(stage: Stage) -> None:
    host = stage.world.hosts[stage.nodes[0]]
    stage.client(host.number).put(KEY, b"value", w=3)
    host.end()
    host.disk.flush()
    for value in (b"in the older log", b"in the newer log"):
        batch = WriteBatch()
        batch.put(Family.META, b"filler", value)
        host.disk.write(batch)
    host.disk.cut(0, 1, 2)
    host.start()
    assert stage.client(stage.nodes[1]).get(KEY).value == b"value"


@finds("an aborted exchange counts as complete")
def exchange_times_out_after_the_roots_have_differed(stage: Stage) -> None:
    a, b, stale, *_ = stage.nodes
    stage.hold(is_write, [a, b], [stale])
    assert stage.client(a).put(KEY, b"value", at=a).outcome == OK
    stage.allow(is_exchange)
    stage.hold(lambda message: isinstance(message, HashesResponse | KeysResponse))
    stage.run(40)
    stage.heal()
    stage.run(40)
    assert stage.client(b).get(KEY, at=b).value == b"value"
