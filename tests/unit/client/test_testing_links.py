"""Tests of `Links`, with a real relay process."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvclient.testing.files import KitError
from kvclient.testing.links import Links
from kvnode.cli.cluster.process import observed
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

FLOW = ("n1", "n2")


@pytest.fixture
def links() -> Iterator[Links]:
    made = Links()
    yield made
    made.close()


def dialled(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=10)


def test_command_has_taken_effect_when_its_method_returns(links: Links) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = links.open(FLOW, server.getsockname()[1])
        with dialled(address) as here:
            here.sendall(b"1")
            there, _ = server.accept()
            with there:
                there.settimeout(10)
                assert there.recv(1) == b"1"
                links.cut([FLOW])
                assert links.cut_flows == (FLOW,)
                here.sendall(b"2")
                links.cut([])
                with pytest.raises(ConnectionResetError):
                    there.recv(1)


def test_rejected_command_raises_kit_error(links: Links) -> None:
    with pytest.raises(KitError, match="refused watch"):
        links.watch(2**22 + 1)
    links.cut([])


def test_dead_relay_raises_kit_error(links: Links) -> None:
    links._process.kill()
    links._process.wait()
    with pytest.raises(KitError, match="proxy"):
        links.cut([])


def test_closing_twice_is_harmless(links: Links) -> None:
    links.close()
    links.close()
    assert links._process.poll() == 0


ORPHANS = """
import subprocess, sys, time
from pathlib import Path
from kvclient.testing.links import Links
links = Links()
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
links.watch(child.pid)
links.own(Path(sys.argv[1]))
print(child.pid, links._process.pid, flush=True)
time.sleep(60)
"""


def test_watched_processes_and_directory_are_cleaned_up_when_the_parent_dies(
    tmp_path: Path,
) -> None:
    folder = tmp_path / "cluster"
    (folder / "n1").mkdir(parents=True)
    path = os.pathsep.join(sys.path)
    with subprocess.Popen(
        [sys.executable, "-c", ORPHANS, str(folder)],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": path},
    ) as parent:
        assert parent.stdout is not None
        pids = [int(word) for word in parent.stdout.readline().split()]
        # the relay must survive a signal sent to the whole session
        os.kill(pids[1], signal.SIGTERM)
        parent.send_signal(signal.SIGKILL)
    until(lambda: not any(map(observed, pids)))
    assert not folder.exists()
