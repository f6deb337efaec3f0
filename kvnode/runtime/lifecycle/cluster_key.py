"""What a cluster is born with: its id, its key and its nodes, in one file beside cluster.toml.

The key seals the contexts that clients hold. Whoever has it can forge them, so the file is
readable by its owner alone. Every node of a cluster needs the same file. By its nodes those that
were added to cluster.toml later are told from those of a new cluster (kvnode.core.ring.bootstrap).
Tests: tests/unit/runtime/lifecycle/test_cluster_key.py.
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
    """The file is missing or is not one; the text is one line for people."""


@dataclass(frozen=True, slots=True)
class ClusterKey:
    """A cluster's identity and secret."""

    cluster_id: bytes
    key: bytes
    nodes: tuple[str, ...] = ()
    """For which it was made; none: it does not say."""


def create(directory: Path, nodes: Iterable[str] = ()) -> ClusterKey:
    """Return the birth of the cluster of `directory`, made now for these nodes unless there is one.

    Raises: ClusterKeyError, if what is there cannot be read. OSError.
    """
    path = directory / FILE
    if path.exists():
        return load(directory)
    born = ClusterKey(secrets.token_bytes(_ID_BYTES), secrets.token_bytes(_KEY_BYTES), tuple(nodes))
    fields = {"cluster_id": born.cluster_id.hex(), "key": born.key.hex(), "nodes": born.nodes}
    text = json.dumps(fields) + "\n"
    try:
        write_file(path, text, mode=0o600, exclusive=True)
    except FileExistsError:  # somebody else was quicker
        return load(directory)
    return born


def load(directory: Path) -> ClusterKey:
    """Return the birth of the cluster whose cluster.toml is in `directory`.

    Raises: ClusterKeyError.
    """
    path = directory / FILE
    try:
        fields = json.loads(path.read_text(encoding="utf-8-sig"))
        nodes = tuple(map(str, fields.get("nodes", ())))  # older ones have none
        born = ClusterKey(bytes.fromhex(fields["cluster_id"]), bytes.fromhex(fields["key"]), nodes)
    except FileNotFoundError as exc:
        raise ClusterKeyError(
            f"{path} is missing: copy it from another node of the cluster, or from a backup, since "
            "no other opens what the cluster holds. Only where none was yet, "
            f"`kvnode config --key {directory}` makes one"
        ) from exc
    except OSError as exc:
        raise ClusterKeyError(f"{path} cannot be read: {exc.strerror}") from exc
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise ClusterKeyError(f"{path} is not a cluster's key file") from exc
    if (len(born.cluster_id), len(born.key)) != (_ID_BYTES, _KEY_BYTES):
        raise ClusterKeyError(f"{path} is not a cluster's key file")
    return born
