"""A cluster as it is now, in the form of cluster.toml: printed, or kept in the cluster's folder.

Once it was changed, a cluster goes by what its nodes have agreed on. Its cluster.toml is then for
people, for `kvnode up`, and for `[limits]`. Laws: what is written can be read, or the file stays as
it was; its table of limits stays word for word. Held by
tests/unit/cli/cluster/test_description.py.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection
from dataclasses import replace

from kvnode.cli import ask
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster.local import CONFIG_FILE, LocalCluster
from kvnode.cli.errors import CommandError, told
from kvnode.core.settings import Limits
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import ClusterConfig
from kvnode.runtime.topology_codec import decode_topology
from kvproto import kv_pb2

WAITS = ".waits"
"""Ends the name of a file that says of a node that it is to become a member."""
_LIMITS = re.compile(r"^\s*\[\s*limits\s*\]", re.MULTILINE)


def show(seeds: tuple[str, ...]) -> int:
    """Print the cluster that a node is of."""
    known = ask.topology(seeds)
    if known is None:
        raise CommandError(f"no node answers at {', '.join(seeds)}")
    print(config.render(config.settings_now(decode_topology(known))), end="")
    if changed := next((one.overrides() for one in ask.limits(seeds)), None):
        listed = ", ".join(f"{name} = {value}" for name, value in changed.items())
        print(f"kvnode: not shown are that node's own [limits]: {listed}", file=sys.stderr)
    return 0


def keep(arguments: Arguments) -> None:
    """Have cluster.toml say what the cluster of --data has become; tell if that cannot be."""
    if arguments.seeds:
        return
    cluster = LocalCluster.open(arguments.data)
    file = cluster.directory / CONFIG_FILE
    try:
        with cluster.lock():  # whoever is later writes what is newer
            known = ask.topology(cluster.addresses)
            if known is not None:
                now = described(known, cluster.settings, cluster.text(), waiting(cluster))
                cluster.describe(now)
    except Exception as error:  # noqa: BLE001 (the change is made, whatever becomes of the file)
        print(f"kvnode: {file} says how the cluster was before: {told(error)[0]}", file=sys.stderr)


def waiting(cluster: LocalCluster) -> set[str]:
    """Return the nodes that a command has made here, and that are no members yet."""
    return {file.stem for file in cluster.directory.glob(f"*{WAITS}")}


def described(
    known: kv_pb2.Topology, before: ClusterConfig, text: str, newcomers: Collection[str] = ()
) -> str:
    """Return the text of a cluster.toml that says what is known, in place of `text`.

    `newcomers`: nodes that stay in it, though they are no members yet. Raises: ConfigError, if
    nodes would refuse it.
    """
    now = config.settings_now(decode_topology(known), before)
    members = {node.id for node in now.nodes}
    more = [node for node in before.nodes if node.id in newcomers and node.id not in members]
    return written(replace(now, nodes=(*now.nodes, *more)), text)


def written(settings: ClusterConfig, text: str) -> str:
    """Return a cluster.toml with these settings, and the table of limits as `text` has it.

    Raises: ConfigError, if nodes would refuse it.
    """
    others = config.render(replace(settings, limits=Limits()))
    kept = f"{others}\n{_limits(text)}".rstrip() + "\n"
    return kept if config.parse(kept) == settings else config.render(settings)


def _limits(text: str) -> str:
    """Return the table of limits as it was written, with the comments above it and in it."""
    tables, above = [""], ""
    for line in text.splitlines(keepends=True):
        if line.lstrip().startswith("#"):
            above += line
            continue
        if line.lstrip().startswith("["):
            tables.append("")
        tables[-1] += above + line
        above = ""
    tables[-1] += above
    return next((table for table in tables if _LIMITS.search(table)), "")
