"""The stage for one key and a consumer of the change feed.

Anti-entropy is held back from the start, so that replicas differ for as long as the history needs.
"""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import patch

from kvnode.core.messages.events import WriteKind
from kvnode.core.ring.membership import AddNode, ReplaceNode
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvproto.formats.conditional import Action, ConditionalRequest
from tests.sim.checks import feed_checks
from tests.sim.checks.healing import let_data_arrive
from tests.sim.checks.history import OK
from tests.sim.scenarios.stage import SECOND_US, Stage, is_exchange, is_write
from tests.sim.workloads.feed_workloads import FeedWorkloads
from tests.sim.world.cluster import Cluster
from tests.sim.world.conditional_calls import run_call
from tests.sim.world.keys import storage_key

KEY = b"key"
STRICT = Keyspace(name="default", sloppy=False, feed_s=3_600)
SINGLE = replace(STRICT, n=1, r=1, w=1)
"""With one replica, a single move replaces the whole preference list."""
_PAGES_MAX = 10


def is_replication(message):
    """Select the writes to a replica that are not repairs."""
    return is_write(message) and message.kind is not WriteKind.REPAIR


class FeedStage(Stage):
    """A cluster whose consumer has caught up on the value "old". `nodes` begins with replicas."""

    def __init__(self, *, nodes=3, keyspace=STRICT, **limits):
        limits = Limits(**{"exchange_interval_ms": 1_000} | limits)
        world = Cluster(1, nodes=nodes, keyspace=keyspace, limits=limits)
        super().__init__(world, storage_key("default", KEY))
        self.workloads = FeedWorkloads(world, {})
        self.consumer = self.workloads.add("the consumer", "default", snapshot=True)
        self.view = self.consumer.view
        self.run(0.1)
        self.hold(is_exchange)
        self.put(b"old")
        assert self.catch_up()

    def put(self, value, *nodes, ttl_ms=0, timeout_s=5, w=0):
        """Write through the first of these nodes to only them, by default to all replicas."""
        first, *_ = nodes = nodes or self.world.owners(self.key)
        if others := [node for node in self.nodes if node not in nodes]:
            self.hold(is_replication, [first], others)
        how = {"ttl_ms": ttl_ms, "timeout_us": int(timeout_s * SECOND_US), "wait": False}
        write = self.client(first).put(KEY, value, at=first, w=w, **how)
        self.run(0.1)
        self.allow(is_replication)
        assert write.outcome == OK or len(nodes) == 1, "the history went otherwise"
        return write

    def page(self, node=None):
        """Let the consumer make one call, by default at the last node that is running."""
        running = [each for each in self.nodes if self.world.hosts[each].incarnation]
        self.consumer.call(node or running[-1])
        self.until(lambda: not self.consumer.is_calling)

    def catch_up(self, node=None):
        """Read pages until one has caught up or a call fails. Return whether one has caught up."""
        began_us, outcomes = self.world.now_us, self.consumer.outcomes
        failed = outcomes["consume failed"]
        for _ in range(_PAGES_MAX):
            if self.view.caught_up_us < began_us and outcomes["consume failed"] == failed:
                self.page(node)
        return self.view.caught_up_us >= began_us

    def expect_no_event(self):
        """Check that the consumer catches up without another event."""
        before = self.view.latest[self.key]
        assert self.catch_up(), "the history went otherwise"
        if self.view.latest[self.key] is not before:
            self.world.fail(self.key, "a state is delivered again", name="15-few-repeats")

    def expect_expiries(self, count):
        """Check that the consumer catches up, and that it has found this many expiries."""
        assert self.catch_up(), "the history went otherwise"
        if (found := len(self.view.expiries)) != count:
            self.world.fail(self.key, f"{found} expiries, not {count}", name="15-exact-expiries")

    def expect_unexpired_snapshot(self):
        """Check that the consumer has never had to start again."""
        if self.consumer.outcomes["consume expired"]:
            self.world.fail(self.key, "the cursor has expired", name="15-outlasts-retention")

    def kill(self, node):
        """Cut a node's power, and wait until the others have noticed."""
        self.world.hosts[node].kill(keeps=False)
        self.run(0.5)

    def start_joiner(self, replaces=None):
        """Start a new node, and return the change that makes it a member."""
        (host,) = self.world.add_strangers(1)
        new = f"n{host.number}", f"sim:{host.number}"
        return AddNode(*new) if replaces is None else ReplaceNode(f"n{replaces}", *new)

    def add_unstarted(self, lost=None):
        """Add a node that has never run, perhaps in place of a lost one. Return its host."""
        change = self.start_joiner(replaces=lost)
        host = self.world.strangers[max(self.world.strangers)]
        host.kill()
        self.change(change if lost is None else change._replace(lost=True))
        self.run(0.5)
        return host

    def enable_conditional_writes(self):
        """Make the cluster's first conditional call."""
        call = run_call(self.client(*self.nodes), b"?key", ConditionalRequest(Action.READ))
        assert call.outcome == OK and self.world.topology.has_conditional_writes

    def change(self, *changes):
        """Change the topology."""
        self.heal()
        epoch = self.world.topology.epoch
        running = [node for node, host in self.world.hosts.items() if host.incarnation]
        self.world.change(min(running), b"%d" % epoch, *changes)
        self.until(lambda: self.world.topology.epoch > epoch)

    def rebalance(self, *changes):
        """Change the topology, and wait until all data has moved."""
        self.change(*changes)
        self.await_moves()

    def await_moves(self):
        """Wait until all data has moved."""
        let_data_arrive(self.world)
        self.nodes = tuple(dict.fromkeys((*self.world.owners(self.key), *self.world.hosts)))
        self.run(0.5)

    def check(self):
        """Heal the cluster, and check that the consumer soon equals the store."""
        for host in self.world.hosts.values():
            if host.incarnation is None:
                host.start()
        self.heal()
        with patch.object(feed_checks, "FINAL_US", 4 * SECOND_US):
            self.workloads.check_healed()
