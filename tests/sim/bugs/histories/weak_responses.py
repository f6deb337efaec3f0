"""Histories in which a hint or a stale replica responds sooner than a node that knows better."""

from __future__ import annotations

from functools import partial

from kvnode.core.messages.events import PeerMessage, WriteKind
from kvnode.core.settings import Limits
from tests.sim.bugs.planted import history
from tests.sim.checks.counters import Counters
from tests.sim.checks.excuses import WITH_ONE_FAULT
from tests.sim.checks.history import OK
from tests.sim.scenarios.clusters import KEY, NAME, SLOPPY, cluster_of, held
from tests.sim.scenarios.stage import SECOND_US, Stage, is_exchange, is_handoff, is_write
from tests.sim.workloads.cleanup_plans import SHORT_LIMITS
from tests.sim.world.keys import storage_key
from tests.sim.world.single_faults import await_readiness


def _play(script, seed: int, key=NAME, **limits) -> None:
    stage = Stage(cluster_of(seed, keyspace=SLOPPY, limits=Limits(**limits)), key)
    stage.run(0.3)
    script(stage)


finds = partial(history, _play)


def _is_repair(message: PeerMessage) -> bool:
    return is_write(message) and message.kind is WriteKind.REPAIR


@finds("a weak acknowledgement counts at once")
def replica_loses_power_before_its_sync_while_another_is_down(stage: Stage) -> None:
    world, (a, slow, dead, *spare) = stage.world, stage.nodes
    world.watch.excuses.allowed = WITH_ONE_FAULT  # The write itself meets only one fault.
    stage.hold(is_exchange)
    stage.client(a).put(KEY, b"old", at=a, w=3)
    world.hosts[dead].end("killed")
    stage.run(0.5)
    world.hosts[slow].disk.sync_us = 80_000
    assert stage.client(a).put(KEY, b"new", at=a).outcome == OK
    for node in (a, slow, *spare):
        world.hosts[node].kill(keeps=False)
    for node in (slow, dead):
        world.hosts[node].start()
    stage.run(3)
    assert stage.client(slow).get(KEY, at=slow).value == b"new"


@finds("a replica that is behind counts at once")
def two_replicas_return_long_before_their_hints(stage: Stage) -> None:
    world, (b, c, a, *_) = stage.world, stage.nodes
    stage.hold(is_exchange)
    stage.hold(is_handoff)
    stage.client(a).put(KEY, b"old", at=a, w=3)
    for node in (b, c):
        world.hosts[node].end("killed")
    stage.run(0.5)
    assert stage.client(a).put(KEY, b"new", at=a).outcome == OK
    for node in (b, c):
        world.hosts[node].start()
    stage.run(1)
    stage.hold(_is_repair)
    for node in (b, c):
        assert stage.client(node).get(KEY, at=node).value == b"new"


@finds("a slow repair decides a read", **SHORT_LIMITS)
def old_copy_is_read_while_repairs_are_slow(stage: Stage) -> None:
    world, (old, a, b, *_) = stage.world, stage.nodes
    host = world.hosts[old]
    stage.client(a).put(KEY, b"deleted", at=a, w=3)
    image = host.disk.image()
    stage.restart(old)
    stage.client(a).delete(KEY, at=a)
    stage.until(lambda: not any(held(world, node, NAME).versions for node in (old, a, b)))
    stage.hold(is_exchange)
    stage.hold(_is_repair)
    host.kill()
    host.restore(image)
    host.start()
    stage.run(0.5)
    read = stage.client(old).get(KEY, at=old, wait=False)
    stage.run(0.5)
    for node in (a, b):
        world.network.release(old, node)
    stage.until(lambda: read.outcome)
    assert (read.outcome, read.value) == (OK, None)


@finds("a relay drops the replicas' records", key=storage_key("default", b"#0"))
def stale_replica_counts_while_it_reaches_only_fallback_nodes(stage: Stage) -> None:
    world, (stale, a, b, *_) = stage.world, stage.nodes
    world.watch.excuses.allowed = WITH_ONE_FAULT
    counters = Counters(world)
    stage.separate([stale])
    stage.hold(is_write, targets=[stale])
    first = counters.add(stage.client(a), "default", "#0", timeout_us=SECOND_US)
    stage.until(lambda: first.outcome == OK)
    # The hint of the first increment is on the other fallback node.
    spare = (node for node in stage.nodes if node not in (stale, a, b))
    relay = next(node for node in spare if not world.hosts[node].incarnation.hints.pending)
    world.reconnect(stale, relay)
    stage.run(2)
    second = counters.add(stage.client(stale), "default", "#0", timeout_us=SECOND_US)
    stage.until(lambda: second.outcome == OK)


@finds("a contact report is never sent")
def node_restarts_and_becomes_ready(stage: Stage) -> None:
    stage.restart(stage.nodes[0])
    await_readiness(stage.world, within_us=3 * SECOND_US)
