"""Creates the certificates of a test cluster that uses TLS, by running `kvnode certs`."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from kvclient.testing import environment
from kvclient.testing.files import CERTS, KitError, NodeFiles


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

    KVNODE_URL and the login are unset in both cases.

    Returns:
        A function that restores the previous values.
    """
    return environment.use(certs=None if folder is None else folder / CERTS)
