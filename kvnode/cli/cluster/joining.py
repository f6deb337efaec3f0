"""`kvnode serve --join`: writes the cluster.toml of a node that joins a running cluster.

A file that already lists the node is left unchanged, so the same command restarts the node even
when no other node is reachable. The cluster's secret is never fetched over the network: the
operator copies cluster.key.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from kvnode.cli import admin_rpc
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster.config_file import render_with_limits
from kvnode.cli.cluster.local import CONFIG_FILE
from kvnode.cli.errors import CommandError, UsageError
from kvnode.core.ring.membership import address_reuse_advice
from kvnode.lifecycle import cluster_key
from kvnode.runtime.settings import config
from kvnode.runtime.topology_codec import decode_topology
from kvnode.storage.durable import write_file
from kvproto.formats.reasons import Reason
from kvproto.text.paths import user_path
from kvproto.transport.tls import AUTHORITY, TLS, node_files

_CERTS = "certs"


def prepare(arguments: Arguments) -> Path:
    """Return the path of a cluster.toml that lists the joining node, writing it if necessary."""
    file = arguments.config or Path(CONFIG_FILE)
    before = config.load(file) if file.exists() else None
    if before is not None and any(node.id == arguments.node for node in before.nodes):
        return file
    certs = before.certs if before is not None else _adjacent_certs(file)
    tls = None if certs is None else TLS(*node_files(user_path(certs, file.parent), arguments.node))
    try:
        known = admin_rpc.topology(arguments.join, tls=tls)
    except CommandError as error:
        # The member's advice is meant for clients, and names a flag that `serve` does not have.
        if certs is None and error.reason is Reason.TLS_REQUIRED:
            raise CommandError(_missing_certs(file, arguments.node)) from error
        raise
    if known is None:
        raise CommandError(
            f"no node answers at {', '.join(arguments.join)}: --join needs the address of a "
            "running member"
        )
    now = replace(config.settings_now(decode_topology(known), before), certs=certs)
    if before is None and (limits := admin_rpc.limits(arguments.join, tls=tls)):
        # Copy the cluster's limits. With the default limits, the new node might reject data that
        # the others accept.
        now = replace(now, limits=limits[0])
    if all(node.id != arguments.node for node in now.nodes):
        if arguments.address is None:
            raise UsageError(
                "--join needs --address HOST:PORT, the address at which other nodes reach this node"
            )
        if owner := next((node.id for node in now.nodes if node.address == arguments.address), ""):
            raise CommandError(
                f"{arguments.address} is already the address of {owner}. "
                f"{address_reuse_advice(owner)}"
            )
        new_node = config.new_node(now, arguments.node, arguments.address)
        now = replace(now, nodes=(*now.nodes, new_node))
    try:
        config.parse(config.render(now), file="")
    except config.ConfigError as error:
        # The error's line number would refer to a text that is never written.
        reason = str(error).partition(": ")[2]
        raise CommandError(f"{arguments.node} cannot join {now.name}: {reason}") from error
    write_file(
        file, render_with_limits(now, file.read_text("utf-8-sig") if before is not None else "")
    )
    return file


def require_key(file: Path) -> None:
    """Raise CommandError if cluster.key is not next to `file`. A joining node cannot create one."""
    key = file.parent / cluster_key.FILE
    if not key.exists():
        raise CommandError(
            f"{key} is missing: copy it from another node of the cluster, because a joining node "
            "needs the same key"
        )


def _missing_certs(file: Path, node: str) -> str:
    """Return the error message for a node that tries to join a secured cluster without TLS."""
    text = (
        f"the cluster requires TLS: put {AUTHORITY}, {node}.crt and {node}.key into the "
        f"directory {file.parent / _CERTS}/"
    )
    if file.exists():
        text += f', and set certs = "{_CERTS}" under [cluster] in {file}'
    return text


def _adjacent_certs(file: Path) -> str | None:
    """Return the certificate directory next to `file`, if there is one."""
    return _CERTS if (file.parent / _CERTS / AUTHORITY).exists() else None
