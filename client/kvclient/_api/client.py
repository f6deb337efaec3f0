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
from kvclient._calls import validation
from kvclient._calls.connection import Connection
from kvclient._calls.keyspace_view import (
    DEFAULT_TIMEOUT_S,
    SessionOption,
    make_session,
)
from kvclient._routing.router import parse_seeds
from kvclient._transport.credentials import TLSOption, make_tls
from kvclient.bounds import BOUNDS, Bounds


class Client(SessionClient, ConvergenceApi, AdminApi, UsersApi, StatusApi):
    """A blocking, thread-safe client of one cluster.

    The constructor connects, and waits up to `timeout` for a seed to respond. Close the client with
    `close` or `with`; a program that is about to exit does not have to.

    Keyspaces and collections of this client also support `db[key]` (KeyError if the key is absent),
    `db[key] = value`, `del db[key]` and `key in db`. Every call raises TypeError for an argument of
    the wrong type, and RuntimeError once the client is closed.

    Args:
        seeds: The addresses of one or more nodes: "host:port", a comma-separated list, or an
            iterable. The client discovers the other nodes.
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
        Unavailable: No seed responded. The message says what happened with each.
        InvalidRequest: An argument is invalid, or the certificates cannot be loaded.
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
        region: str | None = None,
        failover: Iterable[str] = (),
        consistency: str | None = None,
    ) -> None:
        validation.keyspace_name(keyspace)
        own_session = make_session(session, bounds)
        connection = Connection(
            parse_seeds(seeds),
            timeout_s=validation.timeout_seconds(timeout, DEFAULT_TIMEOUT_S),
            session=own_session,
            bounds=bounds,
            tls=make_tls(tls, user, password),
            regions=validation.region_options(region, failover, consistency),
        )
        super().__init__(connection, keyspace, own_session)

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

        Closing twice is harmless. A lock that is still held is no longer renewed, and expires with
        its TTL.
        """
        self._connection.close()
