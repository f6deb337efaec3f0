"""Client, the blocking client.

This module only connects and closes. The methods come from the base classes, which are generated
from those of AsyncClient.

Each call wakes the shared background thread and is woken by it, which costs about 0.1 ms. Calls
from many threads share these wake-ups, and a batch needs one for all its keys.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import TracebackType
from typing import Self

from kvclient._admin.admin_api import AdminApi
from kvclient._admin.convergence_api import ConvergenceApi
from kvclient._admin.status_api import StatusApi
from kvclient._admin.users_api import UsersApi
from kvclient._api.keyspace import SessionClient
from kvclient._base import observers
from kvclient._calls.client_settings import (
    OMITTED_FAILOVER,
    OMITTED_KEYSPACE,
    OMITTED_TIMEOUT,
    client_settings,
)
from kvclient._calls.connection import Connection
from kvclient._calls.keyspace_view import SessionOption, make_session
from kvclient._transport.credentials import TLSOption
from kvclient.bounds import BOUNDS, Bounds


class Client(SessionClient, ConvergenceApi, AdminApi, UsersApi, StatusApi):
    """A blocking, thread-safe client of one cluster.

    Unless `lazy` is set, the constructor connects, and waits up to `timeout` for a seed to respond.
    Close the client with `close` or `with`; a program that is about to exit does not have to.

    Keyspaces and collections of this client also support `db[key]` (KeyError if the key is absent),
    `db[key] = value`, `del db[key]`, `key in db` and `for key in db`. Every call raises TypeError
    for an argument of the wrong type, and RuntimeError once the client is closed.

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
        lazy: Whether to connect during the first call and within that call's timeout, so that the
            application can start while the cluster is down.

    Raises:
        Unavailable: No seed responded. The message says what happened with each.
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
        lazy: bool = False,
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
        for observe in observers.of_clients:
            observe(settings.seeds)
        own_session = make_session(session, bounds)
        connection = Connection(
            settings.seeds,
            timeout_s=settings.timeout_s,
            session=own_session,
            bounds=bounds,
            tls=settings.tls,
            regions=settings.regions,
        )
        super().__init__(connection, settings.keyspace, own_session)
        if not lazy:
            connection.opened(settings.timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. Calls in flight in other threads fail as if they had timed out.

        A call that waits for the change feed, for convergence or for rebalancing raises
        RuntimeError instead, as can any call that is between two requests.

        Closing twice is harmless. A lock that is still held is no longer renewed, and expires with
        its TTL.
        """
        self._connection.close()
