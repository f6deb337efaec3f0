"""Clusters as the page's modules see them: made up, node by node."""

from __future__ import annotations

from typing import Any

from kvnode.core.ring.topology import Topology
from kvnode.runtime.admin.web_ui.headroom import ReplicaOverlap
from kvnode.runtime.admin.web_ui.snapshot import ClusterSnapshot
from kvnode.runtime.clients.latencies import BOUNDS_US
from kvproto import kv_pb2, page_pb2
from tests.unit.core.builders import topology

PLACE = {bound: place for place, bound in enumerate(BOUNDS_US)}


def work(node: str, *, busy: float = 0.2, **status: Any) -> page_pb2.Work:
    """Return what a node says that has little to do, and enough of everything."""
    told: dict[str, Any] = {"state": "up", "version": "0.1.0", "bytes": 10**9, "free_bytes": 10**10}
    made = page_pb2.Work(status=kv_pb2.Status(node=node, **{**told, **status}))
    made.seconds, made.busy = 10, busy
    made.memory_bytes, made.free_memory_bytes = 10**8, 10**10
    return made


def did(said: page_pb2.Work, operation: str, outcome: str, took: dict[int, int]) -> None:
    """Have a node have done so many operations, by the bounds of their latencies."""
    counts = [0] * (len(BOUNDS_US) + 1)
    for bound, count in took.items():
        counts[PLACE[bound]] = count
    said.operations.add(operation=operation, outcome=outcome, counts=counts)


def seen(*said: page_pb2.Work | str, known: Topology | None = None, **more: Any) -> ClusterSnapshot:
    """Return a cluster whose members said this, in their order."""
    known = known or topology(len(said))
    return ClusterSnapshot(known, dict(enumerate(said, 1)), ReplicaOverlap.of(known), **more)
