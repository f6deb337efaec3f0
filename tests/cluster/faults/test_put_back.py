"""All nodes are restored from file-level backups while a client stays connected."""

from __future__ import annotations

import shutil
from collections.abc import Callable

import pytest

import kvclient
from tests.support.processes.cluster_state import members
from tests.support.processes.nodes import Nodes, until

pytestmark = [pytest.mark.slow, pytest.mark.long]

KEYS = [f"key{number}" for number in range(200)]


def test_running_client_reads_the_older_data_after_all_nodes_are_restored(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster()
    backup = nodes.local.directory / "backup"
    with nodes.client() as db:
        db.put_many((key, b"old") for key in KEYS[:100])
        nodes.stop()
        for node in nodes.ids:
            shutil.copytree(nodes.node(node).folder, backup / node)
        nodes.start()
        db.put_many((key, b"lost") for key in KEYS)
        nodes.stop()
        for node in nodes.ids:
            shutil.rmtree(nodes.node(node).folder)
            shutil.copytree(backup / node, nodes.node(node).folder)
        nodes.start()
        until(lambda: set(members(nodes).values()) == {"up"}, what="catching up")
        db.change("transfers --pause")
        db.change("keyspace alter default --n 2")
        with pytest.raises(kvclient.Unavailable, match="this session has seen"):
            db.get(KEYS[0], timeout=3)  # During rebalancing, a read does not query all replicas.
        assert db.session.lost == 0
        db.change("transfers --resume")
        until(lambda: db.transfers().is_over, within_s=60)
        # The session gives up its lost writes only after the former replicas have dropped their
        # data, which takes seconds.
        found = db.get_many(KEYS, timeout=60)
        assert found == [b"old"] * 100 + [None] * 100
        assert db.session.lost == len(KEYS)
        db.put(KEYS[0], b"new")
        assert db.get_many(KEYS[:2]) == [b"new", b"old"]
