"""Creates and starts new nodes for a cluster on this machine, before they join it.

A new node never gets an id that was used before or a port that is in use. If it does not become a
member, its process, its files and its entry in cluster.toml are removed.
"""

from __future__ import annotations

import re
import shutil
import time
from dataclasses import replace
from pathlib import Path

from kvnode.cli import admin_rpc, interrupts
from kvnode.cli.cluster.config_file import render_with_limits
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import (
    JOINING_SUFFIX,
    ClusterError,
    LocalNode,
    check_ports,
    exit_reason,
    local_node,
)
from kvnode.cli.errors import CommandError
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import NodeConfig

_STARTS_S = 60.0
_POLL_S = 0.05
_PORTS_TRIED = 1_000
_NAMED = re.compile(r"n(\d+)")


class NewNodes:
    """A context manager for new local nodes, which removes them unless they joined."""

    def __init__(self, directory: Path) -> None:
        """Start with no new nodes, for the cluster in `directory`."""
        self._directory = directory
        self._blocks: dict[str, str] = {}
        """The text that was added to cluster.toml for each node, by id."""
        self.may_have_joined = False
        """Whether the nodes have, or may have, become members."""

    def __enter__(self) -> NewNodes:
        return self

    def __exit__(self, *_: object) -> None:
        if not self._blocks:
            return
        with interrupts.deferred():
            cluster = LocalCluster.open(self._directory)
            if not self.may_have_joined:
                self._take_away(cluster)
            for name in self._blocks:
                self._mark(name).unlink(missing_ok=True)
            if self.may_have_joined and cluster.has_relay:
                with cluster.lock():  # The regions of the new nodes are known only now.
                    cluster.links().apply()

    def name_next(self) -> NodeConfig:
        """Choose an id and address for a new node, and reserve them in cluster.toml."""
        cluster = LocalCluster.open(self._directory)
        with cluster.lock(), interrupts.deferred():  # Another command may be adding a node too.
            node = next_node(cluster)
            block = f'\n[[node]]\nid = "{node.id}"\naddress = "{node.address}"\n'
            if cluster.settings.regions:
                block += f'region = "{node.region}"\n'
            text = cluster.text().rstrip("\n") + "\n" + block
            try:
                config.parse(text)
            except config.ConfigError:  # The file lists its nodes in an inline array.
                nodes = (*cluster.settings.nodes, node)
                text = render_with_limits(replace(cluster.settings, nodes=nodes), cluster.text())
            self._mark(node.id).touch()
            cluster.describe(text)
            self._blocks[node.id] = block
        return node

    def start(self) -> None:
        """Start the new nodes and wait until they respond. Raises CommandError if one does not."""
        if not self._blocks:
            return
        cluster = LocalCluster.open(self._directory)
        if cluster.certs is not None:
            from kvnode.cli.access.certs import issue  # noqa: PLC0415 (slow import, seldom needed)

            for each in issue(self._directory):
                if each.problem and each.name in self._blocks:
                    raise CommandError(each.problem)
        cluster.start(self._blocks)
        for name in self._blocks:
            _await(cluster.nodes[name])

    def _mark(self, name: str) -> Path:
        return self._directory / f"{name}{JOINING_SUFFIX}"

    def _take_away(self, cluster: LocalCluster) -> None:
        cluster.stop(name for name in self._blocks if name in cluster.nodes)
        with cluster.lock():
            cluster.describe(self._without(cluster.text()))
        for name in self._blocks:
            shutil.rmtree(self._directory / name, ignore_errors=True)

    def _without(self, text: str) -> str:
        """Return cluster.toml without the new nodes, keeping its other text if possible."""
        named = config.parse(text)
        left = tuple(node for node in named.nodes if node.id not in self._blocks)
        wanted, bare = replace(named, nodes=left), text
        for block in self._blocks.values():
            bare = bare.replace(block, "")
        try:
            return bare if config.parse(bare) == wanted else render_with_limits(wanted, text)
        except config.ConfigError:  # The file was rewritten in the meantime.
            return render_with_limits(wanted, text)


def next_node(cluster: LocalCluster) -> NodeConfig:
    """Return an unused id and a free address for a new node."""
    # A removed node's data directory may still exist, and so may its process if it is frozen.
    names = [*cluster.nodes, *cluster.living(), *(x.name for x in cluster.directory.iterdir())]
    number = 1 + max((int(found[1]) for found in map(_NAMED.fullmatch, names) if found), default=0)
    last = max(cluster.nodes.values(), key=lambda node: node.port)
    for port in range(last.port + 1, last.port + _PORTS_TRIED):
        address = f"{last.address.rpartition(':')[0]}:{port}"
        made = config.new_node(cluster.settings, f"n{number}", address)
        if _is_free(local_node(cluster.directory, made)):
            return made
    raise CommandError(f"no free port above {last.port}: specify the new node's id and address")


def _is_free(node: LocalNode) -> bool:
    try:
        check_ports(node)
    except ClusterError:
        return False
    return True


def _await(node: LocalNode) -> None:
    """Wait until a node responds, in any state. Raises: CommandError, if it dies or times out."""
    deadline = time.monotonic() + _STARTS_S
    while not _is_responding(node):
        if node.process() is None:
            raise CommandError(f"{node.id} {exit_reason(node)}")
        if time.monotonic() > deadline:
            raise CommandError(
                f"{node.id} is not responding after {_STARTS_S:.0f} s; see {node.log}"
            )
        time.sleep(_POLL_S)


def _is_responding(node: LocalNode) -> bool:
    """Return whether a node responds on its request port, which it opens last."""
    return not isinstance(admin_rpc.statuses([node.address])[node.address], str)
