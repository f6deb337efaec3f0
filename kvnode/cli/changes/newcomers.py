"""The next nodes of a cluster on this machine: named, placed and started, before they join it.

Laws: an id is never used twice, nor a port that is taken; nodes that did not become members leave
nothing behind. Held by tests/unit/cli/changes/test_newcomers.py.
"""

from __future__ import annotations

import re
import shutil
import time
from dataclasses import replace
from pathlib import Path

from kvnode.cli import ask, interrupts
from kvnode.cli.cluster.description import WAITS, written
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.place import ClusterError, LocalNode, check_ports, last_words, placed
from kvnode.cli.errors import CommandError
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import NodeConfig

_STARTS_S = 60.0
_POLL_S = 0.05
_PORTS_TRIED = 1_000
_NAMED = re.compile(r"n(\d+)")


class Newcomers:
    """Nodes that are made here for a cluster, and taken away again unless they were wanted."""

    def __init__(self, directory: Path) -> None:
        """Begin without any; `directory` is the cluster's."""
        self._directory = directory
        self._blocks: dict[str, str] = {}
        """By id, what each was given in cluster.toml."""
        self.are_wanted = False
        """Whether they are members, or may be."""

    def __enter__(self) -> Newcomers:
        return self

    def __exit__(self, *_: object) -> None:
        if not self._blocks:
            return
        with interrupts.deferred():
            cluster = LocalCluster.open(self._directory)
            if not self.are_wanted:
                self._take_away(cluster)
            for name in self._blocks:
                self._mark(name).unlink(missing_ok=True)

    def name_next(self) -> NodeConfig:
        """Return a node that the cluster has not had yet, and keep its place."""
        cluster = LocalCluster.open(self._directory)
        with cluster.lock(), interrupts.deferred():  # another command may do the same now
            node = next_node(cluster)
            block = f'\n[[node]]\nid = "{node.id}"\naddress = "{node.address}"\n'
            self._mark(node.id).touch()
            cluster.describe(cluster.text().rstrip("\n") + "\n" + block)
            self._blocks[node.id] = block
        return node

    def start(self) -> None:
        """Have all run, and wait until they answer. Raises: CommandError."""
        if not self._blocks:
            return
        cluster = LocalCluster.open(self._directory)
        if cluster.certs is not None:
            from kvnode.cli.access.certs import issue  # noqa: PLC0415 (slow, and seldom needed)

            for each in issue(self._directory):
                if each.problem and each.name in self._blocks:
                    raise CommandError(each.problem)
        cluster.start(self._blocks)
        for name in self._blocks:
            _await(cluster.nodes[name])

    def _mark(self, name: str) -> Path:
        return self._directory / f"{name}{WAITS}"

    def _take_away(self, cluster: LocalCluster) -> None:
        cluster.stop(name for name in self._blocks if name in cluster.nodes)
        with cluster.lock():
            cluster.describe(self._without(cluster.text()))
        for name in self._blocks:
            shutil.rmtree(self._directory / name, ignore_errors=True)

    def _without(self, text: str) -> str:
        """Return a cluster.toml that names none of these, else as it was if that can be."""
        named = config.parse(text)
        left = tuple(node for node in named.nodes if node.id not in self._blocks)
        wanted, bare = replace(named, nodes=left), text
        for block in self._blocks.values():
            bare = bare.replace(block, "")
        try:
            return bare if config.parse(bare) == wanted else written(wanted, text)
        except config.ConfigError:  # the file was written anew meanwhile
            return written(wanted, text)


def next_node(cluster: LocalCluster) -> NodeConfig:
    """Return the name and the address of a node that a cluster has not had yet."""
    # A node that has left may have left its folder.
    names = [*cluster.nodes, *(path.name for path in cluster.directory.iterdir())]
    number = 1 + max((int(found[1]) for found in map(_NAMED.fullmatch, names) if found), default=0)
    last = max(cluster.nodes.values(), key=lambda node: node.port)
    for port in range(last.port + 1, last.port + _PORTS_TRIED):
        made = NodeConfig(id=f"n{number}", address=f"{last.address.rpartition(':')[0]}:{port}")
        if _is_free(placed(cluster.directory, made)):
            return made
    raise CommandError(f"no free port above {last.port}: name the node's address yourself")


def _is_free(node: LocalNode) -> bool:
    try:
        check_ports(node)
    except ClusterError:
        return False
    return True


def _await(node: LocalNode) -> None:
    """Return once a node answers, be it that it refuses. Raises: CommandError, if it dies."""
    deadline = time.monotonic() + _STARTS_S
    while not _is_there(node):
        if node.process() is None:
            raise CommandError(f"{node.id} {last_words(node)}")
        if time.monotonic() > deadline:
            raise CommandError(f"{node.id} says nothing after {_STARTS_S:.0f} s; see {node.log}")
        time.sleep(_POLL_S)


def _is_there(node: LocalNode) -> bool:
    """Say whether a node answers, as the members will ask it: it opens that port last."""
    return not isinstance(ask.statuses([node.address])[node.address], str)
