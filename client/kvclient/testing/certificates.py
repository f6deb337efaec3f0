"""Creates the certificates of a test cluster that uses TLS, by running `kvnode certs`.

While the cluster is open, KVNODE_CERTS points to them. Every client and command that this process
starts therefore uses them, and not those of another cluster.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from kvclient.testing.files import CERTS, KitError, NodeFiles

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

    Returns:
        A function that restores the previous value.
    """
    before = os.environ.get(_VARIABLE)
    _set(None if folder is None else str(folder / CERTS))
    return partial(_set, before)


def _set(value: str | None) -> None:
    if value is None:
        os.environ.pop(_VARIABLE, None)
    else:
        os.environ[_VARIABLE] = value
