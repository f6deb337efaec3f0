"""Whether the nodes of a cluster will have a client at all.

Laws: once none will, its operations fail at once, and say so, rather than wait for nodes that
answer; what may have had an effect stays in doubt.
Tests: tests/unit/client/transport/test_auth_check.py, tests/cluster/test_users.py. Source:
docs/security.md.
"""

from __future__ import annotations

from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState
from kvclient._routing.retry import is_in_doubt
from kvclient.errors import KVError, Unauthenticated


class Rejection:
    """Whether the nodes will have a client at all."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._why = ""
        self._kind: type[KVError] = Unauthenticated

    def refused(self, why: str, kind: type[KVError] = Unauthenticated) -> None:
        """A node does not know who is calling, or lets this caller open no stream."""
        self._why, self._kind = why, kind
        self.look()

    def look(self) -> None:
        """End what waits, unless any node takes it."""
        if not self._why:
            return  # nearly always
        if any(lane.state is ConnectionState.READY for lane in self._engine.lanes):
            self._why = ""
            return
        for operation in list(self._engine.pending.values()):
            if not is_in_doubt(operation):
                error = self._kind(self._why, replies=operation.replies)
                self._engine.finish(operation, error)
