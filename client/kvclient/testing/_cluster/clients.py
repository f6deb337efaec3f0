"""Gives clients their addresses and routes to a test cluster."""

from __future__ import annotations

from typing import Any

from kvclient._api.async_client import AsyncClient
from kvclient._api.client import Client
from kvclient._calls.validation import Key, key_bytes
from kvclient._routing.regions import ANY_REGION
from kvclient._transport.topology_codec import topology_of
from kvclient.testing import node_calls
from kvclient.testing._cluster.nodes import ClusterNodes
from kvclient.testing.coordinator import Coordinator
from kvclient.testing.files import (
    KitError,
)
from kvclient.testing.process import responsive
from kvclient.testing.routes import Route
from kvproto.formats.token import partition_of, token


class ClusterClients(ClusterNodes):
    """The methods of `Cluster` that lead to its data."""

    @property
    def seeds(self) -> str:
        """The comma-separated addresses of the initial nodes, for use as a client's seeds."""
        return ",".join(self.node(name).address for name in self.ids)

    @property
    def url(self) -> str:
        """The URL for an application's client or for KVNODE_URL. It is that of `route()`."""
        return self.route().url

    def route(self, name: str = "default") -> Route:
        """Return a network path for clients, which has its own URL and its own faults.

        Args:
            name: Any name but a node's. The same name returns the same route.
        """
        return self._open_routes.get(name, next(iter(self.regions), None))

    def replicas_of(self, key: Key, keyspace: str = "default") -> tuple[str, ...]:
        """Return the ids of a key's replicas, in the order of its preference list.

        Args:
            key: The key, or the name of a collection.
            keyspace: The key's keyspace.

        Raises:
            KitError: The keyspace does not exist, or no node responds.
        """
        topology = topology_of(node_calls.newest_topology(responsive(self._nodes)))
        if keyspace not in topology.keyspaces:
            raise KitError(
                f"unknown keyspace {keyspace!r}; the keyspaces are: {', '.join(topology.keyspaces)}"
            )
        partition = partition_of(token(keyspace, key_bytes(key)), topology.partition_bits)
        numbers = topology.walks[partition][: topology.keyspaces[keyspace].n]
        ids = {member.number: member.id for member in topology.members}
        return tuple(ids[number] for number in numbers if number in ids)

    def client(self, **options: Any) -> Client:
        """Return a `kvclient.Client` for this cluster. `options` are passed to its constructor.

        The client is in the first region, unless `options` has `region`.
        """
        return Client(self.seeds, **self._in_first_region() | options)

    def async_client(self, **options: Any) -> AsyncClient:
        """Return a `kvclient.AsyncClient` for this cluster. `options` are passed to its
        constructor.
        """
        return AsyncClient(self.seeds, **self._in_first_region() | options)

    def _in_first_region(self) -> dict[str, Any]:
        return {"region": next(iter(self.regions), ANY_REGION)}

    def via(self, name: str, keyspace: str = "default") -> Coordinator:
        """Return an object whose blocking `get` and `put` go through one node, without retries.

        Args:
            name: The id of the node that coordinates the requests.
            keyspace: The keyspace of the requests.
        """
        return Coordinator(self.node(name), keyspace)
