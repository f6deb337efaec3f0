"""Increments one counter in the simulator."""

from __future__ import annotations

from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

KEY = b"#k"


def count(world: Cluster, client: Client, by: int) -> tuple[str | None, bytes]:
    """Increment the counter through a client, and return the outcome and the new value."""
    received: list[tuple[str | None, bytes]] = []
    client.add(KEY, by, then=lambda *reported: received.append(reported[-2:]))
    world.run(10_000_000, until=lambda: bool(received))
    return received[0]
