"""Prints a cluster's current configuration as a cluster.toml, or updates that file.

After the first topology change, the nodes use the topology that they agreed on, not the file.
cluster.toml is then needed only by human readers, by `kvnode up`, and for its `[limits]` table. The
file is replaced only with text that parses, and its `[limits]` table is preserved verbatim.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection
from dataclasses import replace

from kvnode.cli import admin_rpc
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster.local import CONFIG_FILE, LocalCluster
from kvnode.cli.cluster.node_files import JOINING_SUFFIX
from kvnode.cli.errors import CommandError, describe_error
from kvnode.core.settings import Limits
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import ClusterConfig
from kvnode.runtime.settings.ignored import ignored_settings
from kvnode.runtime.topology_codec import decode_topology
from kvproto import kv_pb2
from kvproto.transport.tls import TLS

_LIMITS = re.compile(r"^\s*\[\s*limits\s*\]", re.MULTILINE)


def show(seeds: tuple[str, ...]) -> int:
    """Print the current configuration of the cluster that the seeds belong to."""
    known = admin_rpc.topology(seeds)
    if known is None:
        raise CommandError(f"no node answers at {', '.join(seeds)}")
    print(config.render(config.settings_now(decode_topology(known))), end="")
    limits = next(iter(admin_rpc.limits(seeds)), Limits())
    if changed := limits.overrides():
        listed = ", ".join(f"{name} = {getattr(limits, name)}" for name in changed)
        print(f"kvnode: the output omits that node's own [limits]: {listed}", file=sys.stderr)
    return 0


def update(arguments: Arguments) -> None:
    """Update cluster.toml in --data to match the cluster, or print a warning on failure."""
    if arguments.seeds:
        return
    cluster = LocalCluster.open(arguments.data)
    file = cluster.directory / CONFIG_FILE
    try:
        # Fetch under the lock, so that the last command to write has the newest topology.
        with cluster.lock():
            known = admin_rpc.topology(cluster.addresses)
            if known is not None:
                now = render_topology(
                    known, cluster.settings, cluster.text(), nodes_not_joined(cluster)
                )
                cluster.describe(now)
    # The change has succeeded even if the file cannot be updated.
    except Exception as error:  # noqa: BLE001
        print(
            f"kvnode: could not update {file}, which is now out of date: "
            f"{describe_error(error)[0]}",
            file=sys.stderr,
        )


def warn_of_ignored_settings(cluster: LocalCluster) -> None:
    """Print a warning for each setting of a local cluster's file that is not in effect."""
    tls = None if cluster.certs is None else TLS.of(cluster.certs)
    try:
        known = admin_rpc.topology(cluster.addresses, tls=tls)
    except admin_rpc.OldNodeError as error:
        print(f"kvnode: {error}", file=sys.stderr)
        return
    except CommandError:  # The nodes log the same warnings.
        return
    if known is None:
        return
    file, joining = cluster.settings, nodes_not_joined(cluster)
    file = replace(file, nodes=tuple(node for node in file.nodes if node.id not in joining))
    for setting in ignored_settings(file, decode_topology(known)):
        warning = setting.warning(command_line(setting.command, cluster.directory))
        print(f"kvnode: {cluster.directory / CONFIG_FILE}: {warning}", file=sys.stderr)


def nodes_not_joined(cluster: LocalCluster) -> set[str]:
    """Return the local nodes that have been created but have not joined yet."""
    return {file.stem for file in cluster.directory.glob(f"*{JOINING_SUFFIX}")}


def render_topology(
    known: kv_pb2.Topology, before: ClusterConfig, text: str, joining: Collection[str] = ()
) -> str:
    """Return the text of a cluster.toml for a topology.

    Args:
        known: The cluster's current topology.
        before: The settings in the existing file.
        text: The text of the existing file.
        joining: Nodes that stay in the file although they have not joined yet.

    Raises:
        ConfigError: Nodes would reject the result.
    """
    now = config.settings_now(decode_topology(known), before)
    members = {node.id for node in now.nodes}
    more = [node for node in before.nodes if node.id in joining and node.id not in members]
    return render_with_limits(replace(now, nodes=(*now.nodes, *more)), text)


def render_with_limits(settings: ClusterConfig, text: str) -> str:
    """Return a cluster.toml with these settings and the `[limits]` table of `text`.

    Raises:
        ConfigError: Nodes would reject the result.
    """
    others = config.render(replace(settings, limits=Limits()))
    kept = f"{others}\n{_limits(text)}".rstrip() + "\n"
    return kept if config.parse(kept) == settings else config.render(settings)


def _limits(text: str) -> str:
    """Return the `[limits]` table verbatim, including the comments above and inside it."""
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
