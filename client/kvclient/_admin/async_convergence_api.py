"""Client methods that report pending hints and whether the replicas have converged."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from kvclient._admin.convergence import Convergence
from kvclient._admin.convergence_polling import (
    ANSWER_S,
    Ledgers,
    Watch,
    fetch_convergence,
    fetch_hints,
    poll_until_converged,
)
from kvclient._calls.async_connection import AsyncConnection

CONVERGE_TIMEOUT_S = 60.0


class AsyncConvergenceApi:
    """The methods of AsyncClient that monitor hinted handoff and anti-entropy."""

    _connection: AsyncConnection

    async def hints(self, *, timeout: float = ANSWER_S) -> Ledgers:
        """Report the hints that each node stores for other nodes.

        Args:
            timeout: Seconds to wait for the nodes' responses.

        Returns:
            For each node id, one `HintLedger` per target node, or None if the node did not respond.

        Raises:
            KVError: The client could not connect, or the cluster rejected its credentials.
        """
        return await self._connection.call(fetch_hints, timeout, name="hints", default_s=ANSWER_S)

    async def convergence(self, *, timeout: float = ANSWER_S) -> Convergence:
        """Report why the replicas have not converged yet.

        If the user has any permission, the nodes also start handoff and anti-entropy right away.

        Args:
            timeout: Seconds to wait for the nodes' responses.

        Returns:
            The pending hints, differing partitions and unresponsive nodes.

        Raises:
            KVError: The client could not connect, or the cluster rejected its credentials.
        """
        return await self._connection.call(
            fetch_convergence, timeout, name="convergence", default_s=ANSWER_S
        )

    async def wait_converged(
        self, timeout: float = CONVERGE_TIMEOUT_S, *, watch: Watch | None = None
    ) -> None:
        """Wait until everything that was written before the call is on all its replicas.

        Clients may keep writing meanwhile. The call needs every node, and also waits for
        rebalancing to create missing replicas.

        Args:
            timeout: The maximum number of seconds to wait.
            watch: Called with the `Convergence` after each unsuccessful poll. It runs in the
                client's event loop, so it must not block or call the client.

        Raises:
            Timeout: The replicas did not converge in time. The message says what is outstanding.
            PermissionDenied: The user has no permissions at all.
        """
        await self._connection.call(
            lambda cluster, left_s: poll_until_converged(cluster, left_s, watch),
            timeout,
            name="wait_converged",
            default_s=CONVERGE_TIMEOUT_S,
        )
