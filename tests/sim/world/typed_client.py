"""Runs kvclient's handles of typed keys in virtual time, on the sockets of the simulator.

The handles, their retries, the command streams and HTTP/2 are all product code. Only discovery is
replaced: the client is given the topology and the time, and opens no Pipeline streams. It therefore
learns of a failing node only through its command streams.

This module must be used inside tests.sim.world.event_loop.virtual_system.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any

from kvclient._api.async_commands import AsyncCommands
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.keyspace_view import DEFAULT_TIMEOUT_S
from kvclient._routing.operation import NodeConnection
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.topology_codec import topology_of
from kvclient.bounds import BOUNDS
from kvnode.core.messages.events import NodeNumber
from kvnode.runtime.topology_codec import encode_topology
from tests.sim.world.cluster import Cluster
from tests.sim.world.event_loop import VirtualLoop
from tests.support.headers import hlc_of_ms

FIRST_NODE: ContextVar[NodeNumber] = ContextVar("first node", default=0)
"""The node that a task's calls prefer unless the client regards it as failing, or 0."""


class TypedClient:
    """A client's process, which never fails. It offers its event loop what a `Host` does."""

    incarnation = None

    def __init__(self, world: Cluster, number: int) -> None:
        self.slot, self._world = f"client {number}", world
        self._loop = _ClientLoop(self, world)
        self._loop.enter()
        self.commands = AsyncCommands(_Connection(world), world.keyspace.name, None)
        """The keyspace, from which handles are made."""

    def later(self, delay_us: int, act: Callable[[], None]) -> None:
        """Schedule a callback."""
        self._world.after(delay_us, self.soon, act)

    def soon(self, act: Callable[[], None]) -> None:
        """Run a callback now."""
        self._loop.enter()
        act()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in this process. If it raises an exception, the simulation ends."""
        task = self._loop.create_task(work)
        task.add_done_callback(asyncio.Task.result)
        return task


class _ClientLoop(VirtualLoop):
    async def create_connection(self, factory: Callable[[], Any], host: str, port: int) -> None:
        self._world.sockets.connect(port, factory(), self.host.soon)


class _Connection(AsyncConnection):
    def __init__(self, world: Cluster) -> None:
        super().__init__((), timeout_s=DEFAULT_TIMEOUT_S, session=None, bounds=BOUNDS)
        self._latest = _ClusterConnection(world)

    async def connected(self, timeout_s: float) -> tuple[ClusterConnection, float]:
        return self._latest, timeout_s


class _ClusterConnection(ClusterConnection):
    def __init__(self, world: Cluster) -> None:
        super().__init__((), session=None)
        clock, router = self.engine.clock, self.engine.router
        clock.set_max_skew(world.limits.max_skew_ms)
        clock.observe(hlc_of_ms(world.wall_ms), world.wall_ms, self._loop.time())
        self._install(topology_of(encode_topology(world.topology)))
        usual = router.coordinators

        def coordinators(*key: Any) -> list[NodeConnection]:
            return sorted(usual(*key), key=lambda each: each.number != FIRST_NODE.get())

        router.coordinators = coordinators

    async def rediscover(self, timeout_s: float) -> None:
        """Do nothing, because no address changes."""
