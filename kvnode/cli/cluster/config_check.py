"""`kvnode config --check`: validates a cluster.toml as `kvnode serve` would, and starts nothing.

It also looks for nodes that cannot run together. `serve` does not, because its options can override
a node's address and data directory.
"""

from __future__ import annotations

import os
import sys
from itertools import combinations
from pathlib import Path

from kvnode.cli import terminal
from kvnode.cli.errors import CommandError
from kvnode.lifecycle.serve import ServeOptions, check_node
from kvnode.runtime.settings import config
from kvnode.runtime.settings.toml import ServeError, http_address, is_loopback
from kvproto.text.paths import user_path


def check(file: Path, node: str | None, *, insecure: bool) -> int:
    """Validate the file for one node, or for all if `node` is None, and print its warnings."""
    settings = config.load(file)
    known = [each.id for each in settings.nodes]
    names = known if node is None else [node]
    for name in names:
        try:
            check_node(ServeOptions(node=name, config=file, insecure=insecure), settings)
        except ServeError as error:
            where = f"{file}: node {name}: " if name in known else ""
            raise CommandError(f"{where}{error}") from error
    _check_data_directories(file, [each for each in settings.nodes if each.id in names])
    for first, second in combinations(settings.nodes, 2):
        if first.id in names or second.id in names:
            _check_pair(file, first, second)
    for warning in settings.warnings:
        _warn(warning)
    nodes = terminal.count(len(settings.nodes), "node")
    print(f"{file} is valid: {nodes}, {terminal.count(len(settings.keyspaces), 'keyspace')}")
    return 0


def _check_data_directories(file: Path, nodes: list[config.NodeConfig]) -> None:
    """Refuse a `data` path that leads through a file."""
    for node in nodes:
        if node.data is None:
            continue
        data = user_path(node.data, file.parent)
        for path in (data, *data.parents):
            if (path.is_symlink() or path.exists()) and not path.is_dir():
                raise CommandError(f"{file}: node {node.id}: {path} is not a directory")


def _check_pair(file: Path, first: config.NodeConfig, second: config.NodeConfig) -> None:
    """Refuse two loopback nodes that share a port or a data directory.

    Any other host can stand for several containers, so a shared directory is only a warning there.
    """
    both = f"{file}: {first.id} and {second.id}"
    hosts = {each.address.lower().rpartition(":")[0] for each in (first, second)}
    is_local = all(map(is_loopback, hosts))
    if is_local and (shared := _listen_addresses(first) & _listen_addresses(second)):
        raise CommandError(f"{both} both listen on {min(shared)}")
    data, other = (
        os.path.realpath(user_path(each.data or each.id, file.parent)) for each in (first, second)
    )
    if data == other and is_local:
        raise CommandError(f"{both} share the data directory {data}")
    if data == other and len(hosts) == 1:
        _warn(f"{both} share the data directory {data}, unless they have separate file systems")


def _listen_addresses(node: config.NodeConfig) -> set[str]:
    address = node.address.lower().replace("localhost:", "127.0.0.1:")
    return {address, http_address(address)}


def _warn(text: str) -> None:
    print(f"kvnode: warning: {text}", file=sys.stderr)
