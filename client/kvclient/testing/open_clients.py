"""Updates the open clients of this process after their cluster was emptied or its time advanced.

A client would learn of both from later responses. Until then it would act on what it remembers,
such as a queue's entries or a lease's end, and a test's result would depend on the test before it.
"""

# ruff: noqa: SLF001 -- the kit changes state for which applications have no interface
from __future__ import annotations

import asyncio
import math
import weakref
from collections.abc import Callable

from kvclient._api.async_lease import AsyncLease
from kvclient._api.lease import Lease
from kvclient._base import forks, observers
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.claim_cursors import ClaimCursors
from kvclient._calls.connection import Connection
from kvclient._transport.cluster_connection import ClusterConnection
from kvproto import kv_pb2 as pb

_UPDATE_S = 5.0
_leases: set[weakref.ref[Lease | AsyncLease]] = set()
observers.of_leases.append(lambda lease: _leases.add(weakref.ref(lease, _leases.discard)))


def connections() -> list[Connection | AsyncConnection]:
    """Return the connections of all open clients in this process."""
    found = (each for each in forks.living() if isinstance(each, Connection | AsyncConnection))
    return [each for each in found if not each.is_closed]


def any_with(seeds: tuple[str, ...]) -> bool:
    """Return whether an open client has these seeds."""
    return any(each._seeds == seeds for each in connections())


def on_emptied(topology: pb.Topology) -> None:
    """Make a cluster's clients forget its data, given the topology after the flush."""

    def start_over(cluster: ClusterConnection) -> None:
        # After all disks were wiped, epochs and generations repeat, as they do after a rollback.
        cluster.engine.router.rollbacks += 1
        cluster.adopt(topology)

    _shorten_leases(topology.cluster_id, math.inf)
    for connection in connections():
        if _belongs_to(connection, topology.cluster_id):
            connection.claim_cursors = ClaimCursors()
            _update(connection, start_over)


def on_advanced(cluster_id: bytes, seconds: float, now_ms: Callable[[], int]) -> None:
    """Let time pass for a cluster's clients. `now_ms` returns the nodes' time."""

    def set_clock(cluster: ClusterConnection) -> None:
        now = cluster.closed.get_loop().time()
        for member in cluster.topology.members:
            cluster.engine.clock.forget(member.number, now)
            cluster.engine.clock.observe(0, now_ms(), now, member.number)

    _shorten_leases(cluster_id, seconds)
    for connection in connections():
        if _belongs_to(connection, cluster_id):
            _update(connection, set_clock)


def _belongs_to(connection: Connection | AsyncConnection, cluster_id: bytes) -> bool:
    return connection.cluster is not None and connection.cluster.cluster_id == cluster_id


def _shorten_leases(cluster_id: bytes, seconds: float) -> None:
    for reference in list(_leases):
        if (lease := reference()) is not None and _belongs_to(lease._connection, cluster_id):
            lease._ends_at -= seconds


def _update(
    connection: Connection | AsyncConnection, change: Callable[[ClusterConnection], None]
) -> None:
    """Apply a change in a connection's event loop, ahead of the client's next call."""
    cluster = connection.cluster
    assert cluster is not None
    loop = cluster.closed.get_loop()

    async def apply() -> None:
        change(cluster)

    try:
        if isinstance(connection, Connection):
            connection.thread.call(apply(), _UPDATE_S)
        elif loop is asyncio._get_running_loop():
            change(cluster)
        else:
            loop.call_soon_threadsafe(change, cluster)
    except RuntimeError:
        if not (connection.is_closed or loop.is_closed()):  # Another thread may have closed it.
            raise
