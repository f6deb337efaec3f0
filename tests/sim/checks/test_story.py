"""The per-key event log that is printed with a violation."""

from __future__ import annotations

from tests.sim.checks.staged import (
    NAME,
    World,
)
from tests.sim.checks.story import KEPT
from tests.sim.world.client import Client
from tests.unit.core.builders import record, version


def test_event_log_lists_every_event_in_order(seed: int) -> None:
    world = World(seed)
    world.writes("a1")
    world.holds(world.owners[0], record(version("a2", ms=1, key=NAME)))
    lines = world.cluster.stories.describe(NAME).splitlines()
    assert [line.split()[2] for line in lines] == ["store", "store", "store", "end", "store"]
    assert "0001:1=b'a1'" in lines[0] and "0001:2=b'a2'" in lines[-1]


def test_event_log_shows_each_response_and_its_sender(seed: int) -> None:
    world = World(seed)
    client = Client(world.cluster, 1)
    client.put(b"k", b"v", at=world.owners[0])
    client.get(b"k", at=world.owners[0], r=3)
    lines = world.cluster.stories.describe(NAME).splitlines()
    reported = [line.split("s  ", 1)[1] for line in lines]
    a, b, c = world.owners
    for owner in (b, c):
        assert any(line.startswith(f"reply {owner} {a} DONE") for line in reported)
    assert any(line.startswith(f"answer {a} ") and "ok, held by" in line for line in reported)
    assert any(line.startswith(f"answer {a} ") and "reads b'v'" in line for line in reported)
    assert reported[-1] == "end of client 1: ok, b'v'"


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


def test_truncated_event_log_says_how_many_events_were_dropped(seed: int) -> None:
    world = World(seed)
    for _ in range(KEPT + 100):
        world.cluster.stories.note(NAME, 1, "event", ("again",))
    assert world.cluster.stories.describe(NAME).startswith("100 earlier events are left out\n")
