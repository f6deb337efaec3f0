"""A session that remembers nothing, for the client's own requests.

An operation without a session gets the client's. Keys that the application never names, such as
index entries, would cost time there, and would displace the application's own keys.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvclient._sessions.session import Answer, Session


class _Forgetful(Session):
    def __init__(self) -> None:
        super().__init__()
        self.is_bound = True  # It holds nothing that belongs to one cluster.

    def remember_all(self, answers: Iterable[Answer]) -> None:
        """Do nothing."""


FORGETFUL: Session = _Forgetful()
