"""Real nodes automatically remove the orphaned parts of large values."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvnode.cli.cluster.local import LocalCluster
from tests.support.processes.nodes import Nodes, finished, output, until

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

HASTY = """
import sys
from kvnode.cli.main import main
from kvnode.core.jobs.integrity import scrub
from kvnode.runtime.clients import orphaned_parts
orphaned_parts.UPLOAD_MS = 1_000
scrub.FIRST_US = scrub.PASS_US = 300_000
sys.exit(main(["serve", *sys.argv[1:]]))
"""
"""A node that scrubs continuously, and keeps orphaned parts for only a second."""
QUICK = "\n[limits]\nscrub_bytes_per_s = 100000000\n"


def test_parts_of_replaced_and_deleted_values_are_removed_and_others_are_kept(
    cluster: Cluster, tmp_path: Path
) -> None:
    nodes = cluster(settings=QUICK)
    folder = tmp_path / "files"
    folder.mkdir()
    values = {name: os.urandom(1_200_000) for name in ("deleted", "kept", "replaced")}
    for name, value in values.items():
        (folder / name).write_bytes(value)
    with finished(nodes.command("load", str(folder), "--seeds", nodes.seeds)) as command:
        output(command, within_s=60)
    with nodes.client() as client:
        client.delete("deleted")
        client.put("replaced", b"small")
    nodes.stop()
    nodes.local = LocalCluster(nodes.local.directory, program=(sys.executable, "-c", HASTY))
    nodes.start()
    until(
        lambda: sum(nodes.metric(name, "leftovers_removed") for name in nodes.ids) >= 6,
        within_s=60,
        what="the end of their parts",
    )
    with nodes.client() as client:
        assert client.get_many(list(values)) == [None, values["kept"], b"small"]
