"""Nodes that know each other by a host name, while the resolver is slow or hangs."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from kvnode.cli.cluster.local import LocalCluster
from tests.support.processes.nodes import Nodes

pytestmark = pytest.mark.slow

PROGRAM = """
import os, runpy, socket, threading, time
usual = socket.getaddrinfo

def look_up(host, *arguments, **options):
    if host == "localhost":
        if os.path.exists(os.path.join({flags!r}, f"hang-{{os.getpid()}}")):
            threading.Event().wait()
        time.sleep({delay_s})
    return 2 * usual("127.0.0.1", *arguments, **options)  # as from a repeated line in a hosts file

socket.getaddrinfo = look_up
runpy.run_module("kvnode.cli.main", run_name="__main__")
"""


def start_named(nodes: Nodes, flags: Path, *, delay_s: float) -> None:
    """Start the nodes under the name localhost. A file `hang-PID` in `flags` blocks lookups."""
    nodes.local.describe(nodes.local.text().replace("127.0.0.1", "localhost"))
    program = sys.executable, "-c", PROGRAM.format(flags=str(flags), delay_s=delay_s), "serve"
    nodes.local = LocalCluster(nodes.local.directory, program=program)
    nodes.start()
    nodes.wait_linked()


def assert_rejoins(nodes: Nodes, name: str) -> None:
    nodes.kill(name)
    nodes.start(name)
    nodes.wait_linked()
    with nodes.client(name) as db:
        db.put("k", b"v", w=3)
        assert db.get("k") == b"v"


@pytest.mark.long
def test_a_restarted_node_rejoins_although_lookups_are_slow(cluster, tmp_path):
    start_named(nodes := cluster(3, start=False), tmp_path, delay_s=1.2)
    assert_rejoins(nodes, "n3")


def test_nodes_whose_lookups_hang_reconnect_to_a_peer_and_stop_cleanly(cluster, tmp_path):
    start_named(nodes := cluster(3, start=False), tmp_path, delay_s=0)
    for name in ("n1", "n2"):
        (tmp_path / f"hang-{nodes.pid(name)}").touch()
    assert_rejoins(nodes, "n3")
    nodes.stop()
