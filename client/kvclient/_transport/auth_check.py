"""Fails operations quickly when the nodes reject the client's credentials or its cluster id.

Once a node has rejected the client and no node accepts it, pending operations fail at once with
that error instead of waiting for their deadlines. A write that is in flight, or may have been
applied, is left to finish. See docs/operate/security.md.
"""

from __future__ import annotations

from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState
from kvclient._routing.retry import is_in_doubt, is_in_flight
from kvclient.errors import ClusterReplaced, KVError, Unauthenticated

REPLACED = (
    "the client's cluster is gone, and a node at its addresses belongs to another cluster; if the "
    "cluster was deleted and created again, create a new client"
)


class Rejection:
    """Tracks whether the nodes reject this client."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.why = ""
        """The error with which a node last rejected the client; empty once a node accepts it."""
        self._kind: type[KVError] = Unauthenticated

    @property
    def _is_replaced(self) -> bool:
        return bool(self.why) and self._kind is ClusterReplaced

    def refused(self, why: str, kind: type[KVError] = Unauthenticated) -> None:
        """Record that a node rejected the client's credentials, or denied it permission to open a
        stream, or that all nodes are too old.
        """
        self.why, self._kind = why, kind
        self.fail_pending()

    def on_replaced(self) -> None:
        """Record that another cluster has taken the place of the client's."""
        self.refused(REPLACED, ClusterReplaced)

    def on_found(self) -> None:
        """Record that a node of the client's own cluster has responded."""
        if self._is_replaced:
            self.why = ""

    def require_same_cluster(self) -> None:
        """Raise ClusterReplaced if another cluster has taken the place of the client's."""
        if self._is_replaced:
            raise ClusterReplaced(REPLACED)

    def fail_pending(self) -> None:
        """Fail the pending operations if the client was rejected and no node is ready."""
        if not self.why:
            return
        # A new stream counts as ready until the other cluster has refused it.
        if not self._is_replaced and any(
            connection.state is ConnectionState.READY for connection in self._engine.connections
        ):
            self.why = ""
            return
        for operation in list(self._engine.pending.values()):
            if not (
                is_in_doubt(operation) or (operation.kind.is_write and is_in_flight(operation))
            ):
                error = self._kind(self.why, replies=operation.replies)
                self._engine.finish(operation, error)
