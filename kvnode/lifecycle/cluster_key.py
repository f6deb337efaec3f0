"""The cluster.key file, which holds a cluster's id, secret key and initial nodes.

The key signs the causal contexts (vector clocks) that clients hold. Anyone with the key can forge
them, so only the file's owner can read it. Every node needs the same file, next to cluster.toml.
The list of initial nodes distinguishes a new cluster's nodes from those added to cluster.toml later
(kvnode.core.ring.bootstrap).

The file also says whether the initial nodes' racks default to their hosts. It is the only state
that every node has before its first start and after the loss of its disk, so all nodes derive the
same first placement from cluster.toml, whatever the order in which they start.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from kvnode.storage.durable import write_file

FILE = "cluster.key"
_ID_BYTES = 16
_KEY_BYTES = 32


class ClusterKeyError(Exception):
    """The key file is missing or invalid. The message is one line for the user."""


@dataclass(frozen=True, slots=True)
class ClusterKey:
    """A cluster's identity and secret."""

    cluster_id: bytes
    key: bytes
    nodes: tuple[str, ...] = ()
    """The ids of the initial nodes. Empty if the file does not list them."""
    host_racks: bool = False
    """Whether an initial node without a rack gets one from its host (kvnode.core.ring.racks)."""


def create(directory: Path, nodes: Iterable[str] = ()) -> ClusterKey:
    """Return the cluster key in `directory`, first creating it for these nodes if there is none.

    Raises:
        ClusterKeyError: An existing file is unreadable or invalid.
        OSError: The file cannot be written.
    """
    path = directory / FILE
    if path.exists():
        return load(directory)
    cluster_key = ClusterKey(
        secrets.token_bytes(_ID_BYTES),
        secrets.token_bytes(_KEY_BYTES),
        tuple(nodes),
        host_racks=True,
    )
    fields = {
        "cluster_id": cluster_key.cluster_id.hex(),
        "key": cluster_key.key.hex(),
        "nodes": cluster_key.nodes,
        "host_racks": cluster_key.host_racks,
    }
    text = json.dumps(fields) + "\n"
    try:
        write_file(path, text, mode=0o600, exclusive=True)
    except FileExistsError:  # another process created it first
        return load(directory)
    return cluster_key


def load(directory: Path) -> ClusterKey:
    """Return the key of the cluster whose cluster.toml is in `directory`.

    Raises:
        ClusterKeyError: The file is missing, unreadable or invalid.
    """
    path = directory / FILE
    try:
        fields = json.loads(path.read_text(encoding="utf-8-sig"))
        nodes = tuple(map(str, fields.get("nodes", ())))  # absent in older files
        cluster_key = ClusterKey(
            bytes.fromhex(fields["cluster_id"]),
            bytes.fromhex(fields["key"]),
            nodes,
            host_racks=fields.get("host_racks") is True,
        )
    except FileNotFoundError as exc:
        raise ClusterKeyError(
            f"{path} is missing: copy it from another node of the cluster or from a backup, "
            "because existing data needs the original key. For a new cluster, create one "
            f"with `kvnode config --key {directory}`"
        ) from exc
    except OSError as exc:
        raise ClusterKeyError(f"{path} cannot be read: {exc.strerror}") from exc
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise ClusterKeyError(f"{path} is not a valid cluster key file") from exc
    if (len(cluster_key.cluster_id), len(cluster_key.key)) != (_ID_BYTES, _KEY_BYTES):
        raise ClusterKeyError(f"{path} is not a valid cluster key file")
    return cluster_key
