"""Selects the certificate and user that the CLI presents to nodes.

--certs and --user take precedence, then the URL, then the certificates of the cluster in --data,
then the environment (KVNODE_CERTS, KVNODE_USER, KVNODE_PASSWORD). The choice is put into the
environment, where kvclient and child processes read it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from kvnode.cli.arguments import Arguments
from kvnode.cli.errors import UsageError
from kvproto.text.url import VARIABLE, ClusterURL

CERTS, USER, PASSWORD = "KVNODE_CERTS", "KVNODE_USER", "KVNODE_PASSWORD"


@contextmanager
def in_environment(arguments: Arguments) -> Iterator[None]:
    """Make all requests in the block use the credentials that the arguments select.

    Raises:
        UsageError: The URL has credentials, but there are no certificates.
    """
    before = {name: os.environ.get(name) for name in (CERTS, USER, PASSWORD, VARIABLE)}
    url: ClusterURL = vars(arguments).get("url") or ClusterURL(())
    folder = _folder(arguments, url)
    user = arguments.user or url.user
    chosen = {CERTS: before[CERTS] if folder is None else folder, USER: user or before[USER]}
    if url.user or url.password:
        if not chosen[CERTS]:
            raise UsageError(
                f"authentication requires TLS: add tls=DIR to the URL, pass --certs or set {CERTS}"
            )
        chosen |= {USER: user, PASSWORD: url.password_of(user)}
    if vars(arguments).get("is_from_variable"):
        # Commands that messages suggest then omit --data, and so use the variable again.
        chosen[VARIABLE] = None
    _set(chosen)
    try:
        yield
    finally:
        _set(before)


def _folder(arguments: Arguments, url: ClusterURL) -> str | None:
    """Return the certificate directory, "" for a plaintext cluster, or None if it is unknown."""
    if arguments.certs is not None:
        return str(arguments.certs)
    if url.tls or arguments.seeds:
        return url.tls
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
