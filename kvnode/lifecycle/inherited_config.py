"""Keeps a node's configuration unchanged when the process restarts itself.

An operator may edit cluster.toml to prepare a rolling restart. If a node that restarts itself read
the file again, it would apply that edit early, or exit because the edit is unfinished, and after a
failed background job every node might do so at once. The text is therefore passed on in the
environment, and only a start by the operator reads the file.
"""

from __future__ import annotations

import os
from pathlib import Path

from kvnode.runtime.settings.toml import read_text

_VARIABLE = b"KVNODE_INHERITED_CONFIG"
_TEXT_BYTES_MAX = 100_000
"""The largest cluster.toml, in bytes, that is passed to the restarted process in its environment.

Linux limits an environment variable to 128 KiB. A longer file is read from disk again.
"""


def config_text(path: Path) -> str:
    """Return the text of cluster.toml as it was when the operator started this process.

    Raises:
        ConfigError: The file cannot be read.
    """
    inherited = os.environb.get(_VARIABLE)
    return read_text(path) if inherited is None else inherited.decode()


def pass_on(text: str) -> None:
    """Make `config_text` return this text after the process has restarted itself."""
    if len(encoded := text.encode()) <= _TEXT_BYTES_MAX:
        os.environb[_VARIABLE] = encoded
