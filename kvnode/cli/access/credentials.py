"""Selects the certificate and user that the CLI presents to nodes.

--certs and --user take precedence, then the certificates of the cluster in --data, then the
environment (KVNODE_CERTS, KVNODE_USER, KVNODE_PASSWORD). The choice is put into the environment,
where kvclient and child processes read it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from kvnode.cli.arguments import Arguments

CERTS, USER = "KVNODE_CERTS", "KVNODE_USER"


@contextmanager
def in_environment(arguments: Arguments) -> Iterator[None]:
    """Make all requests in the block use the credentials that the arguments select."""
    before = {name: os.environ.get(name) for name in (CERTS, USER)}
    folder = _folder(arguments)
    certs = before[CERTS] if folder is None else folder
    _set({CERTS: certs, USER: arguments.user or before[USER]})
    try:
        yield
    finally:
        _set(before)


def _folder(arguments: Arguments) -> str | None:
    """Return the certificate directory, "" for a plaintext cluster, or None if it is unknown."""
    if arguments.certs is not None:
        return str(arguments.certs)
    if arguments.seeds:
        return None
    from kvnode.cli.cluster.local import LocalCluster  # noqa: PLC0415 (not needed with --seeds)
    from kvnode.runtime.settings.config import ConfigError  # noqa: PLC0415

    with suppress(ConfigError):  # The command reports an invalid cluster.toml later.
        certs: Path | None = LocalCluster(arguments.data).certs
        return str(certs or "")
    return None


def _set(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value:
            os.environ[name] = value
        else:
            os.environ.pop(name, None)
