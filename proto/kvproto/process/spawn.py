"""Starts a node's process, for the command line and for the test kit."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path


def spawn_node(
    command: Sequence[str], environment: Mapping[str, str], stderr_file: Path
) -> subprocess.Popen[bytes]:
    """Start a node in a session of its own, so that Ctrl-C reaches only its parent.

    Call this inside `signals.deferred`, and record the process there. An interrupt could otherwise
    leave a node whose pid nobody knows.
    """
    with stderr_file.open("wb") as stderr:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,  # The node writes the same text to its log file.
            stderr=stderr,
            start_new_session=True,
            env=environment,
        )
