"""The per-key event log that is printed with a violation."""

from __future__ import annotations

import pytest

from tests.sim.checks.staged import (
    NAME,
    World,
)
from tests.unit.core.builders import record, version

pytestmark = pytest.mark.slow


def test_event_log_lists_every_event_in_order(seed: int) -> None:
    world = World(seed)
    world.writes("a1")
    world.holds(world.owners[0], record(version("a2", ms=1, key=NAME)))
    lines = world.cluster.stories.describe(NAME).splitlines()
    assert [line.split()[2] for line in lines] == ["store", "store", "store", "end", "store"]
    assert "0001:1=b'a1'" in lines[0] and "0001:2=b'a2'" in lines[-1]


def test_event_log_includes_machine_events_of_the_replicas_of_its_key(seed: int) -> None:
    world = World(seed)
    cluster = world.cluster
    other = next(node for node in cluster.hosts if node not in world.owners)
    for node in (world.owners[1], other):
        cluster.hosts[node].kill()
        cluster.hosts[node].wipe()
        cluster.hosts[node].start()
    cluster.cut(world.owners[0], other)
    world.writes("a1", at=world.owners[:1])
    lines = cluster.stories.describe(NAME, world.owners).splitlines()
    assert [line.split()[2] for line in lines] == ["kill", "wipe", "start", "cut", "store", "end"]
