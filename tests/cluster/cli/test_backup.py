"""Backs up a running cluster, and restores it into a cluster of a different size."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

import kvclient
from kvnode.cli.backup.folder import BackupFolder
from tests.support.processes.nodes import Nodes, until

pytestmark = pytest.mark.slow


Cluster = Callable[..., Nodes]
_BRISK = "\n[limits]\nsettle_after_ms = 300\nexchange_interval_ms = 500\n"


def run(nodes: Nodes, *words: str, status: int = 0) -> str:
    ended, printed = nodes.run(*words)
    assert ended == status, printed
    return printed


def held(db: kvclient.Keyspace) -> list[object]:
    rows = [row[:2] for row in db.rows()]
    return [sorted(rows), list(db.collection("room").items())]


def test_backup_taken_with_a_dead_node_restores_fully_into_a_smaller_cluster(
    cluster: Cluster, tmp_path: Path
) -> None:
    folder = str(tmp_path / "backups")
    nodes = cluster(4)
    with nodes.client() as db:
        db.put_many({f"k{at}": b"%d" % at for at in range(500)})
        db.put("bytes\0", b"\xff")
        db.put("short", b"1", ttl=1.0)
        db.collection("room").put_many({"a": b"1", "b": b"2"})
        db.delete("k7")
        db.create_keyspace("carts", n=4, resolve="siblings")
        db.keyspace("carts").put("c", b"1", context=b"")
        db.keyspace("carts").put("c", b"2", context=b"")
        before = held(db)
    nodes.local.signal("n4", 9)

    assert "saved 504 keys" in run(nodes, "backup", folder)
    assert " 0 B written" in run(nodes, "backup", folder)
    assert "verified 2 backups" in run(nodes, "backup", folder, "--verify")

    smaller = cluster(2)
    run(smaller, "restore", folder)
    with smaller.client() as db:
        assert [row for row in held(db)[0] if row[0] != b"short"] == [
            row for row in before[0] if row[0] != b"short"
        ]
        assert held(db)[1] == before[1]
        assert db.get("k7") is None
        carts = (db.get_record("c") and None) or db.keyspace("carts").get_record("c")
        assert carts is not None
        assert {one.value for one in carts.siblings} == {b"1", b"2"}
        db.put("k8", b"changed")
    refusal = run(smaller, "restore", folder, status=1)
    assert "is not empty" in refusal
    assert "restored 0" not in refusal
    run(smaller, "restore", folder, "--keyspace", "default", "--into", "old")
    with smaller.client() as db:
        assert db.keyspace("old").get("k8") == b"8"


def test_restore_reproduces_the_data_and_the_conflict_log(cluster: Cluster, tmp_path: Path) -> None:
    folder = str(tmp_path / "backups")
    nodes = cluster(3, settings=_BRISK)
    with nodes.client() as db:
        db.put_many({f"k{at}": b"%d" % at for at in range(300)})
        db.incr("visits", 5)
        room = db.collection("room")
        for put in (partial(db.put, "torn"), partial(room.put, "torn")):
            base = put(b"base").context
            for value in (b"left", b"right"):
                put(value, context=base)
        until(lambda: len(db.conflicts(state="settled")) == 2)
        log = [lost_of(one) for one in db.conflicts(state="settled")]
        before = held(db)
    run(nodes, "backup", folder)
    nodes.kill()

    larger = cluster(4)
    run(larger, "restore", folder)

    with larger.client() as db:
        assert [lost_of(one) for one in db.conflicts(state="settled")] == log
        assert held(db) == before
        assert " 0 B written" in run(larger, "backup", folder)
        assert db.incr("visits") == 6
    saved = BackupFolder(Path(folder))
    first, again = map(saved.load, saved.names())
    assert first.conflicts == again.conflicts != ()
    assert first.keyspaces == again.keyspaces


def lost_of(found: kvclient.Conflict) -> tuple[object, ...]:
    """Return the details of a settled conflict, without its votes."""
    assert found.winner is not None
    assert found.winner.value == b"right"
    return replace(found, votes={}), found.winner
