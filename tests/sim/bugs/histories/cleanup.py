"""Each rule of counter cleanup is needed: a scripted history breaks an invariant without it.

Every history runs on the unmodified code, where it must break nothing, and with each mutant that it
is meant to find (tests/sim/bugs/cleanup.py). The replicas are called a, b, c and so on. Node a runs
the cleanup job.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from kvnode.core.versions.record import encode
from tests.sim.bugs.planted import history
from tests.sim.checks.excuses import Excuse
from tests.sim.scenarios.counter_stage import CLEANUP_S, NAME, SLOPPY, STRICT, CounterStage, staging
from tests.sim.scenarios.stage import is_exchange, is_handoff, is_read, is_request, is_write
from tests.sim.world.clocks import uncorrected_clocks


def _play(script, _seed):
    with staging():
        stage = script()
        stage.check()
    assert stage.world.watch.excuses.used.keys() <= {Excuse.SLOPPY_STALE_READ}


finds = partial(history, _play)


@finds("ended", "never due")
def paused_writer_resumes_after_reaping():
    stage = CounterStage()
    a, b, _ = stage.nodes
    writer = stage.client(a)
    stage.call(writer, "count")
    paused_ms = stage.world.wall_ms
    stage.call(stage.client(b), "count_delete")
    stage.until_reaped()
    # The client's clock stood still during the pause, as that of a virtual machine can.
    missed_s = (stage.world.wall_ms - paused_ms) / 1_000
    writer.engine.clock._slept_s = lambda: -missed_s
    stage.call(writer, "count")
    return stage


@finds("unclosed")
def writer_continues_long_after_a_delete():
    stage = CounterStage()
    a, b, _ = stage.nodes
    writer = stage.client(a)
    stage.call(writer, "count", timeout_ms=4_000)  # The timeout lengthens the life of its id.
    stage.call(stage.client(b), "count_delete")
    stage.run(3.5)
    stage.call(writer, "count", timeout_ms=100)
    return stage


@finds("grace")
@uncorrected_clocks
def writer_uses_a_replica_whose_clock_is_behind():
    stage = CounterStage(max_skew_ms=5_000, exchange_interval_ms=500)
    a, b, c = stage.nodes
    stage.world.hosts[c].set_clock(-4_500)
    stage.run(5)
    writer = stage.client(c, lag_ms=4_500)
    stage.hold(is_write, (a, b), (c,))
    stage.hold(is_read, (c,), (a, b))
    stage.call(writer, "count")
    stage.run(0.7)
    stage.call(writer, "count")
    stage.world.hosts[c].set_clock(0)
    return stage


@finds("writers", "never folded")
def writer_continues_where_a_fold_has_not_arrived():
    stage = CounterStage()
    a, b, c = stage.nodes
    stage.call(stage.client(c), "count")
    stage.run(5)
    stage.hold(is_write, (a, b), (c,))
    stage.hold(is_read, (c,), (a, b))
    writer = stage.client(c)
    stage.call(writer, "count", timeout_ms=4_000)
    stage.run(3.5)
    stage.call(writer, "count", timeout_ms=100)
    return stage


@finds("hints")
def increment_waits_in_hints():
    stage = CounterStage(nodes=5, keyspace=SLOPPY)
    a, b, c, d, e = stage.nodes
    writer = stage.client(*stage.nodes)
    stage.call(writer, "count", timeout_ms=4_000)
    for node in (a, b, c):
        writer.cut(node)
        writer.streams[node].end("unreachable")
    stage.separate((a, b, c), (d, e))
    stage.call(writer, "count")
    stage.hold(is_handoff, (d, e), (a, b, c))
    stage.world.heal()
    stage.run(CLEANUP_S)
    return stage


@finds("replicas")
def increment_misses_two_of_five_replicas():
    stage = CounterStage(nodes=5, keyspace=replace(STRICT, n=5, r=3, w=3))
    a, b, *others = stage.nodes
    writer = stage.client(others[0])
    stage.call(writer, "count")
    stage.detach((a, b), others)
    stage.call(writer, "count")
    stage.run(CLEANUP_S)
    return stage


@finds("early expiry")
def writers_end_before_the_expiry():
    stage = CounterStage()
    client = stage.client(stage.nodes[0])
    stage.call(client, "count", ttl_ms=10_000)
    stage.call(stage.client(stage.nodes[1]), "count")
    stage.run(9)
    stage.call(client, "count_get")
    stage.until_reaped()
    return stage


@finds("open window")
def counter_starts_again_where_it_was_reaped():
    stage = CounterStage()
    a, b, c = stage.nodes
    stage.call(stage.client(a), "count", ttl_ms=500)
    stage.until_closed(c)
    stage.run(0.5)
    stage.hold(is_exchange, (c,), (a, b))  # Node c gets no proof, and so keeps the tombstone.
    stage.until_reaped(a)
    stage.call(stage.client(a), "count")
    stage.call(stage.client(c), "count_get")
    return stage


@finds("folded sum")
def delete_is_concurrent_with_a_fold():
    stage = CounterStage()
    a, b, c = stage.nodes
    stage.call(stage.client(a), "count")
    before = stage.record(a)
    stage.hold(is_write, (a,), (b, c))
    stage.until(lambda: stage.record(a) != before)
    stage.detach((a,), (b, c))
    stage.call(stage.client(c), "count_delete")
    stage.heal()
    stage.until_reaped()
    return stage


@finds("later touch")
def touch_is_concurrent_with_closing():
    stage = CounterStage()
    a, b, c = stage.nodes
    client = stage.client(c)
    stage.call(client, "count")
    stage.call(client, "count_delete")
    stage.hold(is_write, (a,), (b, c))
    stage.until_closed(a)
    stage.detach((a,), (b, c))
    stage.call(client, "count")
    stage.call(client, "count_expire", ttl_ms=3_000)
    stage.heal()
    stage.until_reaped()
    return stage


@finds("reaping hints")
def hint_carries_a_state_from_before_the_delete():
    stage = CounterStage(nodes=5, keyspace=SLOPPY)
    a, b, c, d, e = stage.nodes
    stage.call(stage.client(a), "count")
    stage.hold(is_write, (a, b), (c,))
    stage.hold(is_request, (c,), (a, b))
    stage.call(stage.client(a), "count_delete")
    deleted = stage.record(a)
    stage.until_closed(b)
    stage.separate((a, b), (c, d, e))
    stage.call(stage.client(c), "count")
    stage.hold(is_request, (a, b), (c,))
    stage.hold(is_request, (c, d, e), (a, b))
    # Node c receives the tombstone, but a and b learn nothing of its increment.
    stage.repair(a, c, encode(NAME, deleted))
    stage.repair(a, c, encode(NAME, stage.record(a)))
    stage.world.heal()
    stage.run(CLEANUP_S)
    stage.release((d, e), (a, b))
    stage.until(lambda: not any(stage.world.hosts[n].incarnation.hints.pending for n in (d, e)))
    stage.call(stage.client(a), "count_get")
    return stage


@finds("old copy")
def state_from_before_the_delete_arrives_after_the_reaping():
    stage = CounterStage()
    a, _, c = stage.nodes
    stage.call(stage.client(a), "count")
    old = encode(NAME, stage.record(c))
    stage.call(stage.client(a), "count_delete")
    stage.until_reaped()
    stage.repair(c, a, old)
    return stage


def _counter_is_used_again_before_a_rollback(*, restarts):
    stage = CounterStage()
    a, _, c = stage.nodes
    host = stage.world.hosts[c]
    stage.call(stage.client(a), "count")
    image = host.disk.image()
    if restarts:
        stage.restart(c)
    stage.call(stage.client(a), "count_delete")
    stage.until_reaped()
    stage.call(stage.client(a), "count")
    host.kill()
    host.restore(image)
    host.start()
    return stage


@finds("an old copy is not checked")
def replica_starts_from_a_copy_of_an_earlier_run():
    return _counter_is_used_again_before_a_rollback(restarts=True)


@finds("peers remember only starts")
def replica_starts_from_a_snapshot_of_its_last_run():
    return _counter_is_used_again_before_a_rollback(restarts=False)


@finds()
def put_replaces_a_tombstone_that_one_replica_has_missed():
    stage = CounterStage()
    a, b, c = stage.nodes
    client = stage.client(a)
    stage.call(client, "count")
    stage.call(client, "count_delete")
    stage.hold(is_write, (a, b), (c,))
    stage.hold(is_request, (c,), (a, b))
    stage.until_closed(b)
    stage.call(client, "count_reset")
    return stage
