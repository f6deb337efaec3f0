"""AsyncClient: the client for programs that have an event loop.

Decides nothing about requests: makes them, waits for them and gives the answers back. Laws: a
cancelled call leaves nothing behind here (a put may have left: it is uncertain); all views share
one connection.
Tests: tests/unit/client/api/test_async_client.py.
Source: docs/client.md.
Left out: item access, which cannot be awaited.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from types import TracebackType
from typing import Self

from kvclient._admin.async_admin_api import AsyncAdminApi
from kvclient._admin.async_convergence_api import AsyncConvergenceApi
from kvclient._admin.async_status_api import AsyncStatusApi
from kvclient._admin.async_users_api import AsyncUsersApi
from kvclient._api.async_keyspace import AsyncSessionClient
from kvclient._calls import validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.keyspace_view import (
    DEFAULT_TIMEOUT_S,
    SessionOption,
    make_session,
)
from kvclient._routing.router import parse_seeds
from kvclient._transport.credentials import TLSOption, make_tls
from kvclient.bounds import BOUNDS, Bounds


class AsyncClient(
    AsyncSessionClient, AsyncConvergenceApi, AsyncAdminApi, AsyncUsersApi, AsyncStatusApi
):
    """A client of one cluster, in the running event loop.

    Args:
        seeds: "host:connection", a comma list of them, or an iterable; the rest is discovered.
        keyspace: of the client's own methods.
        timeout: seconds for each call that names none.
        session: a token to resume, None for a new session, False for none.
        tls: of a cluster that speaks TLS: what nodes are shown, or a folder that `kvnode certs` has
            made. None: as KVNODE_CERTS says, else all is said in clear.
        user: who is calling: by the certificate in that folder, or by `password`; else as
            KVNODE_USER and KVNODE_PASSWORD say, or the administrator.
        password: theirs.

    It connects at `async with`, or with its first call, within that call's time-out.
    """

    def __init__(
        self,
        seeds: str | Iterable[str],
        *,
        keyspace: str = "default",
        timeout: float = DEFAULT_TIMEOUT_S,
        session: SessionOption = None,
        bounds: Bounds = BOUNDS,
        tls: TLSOption = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        seen = make_session(session, bounds)
        connection = AsyncConnection(
            parse_seeds(seeds),
            timeout_s=validation.timeout_seconds(timeout, DEFAULT_TIMEOUT_S),
            session=seen,
            bounds=bounds,
            tls=make_tls(tls, user, password),
        )
        super().__init__(connection, keyspace, seen)

    async def __aenter__(self) -> Self:
        try:
            await self._connection.connected(self._connection.timeout_s)
        except asyncio.CancelledError:
            await self.close()  # it may just have connected, and nobody else will
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Disconnect. Calls under way end as at their deadline. Idempotent."""
        await self._connection.close()
