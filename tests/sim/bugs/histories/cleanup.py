"""Each rule of counter cleanup is needed: a scripted history breaks an invariant without it.

Every history runs on the unmodified code, where it must break nothing, and with each mutant that it
is meant to find (tests/sim/bugs/cleanup.py). The replicas are called a, b, c and so on. Node a runs
the cleanup job.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import count, product

import pytest

from kvnode.core.messages import Instant, ReplicaRead, ReplicaWrite, WriteKind
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.versions.record import encode
from tests.sim.bugs.cleanup import CLEANUP_MUTANTS
from tests.sim.bugs.planted import planted
from tests.sim.checks import healing
from tests.sim.checks.excuses import Excuse
from tests.sim.checks.history import OK
from tests.sim.checks.story import Broken
from tests.sim.scenarios.conditional_stage import is_exchange
from tests.sim.workloads import knobs
from tests.sim.workloads.cleanup_plans import SHORT_KNOBS, SHORT_LIMITS, TIMEOUT_MS
from tests.sim.workloads.cleanup_workloads import CleanupWorkloads
from tests.sim.workloads.plan import Operation
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key

SECOND_US = 1_000_000
CLEANUP_S = 14
"""Long enough for a counter that was just deleted to be reaped, if nothing prevents that."""
KEY = "#key"
NAME = storage_key("default", KEY.encode())
ITEM = Operation(id="o", at_us=0, client=0, kind="", keyspace="default", key=KEY)
STRICT, SLOPPY = Keyspace(name="default", sloppy=False), Keyspace(name="default", sloppy=True)
HISTORIES = {}
"""The history that finds each mutant, by the mutant's name."""


@pytest.fixture(autouse=True)
def _short_times(monkeypatch):
    monkeypatch.setattr(healing, "_WAIT_US", 30 * SECOND_US)
    with knobs.tuned(SHORT_KNOBS | {"core COUNTER_WRITERS_KEPT": 1}):
        yield


def finds(*mutants):
    """Register a history as the one that finds these mutants."""

    def register(history):
        HISTORIES.update(dict.fromkeys(mutants, history))
        return history

    return register


def is_write(message):
    return type(message) is ReplicaWrite


def is_read(message):
    return type(message) is ReplicaRead


def is_request(message):
    return is_write(message) or is_read(message)


def is_handoff(message):
    return is_write(message) and message.kind is WriteKind.HANDOFF


class Stage:
    """A cluster with one counter. `nodes` begins with the counter's replicas."""

    def __init__(self, *, nodes=3, keyspace=STRICT, **limits):
        limits = Limits(**SHORT_LIMITS | limits)
        self.world = Cluster(1, nodes=nodes, keyspace=keyspace, limits=limits)
        self.nodes = tuple(dict.fromkeys((*self.world.owners(NAME), *self.world.hosts)))
        self._numbers = count(1)
        self.workloads = CleanupWorkloads(self.world, [self.client(*self.nodes)])
        self.run(0.1)

    def client(self, *nodes, lag_ms=0):
        """Return a new client that reaches only these nodes."""
        client = Client(self.world, next(self._numbers), lag_ms=lag_ms)
        for node in self.world.hosts.keys() - {*nodes}:
            client.cut(node)
            client.streams[node].end("unreachable")
        return client

    def call(self, client, kind, *, timeout_ms=TIMEOUT_MS, ttl_ms=0):
        """Make a call, and wait until it has succeeded."""
        item = replace(ITEM, kind=kind, timeout_ms=timeout_ms, ttl_ms=ttl_ms)
        call = self.workloads.begin(item, client)
        self.until(lambda: call.outcome is not None)
        assert call.outcome == OK, "the history went otherwise"
        self.run(0.05)

    def hold(self, select, sources, targets):
        """Drop the selected messages between these nodes."""
        for pair in product(sources, targets):
            if pair[0] != pair[1]:
                self.world.network.links[pair].holds = select

    def release(self, sources, targets):
        """Stop dropping messages, and reconnect so that no node waits for a dropped request."""
        for pair in product(sources, targets):
            if pair[0] != pair[1] and (link := self.world.network.links[pair]).holds:
                link.holds = None
                self.world.cut(*pair)
                self.world.reconnect(*pair)

    def repair(self, source, target, state):
        """Deliver a state of the counter to a node, as a repair does."""
        deadline = Instant(self.world.now_us + SECOND_US)
        record = encode(NAME, state)
        self.world.inject(
            source, target, ReplicaWrite(0, NAME, record, deadline, WriteKind.REPAIR, 0)
        )

    def detach(self, some, others):
        """Keep two groups of nodes from reading and writing each other's records."""
        self.hold(is_request, some, others)
        self.hold(is_request, others, some)

    def separate(self, some, others):
        """Cut the links between two groups of nodes, and wait until they have noticed."""
        for pair in product(some, others):
            self.world.cut(*pair)
        self.run(1.5)

    def run(self, seconds):
        self.world.run(int(seconds * SECOND_US))

    def until(self, condition):
        """Run until a condition holds, which the history relies on."""
        assert self.world.run(40 * SECOND_US, until=condition), "the history went otherwise"

    def record(self, node):
        return self.world.watch.cleanup.record(node, NAME)

    def until_closed(self, node):
        """Run until a node holds the counter's tombstone."""
        self.until(lambda: all(one.is_tombstone for one in self.record(node).versions))

    def until_reaped(self, *nodes):
        """Run until these nodes, or all, hold nothing of the counter, as they must."""

        def describe():
            left = [node for node in nodes or self.nodes if self.record(node).versions]
            return f"nodes {left} hold the counter" if left else ""

        healing.wait_until(self.world, describe, "13-nothing-remains")

    def heal(self):
        self.release(self.nodes, self.nodes)
        self.world.heal()

    def check(self):
        """Heal the cluster, and check the counter as at the end of a random plan."""
        self.heal()
        self.workloads.check_healed(healing.end_well(self.world, ()))


@finds("ended", "never due")
def paused_writer_resumes_after_reaping():
    stage = Stage()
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
    stage = Stage()
    a, b, _ = stage.nodes
    writer = stage.client(a)
    stage.call(writer, "count", timeout_ms=4_000)  # The timeout lengthens the life of its id.
    stage.call(stage.client(b), "count_delete")
    stage.run(3.5)
    stage.call(writer, "count", timeout_ms=100)
    return stage


@finds("grace")
def writer_uses_a_replica_whose_clock_is_behind():
    stage = Stage(max_skew_ms=5_000, exchange_interval_ms=500)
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
    stage = Stage()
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
    stage = Stage(nodes=5, keyspace=SLOPPY)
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
    stage = Stage(nodes=5, keyspace=replace(STRICT, n=5, r=3, w=3))
    a, b, *others = stage.nodes
    writer = stage.client(others[0])
    stage.call(writer, "count")
    stage.detach((a, b), others)
    stage.call(writer, "count")
    stage.run(CLEANUP_S)
    return stage


@finds("early expiry")
def writers_end_before_the_expiry():
    stage = Stage()
    client = stage.client(stage.nodes[0])
    stage.call(client, "count", ttl_ms=10_000)
    stage.call(stage.client(stage.nodes[1]), "count")
    stage.run(9)
    stage.call(client, "count_get")
    stage.until_reaped()
    return stage


@finds("open window")
def counter_starts_again_where_it_was_reaped():
    stage = Stage()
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
    stage = Stage()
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
    stage = Stage()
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
    stage = Stage(nodes=5, keyspace=SLOPPY)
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
    stage.repair(a, c, deleted)
    stage.repair(a, c, stage.record(a))
    stage.world.heal()
    stage.run(CLEANUP_S)
    stage.release((d, e), (a, b))
    stage.until(lambda: not any(stage.world.hosts[n].incarnation.hints.pending for n in (d, e)))
    stage.call(stage.client(a), "count_get")
    return stage


@finds("old copy")
def replica_starts_from_a_copy_made_before_the_delete(*, is_used_again=False):
    stage = Stage()
    a, _, c = stage.nodes
    host = stage.world.hosts[c]
    stage.call(stage.client(a), "count")
    image = host.disk.image()
    host.kill()
    host.start()
    stage.run(1)
    stage.call(stage.client(a), "count_delete")
    stage.until_reaped()
    if is_used_again:
        stage.call(stage.client(a), "count")
    host.kill()
    host.restore(image)
    host.start()
    return stage


def put_replaces_a_tombstone_that_one_replica_has_missed():
    stage = Stage()
    a, b, c = stage.nodes
    client = stage.client(a)
    stage.call(client, "count")
    stage.call(client, "count_delete")
    stage.hold(is_write, (a, b), (c,))
    stage.hold(is_request, (c,), (a, b))
    stage.until_closed(b)
    stage.call(client, "count_reset")
    return stage


# ---- the tests -----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "history",
    [*dict.fromkeys(HISTORIES.values()), put_replaces_a_tombstone_that_one_replica_has_missed],
)
def test_scripted_history_breaks_no_invariant(history):
    stage = history()
    stage.check()
    assert stage.world.watch.excuses.used.keys() <= {Excuse.SLOPPY_STALE_READ}


@pytest.mark.slow
def test_old_copy_brings_increments_back_if_the_key_was_used_again():
    stage = replica_starts_from_a_copy_made_before_the_delete(is_used_again=True)
    stage.check()
    assert stage.world.watch.excuses.used[Excuse.COUNTER_ROLLBACK]


@pytest.mark.slow
@pytest.mark.parametrize("name", CLEANUP_MUTANTS)
def test_scripted_history_finds_the_mutant(name):
    mutant = CLEANUP_MUTANTS[name]
    with planted(mutant), pytest.raises(Broken) as broken:
        HISTORIES[name]().check()
    assert broken.value.invariant == mutant.breaks


@pytest.mark.parametrize("name", CLEANUP_MUTANTS)
def test_mutant_fits_the_code(name):
    with planted(CLEANUP_MUTANTS[name]):
        pass
