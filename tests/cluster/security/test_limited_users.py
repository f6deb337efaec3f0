"""Batches, TTLs, views and data commands for users with limited rights, while a node is dead."""

from __future__ import annotations

import json
import math
from datetime import timedelta

import pytest

import kvclient
from kvclient import Right
from kvclient.testing import Cluster
from tests.support.processes.commands import run
from tests.support.processes.nodes import wait_for_topology

pytestmark = pytest.mark.slow

RIGHTS = {
    "shop": [Right("write", "carts", "cart:"), Right("read", "carts", "cart:")],
    "audit": [Right("read", "carts")],
}


@pytest.fixture(scope="module")
def secured():
    settings = "[limits]\nvalue_bytes = 20000\n"
    with Cluster(3, links=False, is_secured=True, settings=settings) as cluster:
        with cluster.client(timeout=60) as db:
            db.create_keyspace("carts", ttl=600)
            db.keyspace("carts").put("secret", b"s")
            db.keyspace("carts").collection("secrets").put("k", b"s")
            for user, rights in RIGHTS.items():
                db.create_user(user, password=user, rights=rights)
            wait_for_topology(db)
        cluster.kill("n2")
        yield cluster


def test_a_user_with_a_prefix_can_use_batches_ttls_and_views_only_within_it(secured):
    options = {"user": "shop", "password": "shop", "keyspace": "carts", "timeout": 60}
    with secured.client(**options) as db:
        carts = db.as_json()
        carts.put_many(
            [("cart:a", [1], timedelta(days=1)), ("cart:b", [], math.inf), ("cart:c", 3)]
        )
        before = {row.key: row.expires_ms for row in db.rows("cart:")}
        assert before[b"cart:b"] == 0 < before[b"cart:c"] < before[b"cart:a"]
        carts.update("cart:a", lambda old: [*old, 2], merge=max, keep_ttl=True)
        db.as_text().put("cart:b", '"é"', keep_ttl=True)
        assert {row.key: row.expires_ms for row in db.rows("cart:")} == before
        assert dict(carts.items(prefix="cart:")) == {"cart:a": [1, 2], "cart:b": "é", "cart:c": 3}

        with pytest.raises(kvclient.KVError, match="shop may not write"):
            db.delete_many(["secret"])
        with pytest.raises(kvclient.PermissionDenied):
            db.put("secret", b"x", keep_ttl=True)
        db.delete_many(before)
        assert db.get_many(list(before)) == [None] * 3
    with secured.client(keyspace="carts", timeout=60) as admin:
        assert admin.get("secret") == b"s"


def test_data_commands_work_within_the_rights_of_a_user(secured, tmp_path, monkeypatch):
    def call(user, *words, status=0):
        monkeypatch.setenv("KVNODE_PASSWORD", user)
        return run(secured, *words, "--user", user, "--keyspace", "carts", status=status)

    rows = [{"key": "1", "value": "v"}, {"collection": "room", "key": "k", "value": "w"}]
    (file := tmp_path / "rows.json").write_text(json.dumps(rows))
    assert "imported 2 keys" in call("shop", "import", file, "--prefix", "cart:x")
    (refusal,) = call("audit", "import", file, "--ttl", 60, status=1).splitlines()
    assert "audit may not write" in refusal
    assert call("shop", "incr", "cart:xn", 5, "--ttl", 60) == "5\n"
    assert "may not write" in call("audit", "incr", "cart:xn", status=1)
    assert call("shop", "collections", "cart:") == "cart:xroom\n"
    assert call("shop", "count", "cart:x").splitlines()[0] == "2"
    assert sorted(call("shop", "keys", "cart:x").splitlines()[:2]) == ["cart:x1", "cart:xn"]
    assert "exported 3 keys" in call("shop", "export", "cart:x")
    assert "secret" not in call("shop", "export", status=1)
    assert "secrets" in call("audit", "export")

    (file := tmp_path / "large.json").write_text(json.dumps({"key": "L", "value": "v" * 50_000}))
    call("shop", "import", file, "--prefix", "cart:")
    assert call("shop", "get", "cart:L").strip() == "v" * 50_000


def test_a_user_with_a_prefix_can_export_a_typed_key_of_several_pages(secured, monkeypatch):
    with secured.client(keyspace="carts", timeout=60) as db:
        db.run_commands([("SADD", "cart:set", *range(1_100))])
        monkeypatch.setenv("KVNODE_PASSWORD", "shop")
        output = run(secured, "export", "cart:set", "--user", "shop", "--keyspace", "carts")
        db.delete("cart:set")
    assert output.count('"cart:set"') == 1_100
