"""Runs the `kvnode` command against a `kvclient.testing.Cluster`, as its administrator."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvclient.testing import Cluster
from tests.support.processes import tripwire
from tests.support.processes.nodes import KVNODE, environment, finished


def certs(cluster: Cluster) -> Path:
    """Return the directory of a secured cluster's certificates."""
    return cluster.directory / "certs"


def start(cluster: Cluster, *words: object) -> subprocess.Popen[str]:
    """Start a command. Its standard error goes to its standard output."""
    credentials = ["--certs", str(certs(cluster))] if certs(cluster).exists() else []
    return subprocess.Popen(
        [*KVNODE, *map(str, words), "--seeds", cluster.seeds, *credentials],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=environment(),
    )


def run(cluster: Cluster, *words: object, status: int = 0, typed: str = "") -> str:
    """Run a command with the input `typed`, check its exit status, and return its output."""
    with finished(start(cluster, *words)) as process:
        output, _ = process.communicate(typed, timeout=300)
    assert process.returncode == status, output
    return output


@contextmanager
def suspended(cluster: Cluster, *words: object, after: int = 1) -> Iterator[subprocess.Popen[str]]:
    """Start a command, and provide its process once it has stopped itself after `after` keys."""
    program = tripwire.program(after=after, signal=signal.SIGSTOP)
    process = subprocess.Popen(
        [*program, *map(str, words), "--seeds", cluster.seeds],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(),
        text=True,
    )
    with finished(process):
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        yield process
