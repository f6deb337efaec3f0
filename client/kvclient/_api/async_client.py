"""AsyncClient, the client for asyncio programs.

This module only connects and closes. The methods come from the base classes, from which the sync
client's methods are generated.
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
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.client_settings import (
    OMITTED_FAILOVER,
    OMITTED_KEYSPACE,
    OMITTED_TIMEOUT,
    client_settings,
)
from kvclient._calls.keyspace_view import SessionOption, make_session
from kvclient._transport.credentials import TLSOption
from kvclient.bounds import BOUNDS, Bounds


class AsyncClient(
    AsyncSessionClient, AsyncConvergenceApi, AsyncAdminApi, AsyncUsersApi, AsyncStatusApi
):
    """A client of one cluster, for asyncio.

    It connects on entering `async with`, or during its first call and within that call's timeout.
    Each event loop that uses it gets its own connections, and `async with` reopens a closed client.
    Cancelling a call frees its resources in the client, but a cancelled write or increment may
    still take effect.

    Every call raises TypeError for an argument of the wrong type, and RuntimeError once the client
    is closed.

    Args:
        seeds: The addresses of one or more nodes: "host:port", a comma-separated list, or an
            iterable. The client discovers the other nodes. It can also be a URL such as
            "kvnode://user:password@host1:7001,host2:7001/keyspace?tls=certs&timeout=2", with the
            options `tls`, `timeout`, `region`, `failover`, `consistency` and `nodes`. The other
            arguments override the URL. Defaults to KVNODE_URL, which is ignored if seeds are given.
        keyspace: The keyspace on which the client's own methods operate.
        timeout: The default timeout of each call, in seconds.
        session: A token from `session.export()` to resume that session, None for a new session, or
            False to do without session guarantees.
        bounds: The client's limits and timing parameters.
        tls: A `TLS` object, or a directory of certificates from `kvnode certs`. Defaults to the
            directory in KVNODE_CERTS, or to plaintext if that is not set.
        user: The user to authenticate as, with that user's certificate or with `password`. Defaults
            to KVNODE_USER, or else to the administrator.
        password: The user's password. Defaults to KVNODE_PASSWORD.
        region: The region in which the client runs. Defaults to the region of the seeds, which must
            then all be in the same one.
        failover: The regions to use, in order of preference, while the client's own has no quorum.
            There are none by default, because `local` reads in another region can miss writes.
        consistency: The level of calls that name none: `local`, `global` or `each`. Defaults to
            each keyspace's level.

    Raises:
        InvalidRequest: An argument is invalid, or the certificates cannot be loaded.
    """

    def __init__(
        self,
        seeds: str | Iterable[str] | None = None,
        *,
        keyspace: str = OMITTED_KEYSPACE,
        timeout: float = OMITTED_TIMEOUT,
        session: SessionOption = None,
        bounds: Bounds = BOUNDS,
        tls: TLSOption = None,
        user: str | None = None,
        password: str | None = None,
        region: str | None = None,
        failover: Iterable[str] = OMITTED_FAILOVER,
        consistency: str | None = None,
    ) -> None:
        settings = client_settings(
            seeds,
            keyspace=keyspace,
            timeout=timeout,
            tls=tls,
            user=user,
            password=password,
            region=region,
            failover=failover,
            consistency=consistency,
        )
        own_session = make_session(session, bounds)
        connection = AsyncConnection(
            settings.seeds,
            timeout_s=settings.timeout_s,
            session=own_session,
            bounds=bounds,
            tls=settings.tls,
            regions=settings.regions,
        )
        super().__init__(connection, settings.keyspace, own_session)

    async def __aenter__(self) -> Self:
        self._connection.enter()
        try:
            await self._connection.connected(self._connection.timeout_s)
        except asyncio.CancelledError:
            # Close explicitly: the connection may have been opened just before the cancellation,
            # and `__aexit__` will not run.
            await self._connection.close(spares_entered=True)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._connection.close(spares_entered=True)

    async def close(self) -> None:
        """Disconnect. Calls in flight fail as if they had timed out. Closing twice is harmless.

        A call that waits for the change feed, for convergence or for rebalancing raises
        RuntimeError instead, as can any call that is between two requests.

        Closing first waits, for at most the client's timeout, for locks that are being freed after
        a cancellation. A lock that is still held is no longer renewed, and expires with its TTL.
        """
        await self._connection.close()
