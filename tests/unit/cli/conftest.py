"""Fixtures for CLI tests: fake clusters, a terminal and in-process command runs."""

from __future__ import annotations

import os
import pty
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvnode.cli.cluster import local
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.main import main
from kvnode.runtime.settings.config import default_config
from tests.support.fakes.admin_service import FAKE
from tests.support.processes.nodes import free_base
from tests.unit.cli.builders import OnTerminal, Run


@pytest.fixture
def base_port() -> int:
    return free_base(3)


@pytest.fixture
def cluster(tmp_path: Path, base_port: int) -> Iterator[LocalCluster]:
    made = LocalCluster.create(tmp_path / "data", default_config(3, base_port), program=FAKE)
    yield made
    made.stop(timeout_s=2)


@pytest.fixture
def fake_serve(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the command start fake nodes."""
    monkeypatch.setattr(local, "SERVE", FAKE)


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str]) -> Run:
    """Call the command in this process; return its status, stdout and stderr."""

    def call(*words: str | Path) -> tuple[int, str, str]:
        status = main([str(word) for word in words])
        output = capfd.readouterr()
        return status, output.out, output.err

    return call


@pytest.fixture
def on_terminal(monkeypatch: pytest.MonkeyPatch) -> Iterator[OnTerminal]:
    """Provide a function that makes stdout a terminal and returns a reader for its output."""
    parent, child = pty.openpty()
    stream = os.fdopen(child, "w", encoding="utf-8", buffering=1)

    def attach() -> Callable[[], str]:
        # This must happen inside the test, because pytest replaces stdout just before it starts.
        monkeypatch.setattr(sys, "stdout", stream)
        monkeypatch.setenv("TERM", "xterm-256color")
        monkeypatch.setenv("COLUMNS", "120")
        return lambda: _drained(parent, stream)

    yield attach
    stream.close()
    os.close(parent)


def _drained(parent: int, stream: object) -> str:
    assert hasattr(stream, "flush")
    stream.flush()
    os.set_blocking(parent, False)
    read = b""
    while True:
        try:
            read += os.read(parent, 65_536)
        except BlockingIOError:
            return read.decode().replace("\r\n", "\n")
