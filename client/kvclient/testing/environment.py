"""Sets the environment variables from which clients take their cluster and their credentials.

All of them are replaced together, so that the code under test cannot reach a developer's own
cluster, or present that cluster's credentials to a test cluster.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from kvproto.text.url import VARIABLE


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
