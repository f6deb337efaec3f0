"""Network faults between clients and nodes.

A route has one port of a relay for each node. Its URL lists those ports with the option `nodes`, so
that a client uses them in place of the addresses that the nodes advertise. Routes have a relay of
their own, which makes their faults independent of the faults between nodes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from urllib.parse import urlencode

from kvclient.testing.environment import add_test_addresses
from kvclient.testing.files import KitError, NodeFiles
from kvclient.testing.links import Links
from kvclient.testing.shapes import Flow
from kvproto.text.url import format_url
from kvproto.transport.tls import TLS

_CONNECTIONS = 4_096
"""The most connections from one route to one node. Connection pools need more than peers do."""


class Routes:
    """All routes of one cluster. Their relay starts with the first route."""

    def __init__(self, nodes: Mapping[str, NodeFiles], certs: Path | None) -> None:
        self.nodes, self.certs = nodes, certs
        self._links: Links | None = None
        self._routes: dict[str, Route] = {}
        self._cuts: dict[str, list[Flow]] = {}
        self._delays_ms: dict[Flow, float] = {}

    def get(self, name: str, region: str | None) -> Route:
        """Return the route with this name, and open it if it is new."""
        if name in self.nodes:
            raise KitError(f"{name} is a node: give the route another name, and call its reach()")
        if name not in self._routes:
            links = self._links = self._links or Links()
            addresses = {
                node.id: links.open((name, node.id), node.port, connections=_CONNECTIONS)
                for node in self.nodes.values()
            }
            add_test_addresses(addresses.values())
            self._routes[name] = Route(self, name, addresses, region)
        return self._routes[name]

    def cut(self, name: str, flows: Iterable[Flow]) -> None:
        """Block exactly these flows of one route."""
        self._cuts[name] = [*flows]
        self._apply()

    def slow(self, flows: Iterable[Flow], delay_ms: float) -> None:
        """Set the delay of some flows."""
        self._delays_ms |= dict.fromkeys(flows, delay_ms)
        self._apply()

    def heal(self) -> None:
        """Undo the cuts of all routes."""
        self._cuts.clear()
        self._apply()

    def reset(self) -> None:
        """Undo all cuts and delays, and discard the requests that are still delayed."""
        if self._links is not None:
            self._links.cut([*self._links.cut_flows, *self._delays_ms])
        self._delays_ms.clear()
        self.heal()

    def close(self) -> None:
        """Stop the relay. Idempotent."""
        if self._links is not None:
            self._links.close()

    def _apply(self) -> None:
        if self._links is not None:
            self._links.slow(self._delays_ms)
            self._links.cut(flow for flows in self._cuts.values() for flow in flows)


class Route:
    """The network between some clients and the nodes. `Cluster.route` returns it.

    Its faults affect every client that uses one of its URLs, in any process. `reach`, `cut` and
    `drop_replies` replace each other. Blocked connections stall, and are reset when they heal.
    """

    def __init__(
        self, routes: Routes, name: str, addresses: Mapping[str, str], region: str | None
    ) -> None:
        self._routes, self._name = routes, name
        self._addresses, self._region = addresses, region

    @property
    def url(self) -> str:
        """The URL for a client or for KVNODE_URL, with the first region and the certificates."""
        certs = self._routes.certs
        return format_url(
            self._addresses.values(),
            nodes=",".join(self._addresses),
            tls=None if certs is None else str(certs),
            region=self._region,
        )

    def redis_url(self, name: str = "n1") -> str:
        """Return the URL of one node for a Redis client. With TLS, it has redis-py's options.

        Args:
            name: The node's id.

        Raises:
            KitError: The node is unknown.
        """
        self._require_nodes([name])
        if self._routes.certs is None:
            return f"redis://{self._addresses[name]}"
        options = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
        files = dict(zip(options, TLS.of(self._routes.certs).files, strict=True))
        return f"rediss://{self._addresses[name]}?{urlencode(files)}"

    def reach(self, *names: str) -> None:
        """Let the clients reach only some nodes, such as one side of a network partition.

        Args:
            *names: The nodes that stay reachable.

        Raises:
            KitError: A node is unknown.
        """
        self._require_nodes(names)
        self._routes.cut(self._name, self._flows(x for x in self._addresses if x not in names))

    def cut(self) -> None:
        """Cut the clients off from all nodes."""
        self.reach()

    def drop_replies(self) -> None:
        """Deliver the requests on open connections, but no replies. New connections stall."""
        self._routes.cut(self._name, [(node, self._name) for node in self._addresses])

    def heal(self) -> None:
        """Undo `reach`, `cut` and `drop_replies`."""
        self._routes.cut(self._name, [])

    def slow(self, delay_ms: float, *names: str) -> None:
        """Add latency between the clients and some or all nodes.

        Args:
            delay_ms: The delay each way. 0 removes it.
            *names: The nodes whose delay is set. The default is all nodes.

        Raises:
            TypeError: The first argument is not a number.
            ValueError: The delay is negative or not finite.
            KitError: A node is unknown.
        """
        if not isinstance(delay_ms, int | float):
            raise TypeError(f'the delay comes first, as in slow(200, "n2"), got {delay_ms!r}')
        if not 0 <= delay_ms < math.inf:
            raise ValueError(f"delay_ms must be finite and at least 0, got {delay_ms}")
        self._require_nodes(names)
        self._routes.slow(self._flows(names or self._addresses), delay_ms)

    def _flows(self, nodes: Iterable[str]) -> list[Flow]:
        return [flow for node in nodes for flow in ((self._name, node), (node, self._name))]

    def _require_nodes(self, names: Iterable[str]) -> None:
        for name in names:
            if name not in tuple(self._addresses):
                raise KitError(
                    f"unknown node {name!r}; the nodes are: {', '.join(self._addresses)}"
                )
