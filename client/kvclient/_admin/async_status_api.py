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
        """The client's own metrics (requests, retries and so on), counted since it connected."""
        return self._connection.metrics

    @property
    def topology(self) -> Topology:
        """The cluster's members, keyspaces and preference lists, as last seen by this client.

        Reading it before an asyncio client has connected raises RuntimeError.
        """
        return self._connection.topology

    @property
    def region(self) -> str:
        """The region that the client uses now, which is not its own after a failover.

        Reading it before an asyncio client has connected raises RuntimeError.
        """
        return self._connection.region

    async def ping(self, *, timeout: float | None = None) -> bool:
        """Check that a node responds and accepts the client's credentials.

        One node is enough, so this does not show that reads and writes have a quorum.

        Args:
            timeout: Seconds to wait for a response. Defaults to the client's timeout.

        Returns:
            True. A failure raises an error.

        Raises:
            Unavailable: No node responded.
            Unauthenticated: The cluster rejected the credentials.
        """
        return await self._connection.call(
            lambda cluster, left_s: cluster.ping(left_s), timeout, name="ping"
        )

    async def status(self, *, timeout: float = STATUS_TIMEOUT_S) -> dict[str, Status | None]:
        """Request the status of every node.

        Args:
            timeout: Seconds to wait for the nodes' responses.

        Returns:
            The status by node id, with None for a node that did not respond.

        Raises:
            KVError: The client could not connect, or the cluster rejected its credentials.
        """
        return await self._connection.call(
            lambda cluster, left_s: cluster.status(left_s),
            timeout,
            name="status",
            default_s=STATUS_TIMEOUT_S,
            is_status=True,
        )

    async def conflicts(
        self,
        keyspace: str | None = None,
        *,
        state: Literal["open", "settled"] | None = None,
        timeout: float | None = None,
    ) -> list[Conflict]:
        """List the keys that have, or recently had, concurrent versions.

        Args:
            keyspace: List only this keyspace's conflicts. Defaults to all keyspaces.
            state: "open" for keys that still have siblings, or "settled" for resolved conflicts
                that are still in the conflict log. Defaults to both.
            timeout: Seconds to wait for each page of a node's list. Defaults to the client's
                timeout.

        Returns:
            The conflicts known to the nodes that responded, with unresolved conflicts first.

        Raises:
            Unavailable: No node responded.
        """
        return await self._connection.call(
            lambda cluster, left_s: cluster.conflicts(keyspace or "", state or "", left_s),
            timeout,
            name="conflicts",
        )
