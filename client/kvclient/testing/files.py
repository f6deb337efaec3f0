"""The directory of a test cluster: its configuration, and each node's files.

    DIR/cluster.toml     members, keyspaces and limits
    DIR/newcomers.toml   the same plus the spare nodes, if there are any
    DIR/cluster.key      the cluster's id and key
    DIR/<id>/            a node's data
    DIR/<id>/node.log    its log
    DIR/<id>.err         its standard error output
    DIR/faults/<id>/     its injected clock and disk faults
    DIR/history.jsonl    the history of operations, if it is recorded

The layout is that of `kvnode up`, so other commands find the cluster with `--data DIR`. Each fault
is one file, which is replaced atomically.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

LOG = "node.log"
SETTINGS = "cluster.toml"
NEWCOMERS = "newcomers.toml"
"""The configuration for the spare nodes, which are not in cluster.toml."""
CERTS = "certs"
HISTORY = "history.jsonl"
CLOCK_OFFSET = "clock_offset_ms"
SYNC_DELAY = "sync_delay_ms"
STALLED_MS = 1e12
"""A delay of a sync that never ends."""
FAULTS_VARIABLE = "KVNODE_FAULTS"
"""The environment variable with a node's fault directory. Without it, a node injects no faults."""


class KitError(Exception):
    """The test cluster could not do what was requested. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """The address and file paths of one node.

    Attributes:
        id: The node's id: n1, n2 and so on.
        port: Its port on 127.0.0.1, for clients and peers.
        folder: Its data directory, which also holds its log.
        faults: The directory of its injected clock and disk faults.
    """

    id: str
    port: int
    folder: Path
    faults: Path

    @property
    def address(self) -> str:
        """The node's address, as host:port."""
        return f"127.0.0.1:{self.port}"

    @property
    def log(self) -> Path:
        """The path of the node's log."""
        return self.folder / LOG

    @property
    def complaints(self) -> Path:
        """The file with the standard error of the node's latest process. It is separate from the
        log, which the node rotates.
        """
        return self.folder.with_name(f"{self.id}.err")

    def log_text(self) -> str:
        """Return the node's log followed by its standard error output; empty if it never ran."""
        files = (self.log, self.complaints)
        return "".join(file.read_text("utf-8", "replace") for file in files if file.exists())

    def wipe(self) -> None:
        """Delete the node's data, but keep its logs."""
        wipe_folder(self.folder)

    def suffer(self, fault: str, amount_ms: float) -> None:
        """Inject a fault into the node.

        Args:
            fault: `CLOCK_OFFSET` or `SYNC_DELAY`.
            amount_ms: The offset or delay. 0 removes the fault.
        """
        draft = self.faults / f"{fault}.new"
        draft.write_text(f"{amount_ms}\n")
        draft.replace(self.faults / fault)


def wipe_folder(folder: Path) -> None:
    """Delete everything but the logs in the data directory `folder`, if it exists."""
    if not folder.exists():
        return
    for path in sorted(folder.iterdir()):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif not path.name.startswith(LOG):
            path.unlink()


def make_folder(
    directory: Path,
    ports: Sequence[int],
    settings: str = "",
    *,
    newcomers: int = 0,
    is_secured: bool = False,
    region_of: Mapping[str, str] | None = None,
) -> dict[str, NodeFiles]:
    """Create a cluster's directory and configuration.

    Args:
        directory: The directory to use.
        ports: One port for each node.
        settings: Additional text for cluster.toml, such as keyspaces and limits.
        newcomers: How many of the last nodes are spares and not yet members.
        is_secured: Whether to enable TLS. The certificates have to be created separately.
        region_of: The region of each member, if `settings` declares regions.

    Returns:
        The nodes by id.

    Raises:
        KitError: The directory already holds a cluster.
    """
    if (directory / SETTINGS).exists():
        raise KitError(f"{directory} already contains a cluster")
    nodes = {
        f"n{number}": NodeFiles(
            f"n{number}",
            port,
            (directory / f"n{number}").absolute(),
            (directory / "faults" / f"n{number}").absolute(),
        )
        for number, port in enumerate(ports, 1)
    }
    for node in nodes.values():
        node.folder.mkdir(0o700, parents=True)
        node.faults.mkdir(parents=True)
    everyone = [*nodes.values()]
    members = everyone[: len(everyone) - newcomers]
    _write_key(directory / "cluster.key", [node.id for node in members])
    certs = f'certs = "{CERTS}"\n' if is_secured else ""
    (directory / SETTINGS).write_text(_described(members, certs, settings, region_of or {}))
    if newcomers:
        (directory / NEWCOMERS).write_text(_described(everyone, certs, settings, region_of or {}))
    return nodes


def in_memory(settings: str) -> str:
    """Return additional text for cluster.toml, changed so that the nodes run in memory."""
    if "memory_store_bytes" in tomllib.loads(settings).get("limits", {}):
        return settings
    table = f"[limits]\nmemory_store_bytes = {1 << 30}\n"
    merged, found = re.subn(r"(?m)^\s*\[\s*limits\s*\]", table, settings)
    return merged if found else f"{settings}\n{table}"


def with_regions(settings: str, regions: Iterable[str]) -> str:
    """Return additional text for cluster.toml, with the tables for regions that it lacks.

    Args:
        settings: The text. Unless it declares the default keyspace, that keyspace becomes `local`.
        regions: The names of the regions.
    """
    given = tomllib.loads(settings)
    tables = [
        f"[region.{json.dumps(name)}]" for name in regions if name not in given.get("region", {})
    ]
    if "default" not in given.get("keyspace", {}):
        tables.append('[keyspace.default]\nconsistency = "local"\nresolve = "newest"')
    return "\n".join([*tables, settings])


def _described(
    nodes: Sequence[NodeFiles], certs: str, settings: str, region_of: Mapping[str, str]
) -> str:
    """Return the text of a cluster.toml."""
    named = [f'[[node]]\nid = "{node.id}"\naddress = "{node.address}"\n' for node in nodes]
    if region_of:
        # A spare node needs some declared region. The change that adds it sets the real one.
        for at, node in enumerate(nodes):
            named[at] += f"region = {json.dumps(region_of.get(node.id, region_of['n1']))}\n"
    return "\n".join([f'[cluster]\nname = "kit"\n{certs}', *named, settings])


def _write_key(path: Path, nodes: list[str]) -> None:
    """Write cluster.key, readable only by its owner."""
    born = {"cluster_id": secrets.token_hex(16), "key": secrets.token_hex(32), "nodes": nodes}
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w", encoding="ascii") as file:
        file.write(json.dumps(born) + "\n")
