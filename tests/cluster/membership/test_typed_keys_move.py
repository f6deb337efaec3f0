"""Typed keys stay the same across rebalancing, a backup and an export, on real processes."""

from __future__ import annotations

import pytest

import kvclient
from kvclient.testing import Cluster
from tests.support.clients.listings import plain_rows
from tests.support.processes.commands import run
from tests.support.processes.nodes import wait_for_topology
from tests.support.scale import scaled
from tests.support.workloads import typed_data

pytestmark = pytest.mark.slow


def test_typed_keys_survive_rebalancing_a_restore_and_an_import(tmp_path):
    size = scaled(100, soak=30_000)
    with Cluster(3, links=False, newcomers=1) as cluster, cluster.client(timeout=120) as db:
        for name in ("carts", "imported"):
            db.create_keyspace(name, resolve="siblings", ttl=3_600)
        wait_for_topology(db)
        carts = db.keyspace("carts")
        carts.run_commands(typed_data.history(size))
        carts.collection("hash").put("entry", b"v")  # A collection can share a typed key's name.
        before = typed_data.contents(carts)
        assert before[b"set\xff"][1] == -1 < before[b"queue"][1] < before[b"hash"][1]

        for change in ("add n4", "remove n1"):
            cluster.change(change, timeout_s=300)
        assert typed_data.contents(carts) == before
        assert list(carts.collections()) == [b"hash"]
        assert carts.count() == len(before) + 1
        assert dict(plain_rows(carts.items())) == {b"replaced": b"a value"}
        with pytest.raises(kvclient.WrongType):
            carts.get("queue")
        assert "sorted_set\tranking\n" in run(cluster, "keys", "--types", "--keyspace", "carts")
        explained = run(cluster, "get", "queue", "--explain", "--keyspace", "carts", status=2)
        assert "is a list" in explained
        assert run(cluster, "ttl", "hash", "--keyspace", "carts").strip().isdecimal()

        cluster.kill("n2")
        run(cluster, "backup", tmp_path / "backup", "--keyspace", "carts")
        table = tmp_path / "carts.csv"
        assert "exported 9 keys" in run(cluster, "export", "--keyspace", "carts", "--out", table)
        cluster.start("n2")
        run(cluster, "restore", tmp_path / "backup", "--keyspace", "carts", "--into", "restored")
        assert "imported 9 keys" in run(cluster, "import", table, "--keyspace", "imported")

        wait_for_topology(db)
        for copy in map(db.keyspace, ("restored", "imported")):
            assert typed_data.contents(copy) == before
            copy.collection("hash").delete_range()
            commands = [("HINCRBY", "hash", "visits", 1), ("LPOP", "queue"), ("ZCARD", "ranking")]
            assert copy.run_commands(commands) == [42, b"first", size + len(typed_data.AWKWARD)]
        assert not db.conflicts()


@pytest.mark.long
def test_every_kind_of_data_regains_its_copies_after_a_loss_without_a_spare_node(tmp_path):
    """The keyspace has a smaller n, so a survivor is promoted, and is killed meanwhile."""
    size = scaled(50, soak=5_000)
    values = {f"k{number}": b"v" for number in range(4 * size)}
    large = {f"large{number}": bytes([number]) * (3 << 19) for number in range(4)}
    with Cluster(3, links=False) as cluster, cluster.client(timeout=120) as db:
        db.create_keyspace("two", n=2, ttl=3_600)
        wait_for_topology(db)
        two = db.keyspace("two")
        two.run_commands(typed_data.history(size))
        before = typed_data.contents(two)
        two.put_many(values)
        for key, value in large.items():
            two.run_commands([("SET", key, value)])
        numbers = {f"sequence{n}": two.next_number(f"sequence{n}") for n in range(10)}
        db.wait_converged()

        cluster.kill("n3")
        made = db.change("remove n3 --lost")
        cluster.kill("n2")
        cluster.start("n2")
        db.wait_changed(made, timeout=120)
        db.wait_converged()
        assert all(two.next_number(name) == last + 1 for name, last in numbers.items())
        run(cluster, "backup", tmp_path / "backup", "--keyspace", "two")
        run(cluster, "restore", tmp_path / "backup", "--keyspace", "two", "--into", "restored")
        wait_for_topology(db)
        for copy in (two, db.keyspace("restored")):
            assert typed_data.contents(copy).items() >= before.items()
            assert {key: copy.get(key) for key in large} == large
        cluster.kill("n1")
        assert two.get_many(values, r=1) == [*values.values()]
