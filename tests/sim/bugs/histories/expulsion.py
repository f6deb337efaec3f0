"""Histories in which nodes in memory are away for long, while a cache is written.

The key's replicas are called a, b and c. A simulated store reports no free space, so an absent node
is expelled as soon as the other rules allow it.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from kvnode.core.ring.changes import RemoveNode
from kvnode.core.ring.topology import Evict
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY
from tests.sim.bugs.planted import history
from tests.sim.checks import healing
from tests.sim.checks.history import OK
from tests.sim.scenarios.clusters import KEY, NAME, SLOPPY, STRICT, held, pending
from tests.sim.scenarios.stage import Stage, is_exchange
from tests.sim.workloads.cleanup_plans import SHORT_LIMITS
from tests.sim.world.cluster import Cluster


class CacheStage(Stage):
    """A cluster in memory with a cache, in which all replicas hold an old value of the key."""

    def __init__(self, seed, *, nodes=3, keyspace=STRICT):
        cache = replace(keyspace, max_bytes=1 << 20, evict=Evict.LRU)
        limits = Limits(**SHORT_LIMITS, memory_store_bytes=1 << 30)
        super().__init__(Cluster(seed, nodes=nodes, keyspace=cache, limits=limits), NAME)
        self.run(0.1)
        assert self.client(*self.nodes).put(KEY, b"old").outcome == OK
        self.run(0.1)

    def delete_without(self, absent):
        """Delete the key, and wait until the other nodes hold nothing of it."""
        others = [node for node in self.nodes if node != absent]
        assert self.client(*others).delete(KEY).outcome == OK
        self.until(lambda: all(held(self.world, node) == EMPTY for node in others))
        self.until(lambda: not pending(self.world))
        assert self.world.topology.expelled == {absent}

    def read_through(self, node, seconds=3):
        """Have a new client read the key again and again. The checker judges the results."""
        for _ in range(10 * seconds):
            self.client(node).get(KEY, wait=False)
            self.run(0.1)


def _play(script, seed):
    stage = script(seed)
    stage.heal()
    stage.until(lambda: not stage.world.topology.expelled)
    healing.end_well(stage.world, ())
    # The checker alone would excuse a value that was written with w = 1.
    if (value := stage.client(*stage.nodes).get(KEY, r=stage.world.keyspace.n).value) is not None:
        stage.world.fail(NAME, f"{value!r} has returned", name="2-deleted-stays-deleted")


finds = partial(history, _play)


@finds()
def frozen_node_resumes_after_the_tombstone_is_purged(seed):
    stage = CacheStage(seed)
    c = stage.nodes[2]
    stage.world.hosts[c].pause()
    stage.run(1.5)
    stage.delete_without(c)
    stage.hold(is_exchange)
    stage.world.hosts[c].resume()
    stage.read_through(c)
    return stage


@finds("an expelled node keeps its data")
def cut_off_node_has_a_write_that_no_node_clock_covers(seed):
    stage = CacheStage(seed)
    c = stage.nodes[2]
    stage.separate([c])
    assert stage.client(c).put(KEY, b"replaced", w=1).outcome == OK
    stage.run(0.1)
    stage.delete_without(c)
    stage.run(3)  # The traces go too.
    stage.reconnect()
    stage.read_through(c)
    return stage


@finds()
def cut_off_node_returns_after_its_hints_are_gone(seed):
    stage = CacheStage(seed, nodes=5, keyspace=SLOPPY)
    a = stage.nodes[0]
    stage.separate([a])
    stage.delete_without(a)
    stage.reconnect()
    stage.read_through(a)
    return stage


@finds()
def all_nodes_restart_while_one_is_expelled(seed):
    stage = CacheStage(seed)
    a, b, c = stage.nodes
    stage.world.hosts[c].end("killed")
    stage.delete_without(c)
    stage.restart(a, b)
    stage.until(lambda: all(stage.world.hosts[n].incarnation.replica.is_proven for n in (a, b)))
    stage.world.hosts[c].start()
    return stage


@finds()
def survivor_restarts_before_the_expulsion(seed):
    stage = CacheStage(seed)
    _, b, c = stage.nodes
    stage.world.hosts[c].pause()
    stage.restart(b)
    stage.delete_without(c)
    stage.world.hosts[c].resume()
    stage.read_through(c)
    return stage


@finds()
def another_replica_is_removed_while_one_is_expelled(seed):
    stage = CacheStage(seed, nodes=5)
    a, b, c, *_ = stage.nodes
    stage.world.hosts[c].pause()
    stage.run(1.5)
    stage.delete_without(c)
    stage.world.change(a, b"removal", RemoveNode(f"n{b}"))
    stage.run(3)
    stage.world.hosts[c].resume()
    stage.read_through(c)
    stage.until(lambda: b not in stage.world.hosts)
    stage.nodes = tuple(stage.world.hosts)
    return stage


@finds("a write quorum is expelled")
def two_of_five_nodes_are_cut_off_with_a_client(seed):
    stage = CacheStage(seed, nodes=5)
    a, b, c, *_ = stage.nodes
    stage.separate([a, b])
    assert stage.client(a, b).delete(KEY).outcome == OK
    stage.run(12)
    stage.reconnect()
    stage.read_through(c)
    return stage


@finds("a node expels a replica without agreement")
def one_of_two_nodes_deletes_while_the_other_is_cut_off(seed):
    stage = CacheStage(seed, nodes=2, keyspace=replace(STRICT, n=2, r=1, w=1))
    a, b = stage.nodes
    stage.separate([b])
    assert stage.client(a).delete(KEY).outcome == OK
    stage.run(12)
    return stage
