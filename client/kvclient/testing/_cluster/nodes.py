"""Finds a test cluster's nodes, and reports their state."""

from __future__ import annotations

import tomllib
from pathlib import Path
from urllib.parse import quote

from kvclient.testing.files import (
    KitError,
    NodeFiles,
)
from kvclient.testing.links import Links
from kvclient.testing.process import NodeProcess, figure
from kvclient.testing.routes import Routes

_HEARTBEAT_MS = 200
_NOT_OPEN = "this cluster is not open: use it in a `with` block, or call `open()` first"


class ClusterNodes:
    """The state that all jobs of `Cluster` share, and the methods that only inspect it."""

    ids: tuple[str, ...]
    _settings: str
    _region_of: dict[str, str]
    _nodes: dict[str, NodeProcess]
    _directory: Path | None
    _links: Links | None
    _routes: Routes | None

    @property
    def directory(self) -> Path:
        """The cluster's directory. Pass it as `--data` to `kvnode status` and other commands."""
        if self._directory is None:
            raise KitError(_NOT_OPEN)
        return self._directory

    @property
    def running(self) -> tuple[str, ...]:
        """The ids of the nodes whose processes are running, including paused ones."""
        return tuple(name for name, node in self._nodes.items() if node.pid is not None)

    @property
    def regions(self) -> dict[str, tuple[str, ...]]:
        """The ids of each region's nodes. It is empty for a cluster created without `regions`."""
        return {
            region: tuple(name for name, its in self._region_of.items() if its == region)
            for region in self._region_of.values()
        }

    def node(self, name: str) -> NodeFiles:
        """Return the `id`, `address`, `port`, `folder` and `log` of the node with id `name`."""
        return self._node(name).files

    def pid(self, name: str) -> int | None:
        """Return the pid of the node with id `name`, or None if it is not running."""
        return self._node(name).pid

    def log(self, name: str) -> str:
        """Return the log of the node with id `name`, followed by its standard error output."""
        return self.node(name).log_text()

    def refuse_crashed(self, *names: str) -> None:
        """Check that no node has exited unexpectedly.

        Args:
            *names: The nodes to check. The default is all nodes.

        Raises:
            KitError: A node has crashed. The message includes the end of its log.
        """
        for name in names or self._nodes:
            self._node(name).refuse_crash()

    def metric(self, name: str, metric: str) -> float:
        """Return the value of one of a node's metrics.

        Args:
            name: The node's id.
            metric: The name of an unlabelled metric in /metrics. The prefix `kvnode_` and the
                suffix `_total` are optional.

        Raises:
            KitError: The node does not respond, or has no such metric.
        """
        metric = metric.removeprefix("kvnode_").removesuffix("_total")
        node, series = self._node(name), f"kvnode_{quote(metric)}"
        return figure(node.page(f"/metrics?name[]={series}&name[]={series}_total"), metric)

    @property
    def _open_routes(self) -> Routes:
        if self._routes is None:
            raise KitError(_NOT_OPEN)
        return self._routes

    def _limit_s(self, name: str, default_ms: float) -> float:
        """Return a duration from the `[limits]` of the settings, in seconds."""
        return float(tomllib.loads(self._settings).get("limits", {}).get(name, default_ms)) / 1_000

    def _heartbeat_s(self) -> float:
        return self._limit_s("heartbeat_ms", _HEARTBEAT_MS)

    @property
    def _relay(self) -> Links:
        if self._links is None:
            raise KitError(_NOT_OPEN)
        return self._links

    def _node(self, name: str) -> NodeProcess:
        if not self._nodes:
            raise KitError(_NOT_OPEN)
        if name not in self._nodes:
            raise KitError(f"unknown node {name!r}; the nodes are: {', '.join(self._nodes)}")
        return self._nodes[name]
