"""Redis connections with the interface that `Caller` expects of clients.

A client's name is the node that it is connected to. An error reply is raised as the exception of
kvclient that promises the same, so a `NOREPLICAS` after which the write appears fails the run.
"""

from __future__ import annotations

import ssl
from types import SimpleNamespace
from typing import Any

import kvclient
from kvclient.testing import Cluster
from tests.model.reference.failure import Failure
from tests.support.clients.resp import Error, RespClient

_ERRORS = {
    "NOREPLICAS": kvclient.Unavailable,
    "TRYAGAIN": kvclient.Unavailable,
    "NOTAPPLIED": kvclient.Unavailable,
    "UNCERTAIN": kvclient.Uncertain,
}


class RedisClients:
    """One connection to each node, which is opened when it is first used."""

    def __init__(self, cluster: Cluster, *, is_secured: bool) -> None:
        self._cluster = cluster
        self._open: dict[str, RespClient] = {}
        self._tls = None
        if is_secured:
            certs = cluster.directory / "certs"
            self._tls = ssl.create_default_context(cafile=certs / "ca.crt")
            self._tls.load_cert_chain(certs / "admin.crt", certs / "admin.key")

    def get(self, node: str) -> Any:
        """Return a client whose `keyspace` returns a function that sends one command."""

        def keyspace(name: str) -> Any:
            self._select(node, name)
            return lambda *command: self._send(node, command)

        return SimpleNamespace(keyspace=keyspace)

    def connect(self, node: str) -> RespClient:
        """Return a new connection, which the caller must close."""
        return RespClient(self._cluster.node(node).address, tls=self._tls)

    def session(self, _: str) -> None:
        """A Redis connection is not a session."""

    def repeats(self, _: str) -> int:
        return 0

    def close(self) -> None:
        while self._open:
            self._open.popitem()[1].close()

    def _select(self, node: str, keyspace: str) -> None:
        """Choose the keyspace. This also finds out whether the node has restarted meanwhile."""
        try:
            if node not in self._open:
                self._open[node] = self.connect(node)
            reply = self._open[node]("SELECT", 0 if keyspace == "default" else keyspace)
        except OSError as error:
            self._disconnect(node)
            raise kvclient.Unavailable(f"{node}: {error}") from error
        if reply != b"OK":  # The node may not have learned of a new keyspace yet.
            raise kvclient.Unavailable(f"{node}: {reply}")

    def _send(self, node: str, command: tuple) -> Any:
        # The node runs, so a connection that breaks or times out fails the run.
        reply = self._open[node](*command)
        if not isinstance(reply, Error):
            return reply
        if reply.code in _ERRORS:
            raise _ERRORS[reply.code](reply.text)
        raise Failure("wrong reply", f"{node} answered {command[0]} with {reply.text}")

    def _disconnect(self, node: str) -> None:
        if (connection := self._open.pop(node, None)) is not None:
            connection.close()
