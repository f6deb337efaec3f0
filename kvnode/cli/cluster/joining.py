"""`kvnode serve --join`: the cluster.toml of a node that is to join a cluster which lives.

Laws: a file that names the node is left as it is, so the same command starts it again, also while
nobody else answers; the cluster's secret is never asked for: cluster.key is copied by people. Held
by tests/unit/cli/cluster/test_joining.py.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from kvnode.cli import ask
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster.description import written
from kvnode.cli.cluster.local import CONFIG_FILE
from kvnode.cli.errors import CommandError, UsageError
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import NodeConfig
from kvnode.runtime.topology_codec import decode_topology
from kvnode.storage.durable import write_file
from kvproto.tls import AUTHORITY, TLS, node_files

_CERTS = "certs"


def prepare(arguments: Arguments) -> Path:
    """Return the cluster.toml of a node that joins, made if there is none that names it."""
    file = arguments.config or Path(CONFIG_FILE)
    before = config.load(file) if file.exists() else None
    if before is not None and any(node.id == arguments.node for node in before.nodes):
        return file
    certs = before.certs if before is not None else _certs_beside(file)
    tls = None if certs is None else TLS(*node_files(file.parent / certs, arguments.node))
    known = ask.topology(arguments.join, tls=tls)
    if known is None:
        raise CommandError(f"no node answers at {', '.join(arguments.join)}: --join names members")
    now = replace(config.settings_now(decode_topology(known), before), certs=certs)
    if before is None and (limits := ask.limits(arguments.join, tls=tls)):
        now = replace(now, limits=limits[0])  # With the defaults it might refuse the others' data.
    if all(node.id != arguments.node for node in now.nodes):
        if arguments.address is None:
            raise UsageError("--join needs --address HOST:PORT, where the others reach this node")
        newcomer = NodeConfig(id=arguments.node, address=arguments.address)
        now = replace(now, nodes=(*now.nodes, newcomer))
    write_file(file, written(now, file.read_text("utf-8-sig") if before is not None else ""))
    return file


def _certs_beside(file: Path) -> str | None:
    """Return the folder of certificates that was copied with cluster.key, if one was."""
    return _CERTS if (file.parent / _CERTS / AUTHORITY).exists() else None
