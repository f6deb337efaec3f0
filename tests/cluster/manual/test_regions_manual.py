"""Runs the procedures and the example of docs/operate/regions.md."""

from __future__ import annotations

import shlex
import subprocess
from contextlib import closing

import pytest

from kvclient import Client
from kvclient.testing.links import DetachedLinks
from kvclient.testing.ports import Ports
from kvnode.cli.cluster.local import LocalCluster
from tests.support.examples import DOCS, blocks, run_python
from tests.support.processes.cluster_state import are_alone
from tests.support.processes.nodes import KVNODE, environment, until

pytestmark = pytest.mark.slow

PAGE = "operate/regions.md"


@pytest.mark.long
def test_a_region_is_cut_off_returns_is_lost_and_is_replaced(tmp_path):
    def run(*words, status=0):
        ended = subprocess.run(
            [*KVNODE, *words],
            cwd=tmp_path,
            env=environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode == status, (words, ended.stdout, ended.stderr)
        return ended.stderr if status else ended.stdout

    up, *lines = "".join(blocks(PAGE).values()).splitlines()
    directory = tmp_path / ".kvnode"
    with closing(Ports(7)) as ports:
        try:
            printed = run(*up.split()[1:], "--base-port", str(ports.numbers[0]))
            assert 'consistency = "local" and resolve = "newest"' in printed
            for line in lines:
                command, _, comment = line.partition("# ")
                if "--lost" in command:  # It is refused until the nodes have noticed the loss.
                    with Client(f"127.0.0.1:{ports.numbers[0]}", timeout=60) as db:
                        until(lambda: are_alone(db, "n1", "n2", "n3"), what="noticing the loss")
                printed = run(*shlex.split(command)[1:], status=int(comment == "fails"))
                if comment.startswith("prints "):
                    assert printed.strip() == comment.removeprefix("prints "), line

            run("region", "cut", "ap")
            run("get", "visits", "--consistency", "each", "--timeout", "1", status=1)
            assert "no region 'us'" in run("region", "cut", "us", status=2)
            assert DetachedLinks(directory).is_running()
            run("down")
            assert not DetachedLinks(directory).is_running()
        finally:
            LocalCluster(directory).stop(timeout_s=0)


def test_the_test_kit_example_returns_the_stated_values():
    (code,) = blocks(PAGE, "python").values()
    run_python(code, {}, DOCS / PAGE)
