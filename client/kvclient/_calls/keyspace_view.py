"""The state of every keyspace or collection handle: a connection, a keyspace and a session."""

from __future__ import annotations

from typing import Generic, Literal, TypeVar

from kvclient._calls import validation
from kvclient._sessions.session import Session
from kvclient.bounds import Bounds

DEFAULT_TIMEOUT_S = 5.0
STATUS_TIMEOUT_S = 1.0
NO_SESSION = "this client has no session, because it was created with session=False"

SessionOption = str | Literal[False] | None
"""None starts a new session, a token resumes that session, and False disables sessions."""

ConnectionT = TypeVar("ConnectionT")


class KeyspaceView(Generic[ConnectionT]):
    """The base class of handles for one keyspace, in both the sync and the async API."""

    _collection = b""
    """The name of the collection that the handle addresses, or empty for the keyspace itself."""

    def __init__(self, port: ConnectionT, name: str, session: Session | None) -> None:
        self._connection = port
        self._session = session
        self._name = validation.keyspace_name(name)

    @property
    def name(self) -> str:
        """The keyspace's name."""
        return self._name

    @property
    def session(self) -> Session:
        """The session, which tracks what this handle has read and written.

        Reading it raises RuntimeError if the client was created with `session=False`.
        """
        if self._session is None:
            raise RuntimeError(NO_SESSION)
        return self._session


def make_session(option: SessionOption, bounds: Bounds) -> Session | None:
    """Return the session for a client's `session` argument, or None if sessions are disabled."""
    return None if option is False else Session(option, bounds=bounds)
