"""A client stays connected while an operator replaces, moves or rolls back all nodes."""

from __future__ import annotations

import re
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import redis

import kvclient
from kvclient._transport import node_stream
from kvclient.testing import Cluster
from kvnode.cli.cluster.local import LocalCluster
from tests.support.processes.nodes import finished, free_base, until, wait_for_topology
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

DATA = {f"key{number}": b"old" for number in range(50)}


def check_all_kinds_of_calls(db):
    assert db.count("key") == len(DATA)
    assert db.get_many(DATA, timeout=60) == [*DATA.values()]
    db.put("plain", b"new")
    assert db.get("plain") == b"new"
    db.run_commands([("HSET", "hash", "field", "new")])
    assert db.run_commands([("HGET", "hash", "field")]) == [b"new"]


def addresses(db):
    return {member.id: member.address for member in db.topology.members}


@pytest.mark.long
def test_idle_and_busy_clients_follow_the_replacement_of_all_nodes():
    is_over = threading.Event()

    def keep_writing(db):
        while not is_over.wait(0.01):
            db.put_many(DATA.items())

    with Cluster(3, newcomers=3, links=False) as nodes, ThreadPoolExecutor() as pool:
        first, last = nodes.node("n1").address, nodes.node("n3").address
        with (
            kvclient.Client(first) as at_first,
            kvclient.Client(last.replace("127.0.0.1", "localhost")) as at_last,
            kvclient.Client(first, timeout=30) as busy,
        ):
            assert addresses(at_first) == addresses(at_last)
            writing = pool.submit(keep_writing, busy)
            try:
                for old in (1, 2, 3):
                    nodes.change(f"replace n{old} n{old + 3}")
            finally:
                is_over.set()
            writing.result()
            for db in (at_first, at_last, busy):
                check_all_kinds_of_calls(db)
                assert {*addresses(db)} == {"n4", "n5", "n6"}


@pytest.mark.parametrize("is_traded", long_except([True, False], True), ids=["traded", "new"])
@pytest.mark.parametrize("has_changed", [False, True], ids=["first epoch", "later epoch"])
def test_an_idle_client_follows_all_nodes_to_other_addresses(cluster, is_traded, has_changed):
    nodes, base = cluster(), free_base(3)
    old = [*nodes.local.addresses]
    new = [*old[1:], old[0]] if is_traded else [f"127.0.0.1:{base + at}" for at in range(3)]
    moved, file = dict(zip(old, new, strict=True)), nodes.local.directory / "cluster.toml"
    with kvclient.Client([old[0], new[0]], timeout=30) as db:
        with nodes.client() as writer:
            writer.put_many(DATA.items())
            if has_changed:
                writer.create_keyspace("other")
                wait_for_topology(writer)
        assert [*addresses(db).values()] == old
        nodes.stop()
        file.write_text(re.sub("|".join(old), lambda found: moved[found[0]], file.read_text()))
        nodes.local = LocalCluster.open(nodes.local.directory)
        nodes.start()

        until(lambda: [*addresses(db).values()] == new, what="learning the addresses")
        check_all_kinds_of_calls(db)


@pytest.mark.parametrize(
    "started", [("n1", "n2", "n3"), pytest.param(("n2", "n3"), marks=pytest.mark.long)]
)
def test_clients_follow_a_rollback_to_a_lower_epoch(cluster, tmp_path, started):
    nodes = cluster()
    with nodes.client(timeout=30) as db, nodes.client("n1", timeout=30) as idle:
        user = db.start_session()
        db.create_keyspace("dropped")
        db.keyspace("dropped").put("key", b"old")
        db.keyspace("dropped").incr("count", 5)
        db.put_many(DATA.items())
        db.wait_converged()
        nodes.stop()
        for node in nodes.ids:
            shutil.copytree(nodes.node(node).folder, tmp_path / "snapshots" / node)
        nodes.start()
        db.keyspace("dropped").incr("count", 100)
        db.drop_keyspace("dropped")
        db.create_keyspace("undone")
        host, port = nodes.node("n1").address.split(":")
        with redis.Redis(host, int(port)) as node:
            node.flushdb()
        wait_for_topology(db)
        for session in (db, user):
            session.put_many((key, b"lost") for key in (*DATA, "plain"))
        assert idle.get("plain") == b"lost"
        nodes.stop()
        for node in nodes.ids:
            shutil.rmtree(nodes.node(node).folder)
            shutil.copytree(tmp_path / "snapshots" / node, nodes.node(node).folder)
        nodes.start(*started)

        for session in (db, user, idle):
            check_all_kinds_of_calls(session)
        assert user.session.lost == len(DATA) + 1
        assert db.keyspace("dropped").get("key") == b"old"
        assert db.keyspace("dropped").incr("count") == 6
        with pytest.raises(kvclient.UnknownKeyspace):
            db.keyspace("undone").get("key")


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs haproxy")
@pytest.mark.parametrize("keepalive_s", [0.3, 60], ids=["pinged", "closed"])
def test_no_call_fails_behind_a_proxy_with_an_idle_timeout(
    cluster, tmp_path, monkeypatch, keepalive_s
):
    monkeypatch.setattr(node_stream, "KEEPALIVE_S", keepalive_s)
    monkeypatch.setattr(node_stream, "dial", dial := Mock(wraps=node_stream.dial))
    bounds = kvclient.Bounds(silence_ms=5_000)  # A busy client also pings after this much silence.
    nodes, hidden = cluster(1, start=False), f"127.0.0.1:{free_base(1)}"
    node, settings, large = nodes.node("n1"), tmp_path / "haproxy.cfg", bytes(400_000)
    settings.write_text(
        f"listen node\n bind {node.address}\n server n1 {hidden}\n"
        " timeout connect 5s\n timeout client 1500\n timeout server 1500\n"
    )
    files = ("--config", str(nodes.local.directory / "cluster.toml"), "--data", str(node.folder))
    with (
        finished(subprocess.Popen(["haproxy", "-db", "-f", settings])),
        finished(nodes.command("serve", "--node", "n1", "--listen", hidden, *files)),
        kvclient.Client(node.address, timeout=30, bounds=bounds) as db,
    ):
        db.put_many([*DATA.items(), ("large", large)])
        check_all_kinds_of_calls(db)
        dial.reset_mock()
        count, end = 0, time.monotonic() + 4
        while time.monotonic() < end:  # All streams but the main one are quiet meanwhile.
            count += 1
            assert db.incr("count") == count
        check_all_kinds_of_calls(db)
        assert db.get("large") == large
        assert dial.called == (keepalive_s > 1.5), "only a stream without pings is opened again"
