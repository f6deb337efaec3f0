"""Client: the client for programs without an event loop, safe to use from any of their threads.

Decides nothing about requests: makes them, waits for them and gives the answers back. Laws: a call
returns or raises, whatever becomes of the thread behind it; `close` is quiet, idempotent, and
happens by itself when the program ends.
Tests: tests/unit/client/api/test_client.py.
Source: docs/client.md.
Left out: coroutines; see AsyncClient.

Cost: a call wakes the shared thread and is woken by it, about 0.1 ms; from many threads at once
those wake-ups are shared, and `put_many` and `get_many` need one for all their keys.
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
    """A client of one cluster.

    Args:
        seeds: "host:connection", a comma list of them, or an iterable; the rest is discovered.
        keyspace: of the client's own methods.
        timeout: seconds for each call that names none, and for finding the cluster now.
        session: a token to resume, None for a new session, False for none.
        tls: of a cluster that speaks TLS: what nodes are shown, or a folder that `kvnode certs` has
            made. None: as KVNODE_CERTS says, else all is said in clear.
        user: who is calling: by the certificate in that folder, or by `password`; else as
            KVNODE_USER and KVNODE_PASSWORD say, or the administrator.
        password: theirs.

    Raises: Unavailable, saying what was tried, if no seed answers.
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
        validation.keyspace_name(keyspace)
        seen = make_session(session, bounds)
        connection = Connection(
            parse_seeds(seeds),
            timeout_s=validation.timeout_seconds(timeout, DEFAULT_TIMEOUT_S),
            session=seen,
            bounds=bounds,
            tls=make_tls(tls, user, password),
        )
        super().__init__(connection, keyspace, seen)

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
        """Disconnect. Calls of other threads end as at their deadline. Idempotent."""
        self._connection.close()
