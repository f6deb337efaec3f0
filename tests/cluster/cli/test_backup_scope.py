"""Backups and restores of one keyspace of a secured cluster."""

from __future__ import annotations

import pytest

from kvclient import Right
from kvclient.testing import Cluster
from tests.support.processes.commands import run
from tests.support.processes.nodes import wait_for_topology

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def secured():
    with Cluster(3, links=False, is_secured=True) as cluster:
        yield cluster


def test_a_user_who_may_read_one_keyspace_can_back_it_up(secured, tmp_path, monkeypatch):
    with secured.client(timeout=60) as db:
        db.create_keyspace("own")
        db.keyspace("own").put("k", b"v")
        db.create_user("owner", password="o", rights=[Right("read", "own")])
        wait_for_topology(db)
    monkeypatch.setenv("KVNODE_PASSWORD", "o")

    assert "--keyspace" in run(secured, "backup", tmp_path, "--user", "owner", status=1)
    assert "saved 1 key" in run(secured, "backup", tmp_path, "--user", "owner", "--keyspace", "own")


def test_a_restore_names_the_settings_that_it_leaves_different(secured, tmp_path):
    with secured.client(timeout=60) as db:
        db.put("k", b"v")
        db.alter_keyspace("default", ttl=3_600, resolve="newest")
        db.create_keyspace("kept", n=2, r=1, w=2)
        wait_for_topology(db)
        run(secured, "backup", tmp_path, "--keyspace", "default")
        chosen = ("--snapshot", "latest", "--keyspace", "default", "--into", "kept")

        output = run(secured, "restore", tmp_path, *chosen, "--keep-settings")

        assert "n = 2 (backup: 3), r = 1 (backup: 2), resolve = majority (backup: newest)" in output
        assert "ttl = none (backup: 3600)" in output
        db.keyspace("kept").put("new", b"1")
    assert "--keyspace default --into NAME" in run(secured, "restore", tmp_path, *chosen, status=1)
