"""Tests for folding counters, and for refusing them during an upgrade, on a simulated cluster."""

from __future__ import annotations

import pytest

from kvnode.core.batch import Family
from kvnode.core.features import FeatureLevel
from kvnode.core.versions.record import decode
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.writes import increment
from tests.sim.client import Client
from tests.sim.cluster import Cluster
from tests.sim.keys import storage_key

KEY = b"#k"


def count(world: Cluster, client: Client, by: int) -> tuple[str | None, bytes]:
    """Increment the counter through a client, and return the outcome and the new value."""
    received: list[tuple[str | None, bytes]] = []
    client.add(KEY, by, then=lambda *reported: received.append(reported[-2:]))
    world.run(10_000_000, until=lambda: bool(received))
    return received[0]


def test_increments_are_refused_while_a_member_does_not_support_counters() -> None:
    world = Cluster(1, nodes=3)
    client = Client(world, 1)
    world.run(3_000_000)  # All nodes are connected and have reported their capabilities.
    for host in world.hosts.values():
        assert host.incarnation is not None
        host.incarnation.peer_levels.record(3, FeatureLevel.V0_1)
    assert count(world, client, 1)[0] == "not applied"
    for host in world.hosts.values():
        assert host.incarnation is not None
        host.incarnation.peer_levels.record(3, FeatureLevel.V0_2)
    assert count(world, client, 1) == ("ok", b"1")


def test_old_counter_writers_are_folded_without_changing_the_value(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(increment, "COUNTER_WRITERS_KEPT", 3)
    world = Cluster(1, nodes=3)
    for number in range(4):
        assert count(world, Client(world, number), 10**number)[0] == "ok"
    world.run(120_000_000)
    monkeypatch.setattr(increment, "COUNTER_GONE_MS", 60_000)
    assert count(world, Client(world, 9), 10_000) == ("ok", b"11111")
    world.run(1_000_000)
    key = storage_key("default", KEY)
    for host in world.hosts.values():
        assert host.incarnation is not None
        (data,) = host.engine.multi_get(Family.RECORDS, [key])
        assert isinstance(data, bytes)
        held = COUNTER.state_of(decode(key, data).versions)
        assert (held.totals.folded, len(held.totals.of)) == (1_111, 1)
        assert held.value(world.wall_ms) == b"11111"
