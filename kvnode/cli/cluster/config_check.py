"""`kvnode config --check`: validates a cluster.toml as `kvnode serve` would, and starts nothing."""

from __future__ import annotations

import sys
from pathlib import Path

from kvnode.cli import terminal
from kvnode.cli.errors import CommandError
from kvnode.lifecycle.serve import ServeOptions, check_node
from kvnode.runtime.settings import config
from kvnode.runtime.settings.toml import ServeError, is_loopback


def check(file: Path, node: str | None, *, insecure: bool) -> int:
    """Validate the file for one node, or for all if `node` is None, and print its warnings."""
    settings = config.load(file)
    names = [each.id for each in settings.nodes] if node is None else [node]
    for name in names:
        try:
            check_node(ServeOptions(node=name, config=file, insecure=insecure), settings)
        except ServeError as error:
            raise CommandError(f"{file}: node {name}: {error}") from error
    _check_data_directories(file, [each for each in settings.nodes if each.id in names])
    for warning in settings.warnings:
        print(f"kvnode: warning: {warning}", file=sys.stderr)
    nodes = terminal.count(len(settings.nodes), "node")
    print(f"{file} is valid: {nodes}, {terminal.count(len(settings.keyspaces), 'keyspace')}")
    return 0


def _check_data_directories(file: Path, nodes: list[config.NodeConfig]) -> None:
    """Refuse a `data` path that leads through a file, or that two nodes of this machine share."""
    users: dict[Path, str] = {}
    for node in nodes:
        if node.data is None:
            continue
        data = file.parent / node.data
        for path in (data, *data.parents):
            if (path.is_symlink() or path.exists()) and not path.is_dir():
                raise CommandError(f"{file}: node {node.id}: {path} is not a directory")
        is_local = is_loopback(node.address.rpartition(":")[0])
        if is_local and (first := users.setdefault(data.resolve(), node.id)) != node.id:
            raise CommandError(f"{file}: {first} and {node.id} share the data directory {data}")
