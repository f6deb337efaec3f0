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
    """The calls of AsyncClient that look after a cluster."""

    _connection: AsyncConnection

    async def hints(self, *, timeout: float = ANSWER_S) -> Ledgers:
        """Return what each node keeps for others; None for one that does not answer."""
        return await self._connection.call(fetch_hints, timeout, default_s=ANSWER_S)

    async def convergence(self, *, timeout: float = ANSWER_S) -> Convergence:
        """Return why replicas have not converged yet, and ask the nodes to repair them now."""
        return await self._connection.call(fetch_convergence, timeout, default_s=ANSWER_S)

    async def wait_converged(
        self, timeout: float = CONVERGE_TIMEOUT_S, *, watch: Watch | None = None
    ) -> None:
        """Return once no hint is pending, nothing is unproven and all owners hold the same.

        While clients write, there may be no such moment. `watch` is told what is outstanding, time
        and again.

        Raises: Timeout, saying what was outstanding; PermissionDenied, if the user has no right.
        """
        await self._connection.call(
            lambda cluster, left_s: poll_until_converged(cluster, left_s, watch),
            timeout,
            default_s=CONVERGE_TIMEOUT_S,
        )
