"""Creates the certificates of a test cluster that uses TLS, by running `kvnode certs`.

While the cluster is open, KVNODE_CERTS points to them. Every client and command that this process
starts therefore uses them, and not those of another cluster. KVNODE_URL is unset meanwhile, so that
the code under test cannot reach a developer's own cluster through it.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from kvclient.testing.files import CERTS, KitError, NodeFiles
from kvproto import url

_VARIABLE = "KVNODE_CERTS"


def make_certificates(command: Sequence[str], folder: Path, nodes: Iterable[NodeFiles]) -> None:
    """Create the certificates in a cluster's directory.

    Args:
        command: The command line that runs kvnode.
        folder: The cluster's directory.
        nodes: The nodes that need a certificate, including those that may join later.

    Raises:
        KitError: `kvnode certs` failed.
    """
    more = [word for node in nodes for word in ("--node", f"{node.id}={node.address}")]
    made = subprocess.run(
        [*command, "certs", "--data", str(folder), *more],
        capture_output=True,
        text=True,
        check=False,
    )
    if made.returncode:
        raise KitError(f"cannot create the certificates: {made.stderr.strip()}")


def use(folder: Path | None) -> Callable[[], None]:
    """Point KVNODE_CERTS to the certificates in a cluster's directory, or unset it for None.

    KVNODE_URL is unset in both cases.

    Returns:
        A function that restores the previous values.
    """
    values = {_VARIABLE: None if folder is None else str(folder / CERTS), url.VARIABLE: None}
    before = {name: os.environ.get(name) for name in values}
    _set(values)
    return partial(_set, before)


def _set(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
