"""Client methods that report metrics, the topology, node status and conflicts."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from typing import Literal

from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.keyspace_view import STATUS_TIMEOUT_S
from kvclient._routing.router import Topology
from kvclient.results import Conflict, Metrics, Status


class AsyncStatusApi:
    """The methods of AsyncClient that report on the client and its cluster."""

    _connection: AsyncConnection

    @property
    def metrics(self) -> Metrics:
        """Counters since the client connected."""
        return self._connection.metrics

    @property
    def topology(self) -> Topology:
        """The members and the order in which they are asked."""
        return self._connection.topology

    async def status(self, *, timeout: float = STATUS_TIMEOUT_S) -> dict[str, Status | None]:
        """Return what each node says about itself; None for one that does not answer."""
        return await self._connection.call(
            lambda cluster, left_s: cluster.status(left_s), timeout, default_s=STATUS_TIMEOUT_S
        )

    async def conflicts(
        self,
        keyspace: str | None = None,
        *,
        state: Literal["open", "settled"] | None = None,
        timeout: float | None = None,
    ) -> list[Conflict]:
        """Return the keys with concurrent versions, of one keyspace or of all: those that are open,
        then those that were settled in the last days, unless one state is asked for.
        `timeout` applies to each page of a node's list."""
        return await self._connection.call(
            lambda cluster, left_s: cluster.conflicts(keyspace or "", state or "", left_s), timeout
        )
