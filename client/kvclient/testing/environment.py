"""Sets the environment variables from which clients take their cluster and their credentials.

All of them are replaced together, so that the code under test cannot reach a developer's own
cluster, or present that cluster's credentials to a test cluster.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

from kvproto.text.url import VARIABLE, from_environment, read_url

_test_addresses: set[str] = set()
"""The addresses of the nodes and routes of all clusters that this process has opened."""


def add_test_addresses(addresses: Iterable[str]) -> None:
    """Record that these addresses lead to a test cluster."""
    _test_addresses.update(addresses)


def foreign_seeds() -> tuple[str, ...]:
    """Return the seeds in KVNODE_URL, unless it is unset, invalid or names a test cluster."""
    try:
        seeds = read_url(from_environment()).seeds
    except ValueError:
        return ()
    addresses = {seed.replace("localhost:", "127.0.0.1:") for seed in seeds}
    return () if addresses <= _test_addresses else tuple(seeds)


def use(*, certs: Path | str | None = None, url: str | None = None) -> Callable[[], None]:
    """Set KVNODE_CERTS and KVNODE_URL, or unset them for None, and unset the login.

    Returns:
        A function that restores the previous values.
    """
    values = {
        VARIABLE: url,
        "KVNODE_CERTS": None if certs is None else str(certs),
        "KVNODE_USER": None,
        "KVNODE_PASSWORD": None,
    }
    before = {name: os.environ.get(name) for name in values}
    _set(values)
    return partial(_set, before)


def _set(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
