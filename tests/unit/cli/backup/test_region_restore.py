"""Tests for restoring a keyspace's level and home, on complete nodes in this process."""

from __future__ import annotations

from dataclasses import replace

import pytest

import kvclient
from kvnode.cli.backup.folder import SavedKeyspace
from kvnode.cli.backup.settings import restore
from kvnode.runtime.settings import config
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


@pytest.mark.slow
async def test_several_regions_determine_the_quorums_of_a_restored_keyspace(tmp_path, capsys):
    cluster = Cluster(tmp_path, 2)
    tables = (
        f'[region.{name}]\n[[node]]\nid = "{node.id}"\naddress = "{node.address}"\n'
        f'region = "{name}"\n'
        for name, node in zip(("eu", "us"), cluster.config.nodes, strict=True)
    )
    cluster.config = config.parse("".join(tables))
    async with cluster.linked() as nodes, kvclient.AsyncClient(nodes[0].address, timeout=60) as db:
        older = replace(SAVED, n=3, r=1, w=1, resolve="majority", consistency="global", home="")
        for name, saved in (("carts", SAVED), ("older", older)):
            await restore(db, saved, name, keep_existing=False)
            now = db.topology.keyspaces[name]
            assert (now.n, now.r, now.w) == (2, 2, 2)
            assert (now.consistency, now.home) == (saved.consistency, saved.home)
            assert f"n = 2 (backup: {saved.n})" in capsys.readouterr().err
