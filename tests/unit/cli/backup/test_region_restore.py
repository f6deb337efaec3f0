"""Tests for restoring a keyspace's level and home, on a complete node in this process."""

from __future__ import annotations

from dataclasses import replace

import pytest

import kvclient
from kvnode.cli.backup.folder import SavedKeyspace
from kvnode.cli.backup.settings import restore
from tests.unit.lifecycle.builders import Cluster

SAVED = SavedKeyspace(
    name="carts", n=6, r=4, w=4, sloppy=True, resolve="newest", ttl_ms=0, durability="fsync",
    consistency="local", home="us",
)  # fmt: skip


@pytest.mark.slow
async def test_a_restore_applies_only_the_settings_that_fit_the_cluster(tmp_path, capsys):
    cluster = Cluster(tmp_path, 1)
    async with cluster.node() as node, kvclient.AsyncClient(node.address, timeout=60) as db:
        await restore(db, SAVED, "carts", keep_existing=False)
        assert "home = none (backup: us)" in capsys.readouterr().err
        older = replace(SAVED, consistency="global", resolve="majority", sloppy=False)
        await restore(db, older, "carts", keep_existing=False)
        carts = db.topology.keyspaces["carts"]
        assert (carts.consistency, carts.resolve, carts.is_sloppy) == ("local", "newest", False)
