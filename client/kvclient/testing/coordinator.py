"""Sends single requests through a chosen node.

A client picks its coordinators and retries elsewhere, so it cannot write on one side of a network
partition, or show that one replica is stale. These requests go to one node, and are sent once.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from kvclient.results import WriteResult
from kvclient.testing._real_time import run_in_real_time
from kvclient.testing.files import KitError, NodeFiles
from kvproto import kv_pb2
from kvproto.transport.status import StreamEnded
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import usual

_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Coordinator:
    """One node as the coordinator of requests to a keyspace. `Cluster.via` returns it."""

    node: NodeFiles
    keyspace: str

    def get(self, key: str, *, r: int | None = None) -> bytes | None:
        """Return a key's value, or None if the key is absent.

        Args:
            key: The key.
            r: Responses to wait for. Defaults to the keyspace's r. With 1, a healthy replica that
                holds no conflict returns its own value, and repairs nothing.

        Raises:
            KitError: The request failed.
        """
        request = kv_pb2.GetRequest(keyspace=self.keyspace, key=key.encode(), r=r or 0)
        response = kv_pb2.GetResponse.FromString(self._call("Get", request.SerializeToString()))
        return response.value if response.found else None

    def put(
        self, key: str, value: bytes, *, context: bytes = b"", w: int | None = None
    ) -> WriteResult:
        """Store a value, and return once w nodes have acknowledged it.

        Args:
            key: The key.
            value: The value to store.
            context: From an earlier read or write. The put replaces only the versions in it.
            w: Acknowledgements to wait for. Defaults to the keyspace's w.

        Raises:
            KitError: The request failed. The write may have been applied.
        """
        request = kv_pb2.PutRequest(
            keyspace=self.keyspace, key=key.encode(), value=value, context=context, w=w or 0
        )
        response = kv_pb2.PutResponse.FromString(self._call("Put", request.SerializeToString()))
        return WriteResult(
            response.context, tuple(response.acked_by), response.timestamp, response.weak
        )

    def _call(self, method: str, request: bytes) -> bytes:
        path = f"/kvnode.v1.KV/{method}"

        def call() -> bytes:
            return run_in_real_time(
                call_unary(self.node.address, path, request, timeout_s=_TIMEOUT_S, tls=usual())
            )

        try:
            # In the main thread, Ctrl-C could interrupt the construction of the event loop.
            with ThreadPoolExecutor(1) as thread:
                return thread.submit(call).result()
        except StreamEnded as error:
            raise KitError(f"the {method.lower()} via {self.node.id} failed: {error}") from error
