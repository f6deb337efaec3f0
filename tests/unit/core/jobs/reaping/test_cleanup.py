"""Tests of the cleanup job for counters, on a simulated cluster."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.constants import COUNTER_WRITERS_KEPT
from kvnode.core.settings import Limits
from kvnode.core.versions.record import decode
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvproto.policy import counter_writers
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key
from tests.support.core.simulated_counter import KEY, count

pytestmark = pytest.mark.slow

STORED = storage_key("default", KEY)
LIMITS = replace(Limits(), max_skew_ms=500, cleanup_grace_ms=1_000, exchange_interval_ms=1_000)
ENOUGH_US = 40_000_000
"""Time for the writer to end, and for the counter to be closed and purged."""


@pytest.fixture(autouse=True)
def _short_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counter_writers, "FIRST_LIFE_MS", 2_000)


def states(world: Cluster) -> list[CounterState]:
    """Return the counter's state on each node that stores it."""
    found = [host.engine.multi_get(Family.RECORDS, [STORED])[0] for host in world.hosts.values()]
    return [COUNTER.state_of(decode(STORED, data).versions) for data in found if data]


def deleted(nodes: int = 3) -> tuple[Cluster, Client]:
    world = Cluster(1, nodes=nodes, limits=LIMITS)
    client = Client(world, 1)
    assert count(world, client, 5) == ("ok", b"5")
    client.delete(KEY)
    world.run(500_000)
    return world, client


def is_purged(world: Cluster) -> bool:
    return not states(world)


def test_a_deleted_counter_leaves_nothing_and_starts_again_at_zero() -> None:
    world, client = deleted()
    assert world.run(ENOUGH_US, until=lambda: is_purged(world))
    jobs = [host.incarnation.background for host in world.hosts.values()]
    assert sum(each.record_cleanup.folds for each in jobs) == 1
    assert sum(each.reaper.reaped_counters for each in jobs) >= 1
    assert count(world, client, 2) == ("ok", b"2")


def test_ended_writers_are_folded_without_changing_the_value() -> None:
    world = Cluster(1, nodes=3, limits=LIMITS)
    for number in range(COUNTER_WRITERS_KEPT):
        assert count(world, Client(world, number), 1)[0] == "ok"
    assert world.run(ENOUGH_US, until=lambda: not any(one.totals.of for one in states(world)))
    assert [one.number() for one in states(world)] == [COUNTER_WRITERS_KEPT] * 3


def test_cleanup_waits_for_a_member_that_is_no_replica() -> None:
    world, _ = deleted(nodes=4)
    world.isolate(next(node for node in world.hosts if node not in world.owners(STORED)))
    world.run(ENOUGH_US // 2)
    assert [len(one.totals.of) for one in states(world)] == [1, 1, 1]
    world.heal()
    assert world.run(ENOUGH_US, until=lambda: is_purged(world))


def test_the_scrub_finds_a_counter_that_an_older_release_stored_without_a_queue_entry() -> None:
    world, _ = deleted()
    for host in world.hosts.values():
        batch = WriteBatch()
        [(name, _)] = host.engine.scan(Family.TOMBSTONES, b"", None, 9)
        batch.delete(Family.TOMBSTONES, name)
        host.engine.write(batch)
    assert world.run(ENOUGH_US, until=lambda: is_purged(world))
