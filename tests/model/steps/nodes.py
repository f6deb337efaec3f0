"""Steps that kill, pause, wipe, add and remove nodes, and the step that ends all faults."""

from __future__ import annotations

import signal
import time

from kvclient.testing.process import until
from tests.model import values
from tests.model.audit import audit
from tests.model.reference.layout import FOUNDERS
from tests.model.steps.base import Step, draw_keyspace, scenario, step
from tests.model.steps.collections import Range
from tests.model.steps.counters import Increment
from tests.model.steps.jobs import FinishCommand
from tests.model.steps.keys import Delete, Get, Put, PutMany, Touch, Update
from tests.model.world import WAIT_S

_CHANGE_S = 3_600.0
"""The timeout of a membership change. It is long because a change waits while nodes are down; the
Converge step limits the time after they are back.
"""


def _can_fail(layout, node):
    """Return whether a member can be taken away. Two may be impaired at the same time."""
    return (
        node in layout.members
        and node not in (*layout.away, layout.leaving)
        and len(layout.impaired | {node}) <= 2
        and layout.command_survives(node)
    )


def _expect_empty_store(world, node):
    """Accept the errors that a node causes when it starts without the data that it once had."""
    world.health.expect(node, "store_is_new ", "store_is_older ")


@step()
class UseGroups(Step):
    """Marks a sequence whose cluster starts with several placement groups."""

    needs_groups = True

    def run(self, world):
        walks = world.admin.topology.walks
        assert len({frozenset(walk[:3]) for walk in walks}) == 2


@step()
class Kill(Step):
    node: str
    signal: str = "SIGKILL"

    def is_possible(self, layout):
        return _can_fail(layout, self.node)

    def run(self, world):
        world.model.disturb()
        world.cluster.kill(self.node, signal=signal.Signals[self.signal])

    def update_layout(self, layout):
        layout.away[self.node] = "killed"


@step()
class Pause(Step):
    node: str

    def is_possible(self, layout):
        return _can_fail(layout, self.node)

    def run(self, world):
        world.model.disturb()
        world.cluster.pause(self.node)

    def update_layout(self, layout):
        layout.away[self.node] = "paused"


@step(per_round=5)
class Revive(Step):
    """Starts a killed node or resumes a paused one, without waiting for it to catch up."""

    node: str

    @classmethod
    def draw(cls, rng, layout):
        return cls(node=rng.choice(sorted(layout.away))) if layout.away else None

    def is_possible(self, layout):
        return layout.away.get(self.node) in ("killed", "paused")

    def run(self, world):
        if world.layout.away[self.node] == "paused":
            world.cluster.resume(self.node)
        else:
            world.cluster.revive(self.node)

    def update_layout(self, layout):
        del layout.away[self.node]


@step(per_round=1)
class Wipe(Step):
    """Kills a node and starts it with an empty disk."""

    node: str

    @classmethod
    def draw(cls, rng, layout):
        return cls(node=rng.choice(layout.members))

    def is_possible(self, layout):
        return not layout.impaired and _can_fail(layout, self.node)

    def run(self, world):
        world.model.disturb()
        _expect_empty_store(world, self.node)
        world.cluster.wipe(self.node)
        world.cluster.revive(self.node)

    def update_layout(self, layout):
        layout.wiped = self.node


@step(per_round=1)
class KillAll(Step):
    """Kills every node at once and starts them again."""

    @classmethod
    def draw(cls, rng, layout):
        return cls()

    def is_possible(self, layout):
        return not (layout.impaired or layout.claim or layout.is_changing_members)

    def run(self, world):
        world.model.disturb()
        world.cluster.kill(*world.layout.members)
        world.cluster.revive(*world.layout.members)


@step(per_round=1)
class ChangeMembers(Step):
    """Adds, removes or replaces a node. Replicas move while further steps run.

    If `is_lost` is set, the leaving node is killed first and its data is never read again.
    """

    joining: str | None = None
    leaving: str | None = None
    is_lost: bool = False

    @classmethod
    def draw(cls, rng, layout):
        outside = [node for node in layout.machines if node not in layout.members]
        kind = rng.choice(("add", "add", "remove", "remove", "replace"))
        joining = rng.choice(outside) if outside and kind != "remove" else None
        leaving = rng.choice(layout.members) if kind != "add" else None
        return cls(joining=joining, leaving=leaving, is_lost=bool(leaving) and rng.random() < 0.3)

    def is_possible(self, layout):
        if layout.is_moving or layout.impaired or layout.claim or self.joining in layout.members:
            return False
        if self.leaving is None:
            return self.joining is not None
        needed = max(len(FOUNDERS), *(each.n for each in layout.keyspaces.values()))
        return self.leaving in layout.members and len(layout.members) - (not self.joining) >= needed

    def run(self, world):
        world.model.disturb()
        if self.is_lost:
            world.cluster.kill(self.leaving)
        if self.joining:
            _expect_empty_store(world, self.joining)  # It may have been a member before.
            # The node starts before it is added, and the log asks the operator to add it.
            waits = f"why={self.joining} is not a member of the running cluster"
            world.health.expect(self.joining, f"alarm apart {waits}")
        verb = "replace" if self.joining and self.leaving else "add" if self.joining else "remove"
        words = [verb, self.leaving, self.joining, "--lost" if self.is_lost else None]
        change = world.cluster.async_change(" ".join(filter(None, words)), _CHANGE_S)
        world.change = world.loop.submit(change)
        if self.joining:
            # Until the kit has started it, the end of its earlier process would look like a crash.
            until(
                lambda: world.cluster.pid(self.joining), WAIT_S, f"{self.joining} has not started"
            )

    def update_layout(self, layout):
        layout.joining, layout.leaving = self.joining, self.leaving
        if self.is_lost:
            layout.away[self.leaving] = "lost"
            layout.wiped = self.leaving


@step(per_round=2)
class Converge(Step):
    """Ends every fault, waits until the replicas are equal, and compares everything exactly."""

    @classmethod
    def draw(cls, rng, layout):
        return cls()

    def run(self, world):
        layout = world.layout
        if layout.is_cut:
            world.cluster.heal()
        for ending in (*(Revive(node=node) for node in layout.away), FinishCommand()):
            if ending.is_possible(layout):
                ending.run(world)
                ending.update_layout(layout)
        if (change := world.change) is not None:
            world.wait_until("the membership change is complete", lambda: not change.done())
            change.result()
            world.change = None
        layout.converge()

        def moving():
            transfers = world.admin.transfers()
            return not transfers.is_over and f"{transfers}: {transfers.waits}"

        world.wait_until("all replicas have moved", moving)
        world.wait_until("the cluster has converged", lambda: world.admin.wait_converged(3.0))
        if world.follows_feeds:
            # Reading the feed writes too, because it completes undecided conditional writes.
            world.consumers.catch_up()
            world.wait_until("the cluster has converged", lambda: world.admin.wait_converged(3.0))
        world.model.converge(time.time())
        audit(world)
        world.health.end_expectations()

    def update_layout(self, layout):
        layout.converge()


def _draw_fault(rng, node):
    stop = Kill(node=node, signal="SIGTERM")
    return rng.choice((Kill(node=node), Kill(node=node), Pause(node=node), Pause(node=node), stop))


@scenario(per_round=4)
def one_node_fails(rng, layout):
    return None if layout.impaired else _draw_fault(rng, rng.choice(layout.members))


@scenario()
def quorum_is_lost(rng, layout):
    """Two nodes are away for a few writes, which are then uncertain or not applied."""
    if layout.impaired or layout.claim:
        return None
    nodes = rng.sample(layout.members, 2)
    kinds = rng.choices((Put, Put, Delete, Increment, Touch, Update, PutMany, Get), k=6)
    calls = [kind.draw(rng, layout) for kind in kinds]
    return [*(_draw_fault(rng, n) for n in nodes), *calls, *(Revive(node=n) for n in nodes)]


@scenario()
def large_collection_misses_writes(rng, layout):
    """A node misses a few writes to a large collection, which anti-entropy must then find."""
    keyspace = draw_keyspace(rng, layout)
    settings = layout.keyspaces[keyspace]
    if settings.tolerance < 1 or settings.ttl == values.SHORT_TTL_S:
        return None
    place = {"keyspace": keyspace, "collection": values.LARGE_COLLECTION}
    layout.recent_keys.append({**place, "client": "a", "key": "k0"})
    count = min(layout.collection_max, rng.choice((5_000, 5_000, 5_000, 12_000, 30_000)))
    node = rng.choice([member for member in layout.members if member != layout.leaving])
    return [
        *([Converge()] if layout.impaired or layout.is_moving or layout.claim else []),
        PutMany(**place, count=count, tag=values.draw_tag(rng)),
        Kill(node=node),
        PutMany(**place, first=count // 2, count=50, stride=count // 90, tag=values.draw_tag(rng)),
        Revive(node=node),
        Range(**place, reverse=True, limit=50),
        Converge(),
    ]
