"""Work on more bytes than fit in one turn makes progress on real nodes, and so do clients.

Every plan in tests/sim covers the same in the simulator.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from tests.support.processes.nodes import Nodes, until
from tests.support.stores import chunks_held, chunks_needed, opened

pytestmark = pytest.mark.slow

BRISK = "\n[limits]\nmax_skew_ms = 500\nexchange_interval_ms = 500\nsettle_after_ms = 500\n"
VALUE = b"v" * (1 << 20)
SIBLING = b"s" * 500_000
CONFLICTS = 30
TTL_S = 2.0


def reaped(nodes: Nodes) -> float:
    return sum(nodes.metric(name, "reaped") for name in nodes.ids)


def test_large_values_expire_and_are_reaped_while_clients_are_served(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(3, settings=BRISK)
    with nodes.client() as db:
        db.put_many({f"large {at}": VALUE for at in range(12)}, ttl=TTL_S)

        def is_reaped() -> bool:
            db.put("small", b"1")
            assert db.get("small") == b"1"
            # Not every replica counts every key: one may learn from another that it was reaped.
            is_gone = all(nodes.metric(name, "records") == 1 for name in nodes.ids)
            return is_gone and reaped(nodes) >= 12

        until(is_reaped, what="reaping")


@pytest.mark.long
def test_conflicts_of_large_values_are_settled_while_clients_are_served(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(3, settings=BRISK)
    with nodes.client() as db:
        nodes.kill("n3")  # This prevents settling until all conflicts exist.
        for at in range(CONFLICTS):
            base = db.put(f"torn {at}", b"").context
            for value in (SIBLING, SIBLING[1:]):
                db.put(f"torn {at}", value, context=base)
        nodes.start("n3")

        def is_settled() -> bool:
            db.put("small", b"1")
            assert db.get("small") == b"1"
            return sum(nodes.metric(name, "conflicts_settled") for name in nodes.ids) >= CONFLICTS

        until(is_settled, what="settling")


def test_kills_during_large_writes_leave_intact_values_and_no_orphaned_chunks(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(3)
    possible: dict[str, set[bytes | None]] = {f"large {at}": {None} for at in range(6)}
    with nodes.client() as db, ThreadPoolExecutor(len(possible)) as threads:

        def write(key: str) -> None:
            for length in (1 << 20, 0, 700_000, 200_000):
                value = os.urandom(length) if length else None
                try:
                    db.put(key, value) if value else db.delete(key)
                    possible[key] = {value}
                except kvclient.KVError:
                    possible[key].add(value)  # The write may have been applied.

        for victim in nodes.ids:
            writing = [threads.submit(write, key) for key in possible]
            nodes.kill(victim)
            for each in writing:
                each.result()
            nodes.start(victim)
            nodes.wait_linked()
        for key, values in possible.items():
            assert db.get(key) in values
    nodes.kill()
    for name in nodes.ids:
        with opened(nodes.store(name)) as engine:
            assert chunks_held(engine) == chunks_needed(engine) != []
