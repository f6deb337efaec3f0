"""What the plain and the async client have in common: a keyspace, looked at in somebody's session.

Tests: tests/unit/client/api/test_client.py, tests/unit/client/api/test_async_client.py.
Left out: what awaits, or waits, for an answer (`api`, `aio`).
"""

from __future__ import annotations

from typing import Generic, Literal, TypeVar

from kvclient._calls import validation
from kvclient._sessions.session import Session
from kvclient.bounds import Bounds

DEFAULT_TIMEOUT_S = 5.0
STATUS_TIMEOUT_S = 1.0
NO_SESSION = "this client keeps no session (session=False)"

SessionOption = str | Literal[False] | None
"""None: a new session. A token: resume that one. False: none at all."""

ConnectionT = TypeVar("ConnectionT")


class KeyspaceView(Generic[ConnectionT]):
    """One keyspace behind one connection."""

    _collection = b""
    """Which one its keys are in; empty: they are in none."""

    def __init__(self, connection: ConnectionT, name: str, session: Session | None) -> None:
        self._connection = connection
        self._session = session
        self._name = validation.keyspace_name(name)

    @property
    def name(self) -> str:
        """The keyspace's name."""
        return self._name

    @property
    def session(self) -> Session:
        """What has been seen here."""
        if self._session is None:
            raise RuntimeError(NO_SESSION)
        return self._session


def make_session(option: SessionOption, bounds: Bounds) -> Session | None:
    """Return the session that a client's option asks for."""
    return None if option is False else Session(option, bounds=bounds)
