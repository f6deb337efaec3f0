"""The address, directory and files of one node of a cluster on this machine.

This module also checks that a node's ports are free before it starts, and finds the error with
which a dead node exited. kvnode.cli.cluster.local starts and stops nodes.
"""

from __future__ import annotations

import errno
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kvnode.cli.cluster import process
from kvnode.cli.cluster.process import Process
from kvnode.lifecycle.routes import RouteFile
from kvnode.runtime.settings.config import ClusterConfig, NodeConfig
from kvnode.runtime.settings.toml import HTTP_PORT_OFFSET, http_address
from kvnode.runtime.sockets import listen
from kvproto.text.paths import user_path
from kvproto.transport.ready_probe import ReadyResponse, http_connection, probe_ready
from kvproto.transport.tls import TLS

JOINING_SUFFIX = ".waits"
"""The suffix of a marker file for a local node that has been created but has not joined yet."""
LINKS_FILE = "links.json"
"""The file of a cluster that has links through a relay."""
_TAIL_BYTES = 8192
_LEAVING_S = 2.0
_POLL_S = 0.05


class ClusterError(Exception):
    """An operation on the local cluster failed. The message is one line for the user."""


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A fault that is in effect. The fields appear in `kvnode status --json`."""

    kind: str
    nodes: list[str]
    text: str


@dataclass(frozen=True, slots=True)
class LocalNode:
    """The address and files of one node of a local cluster."""

    id: str
    address: str
    folder: Path
    pid_file: Path
    tls: TLS | None = None
    """The TLS settings for requests to the node's HTTP port, or None for plaintext."""

    @property
    def host(self) -> str:
        """The host that the node listens on, without IPv6 brackets."""
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        """The port for clients and peers."""
        return int(self.address.rpartition(":")[2])

    @property
    def http_port(self) -> int:
        """The port for metrics and health."""
        return self.port + HTTP_PORT_OFFSET

    @property
    def metrics(self) -> str:
        """The URL of the node's metrics."""
        return f"http{'s' if self.tls else ''}://{http_address(self.address)}/metrics"

    @property
    def log(self) -> Path:
        """The path of the node's log."""
        return self.folder / "node.log"

    @property
    def stderr_file(self) -> Path:
        """The file with the node's standard error, which says why it exited."""
        return self.pid_file.with_suffix(".err")

    @property
    def routes(self) -> RouteFile:
        """The file that says which peers the node reaches through the relay."""
        return RouteFile(self.pid_file.parent.absolute() / ".routes" / f"{self.id}.json")

    def process(self) -> Process | None:
        """Return the node's process, or None if it is not running."""
        return process.read(self.pid_file)

    def why_not_ready(self) -> str | None:
        """Return the node's reason for not being ready, "" if it is ready, or None if
        unreachable.
        """
        return None if (response := self.probe()) is None else response.why_not_ready

    def probe(self) -> ReadyResponse | None:
        """Return the node's response to `/ready`, or None if it is unreachable."""
        return probe_ready(http_connection(self.host, self.http_port, self.tls))


def local_node(directory: Path, node: NodeConfig, tls: TLS | None = None) -> LocalNode:
    """Return the address and files of a node of the cluster in `directory`."""
    folder = user_path(node.data or node.id, directory)
    pid_file = directory / f"{node.id}.pid"
    return LocalNode(node.id, node.address, folder.absolute(), pid_file, tls)


def refuse_taken_ports(directory: Path, settings: ClusterConfig) -> None:
    """Raise ClusterError if the ports of a new cluster in `directory` are not available.

    This retries briefly, because nodes whose directory was just removed are about to exit.
    """
    deadline = time.monotonic() + _LEAVING_S
    for node in settings.nodes:
        while True:
            try:
                check_ports(local_node(directory, node))
                break
            except ClusterError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(_POLL_S)


def check_ports(node: LocalNode) -> None:
    """Raise ClusterError if a node's ports are not available, before the node fails to start."""
    wanted = (
        (node.address, node.port, "requests"),
        (http_address(node.address), node.http_port, "metrics and health"),
    )
    for address, port, use in wanted:
        try:
            for one in listen(address, backlog=1):
                one.close()
        except OSError as error:
            raise ClusterError(_unusable(node, port, use, error)) from error


def _unusable(node: LocalNode, port: int, use: str, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"port {port} (for {node.id}'s {use}) is in use by another program"
    if error.errno == errno.EADDRNOTAVAIL:
        return (
            f"{node.id} is at {node.address}, which is not this machine: run `kvnode serve` there"
        )
    return f"port {port} (for {node.id}'s {use}) cannot be used: {error.strerror}"


def exit_reason(node: LocalNode) -> str:
    """Describe a node's exit, using the last lines of its standard error and of its log."""
    try:
        messages = _last_lines(node.stderr_file)
    except OSError:
        return f"died; {node.stderr_file} cannot be read"
    with suppress(OSError):
        if not messages and any(" removed epoch=" in line for line in _last_lines(node.log)):
            return "was removed from the cluster, and has stopped"
    return (
        f"died: {messages[-1].removeprefix('kvnode: ').removeprefix('kvnode serve: ')}"
        if messages
        else f"died without an error message; see {node.log}"
    )


def _last_lines(path: Path) -> list[str]:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - _TAIL_BYTES))
        lines = file.read().decode("utf-8", "replace").split("\n")
    return [line.strip() for line in lines if line.strip()]
