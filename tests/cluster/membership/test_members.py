"""Adds, removes and replaces nodes in a running cluster, through the client and the CLI."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

import kvclient
from kvclient.testing import Cluster, KitError
from kvnode.cli import admin_rpc
from tests.support.processes.cluster_state import members
from tests.support.processes.nodes import (
    Nodes,
    finished,
    free_base,
    grown,
    output,
    until,
)

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(500)]
FIVE_UP = dict.fromkeys(("n1", "n2", "n3", "n4", "n5"), "up")


def test_add_and_remove_commands_grow_and_shrink_a_cluster(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster()
    with grown(nodes), nodes.client() as db:
        db.put_many({key: key.encode() for key in KEYS})
        status, printed = nodes.run("add", "and", "add", "--yes")
        assert status == 0, printed
        until(lambda: members(nodes) == FIVE_UP, what="five members that are up")
        assert db.get_many(KEYS) == [key.encode() for key in KEYS]
        status, printed = nodes.run("remove", "n1", "--yes")
        assert status == 0, printed
        assert list(members(nodes)) == ["n2", "n3", "n4", "n5"]
        process = nodes.node("n1").process
        until(lambda: process() is None, what="the end of who has left")
        assert db.get_many(KEYS) == [key.encode() for key in KEYS]
        assert nodes.run("down")[0] == 0
        status, printed = nodes.run("up", "--detach")
        assert status == 0, printed
    with pytest.raises(kvclient.KVError):
        nodes.client("n1", timeout=0.5)


def test_permanently_lost_node_is_replaced(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster(4)
    with grown(nodes), nodes.client("n1") as db:
        db.put_many(dict.fromkeys(KEYS, b"v"))
        nodes.kill("n4")
        stale = db.plan("set n2 --rack b")
        status, printed = nodes.run("add", "and", "remove", "n4", "--lost", "--yes")
        assert status == 0, printed
        with pytest.raises(kvclient.StalePlan, match="has changed since"):
            db.change(stale)
        assert list(members(nodes)) == ["n1", "n2", "n3", "n5"]
        assert db.get_many(KEYS, r=3) == [b"v"] * len(KEYS)
        assert db.transfers().is_over


@pytest.mark.long
def test_cluster_has_not_converged_until_a_new_node_has_the_missing_replicas(
    cluster: Callable[..., Nodes],
) -> None:
    """An operator relies on convergence before taking the next disk out."""
    nodes = cluster()
    with grown(nodes), nodes.client("n1") as db:
        db.put_many(dict.fromkeys(KEYS, b"v"), w=3)
        nodes.kill("n3")
        status, printed = nodes.run("remove", "n3", "--lost", "--yes")
        assert status == 0, printed
        db.wait_converged()  # No node can take the third replicas yet.
        db.change("transfers --pause")
        status, printed = nodes.run("add", "--yes", "--detach")
        assert status == 0, printed
        until(lambda: not db.convergence().silent, what="the new node's response")
        with pytest.raises(kvclient.Timeout):
            db.wait_converged(2)
        db.change("transfers --cancel")
        assert len(db.convergence().under_replicated) == db.topology.partitions
        assert "transfers --resume" in nodes.run("transfers")[1]
        db.change("transfers --resume")
        db.wait_converged()
        nodes.kill("n1")
        nodes.kill("n2")
        assert db.get_many(KEYS, r=1) == [b"v"] * len(KEYS)


@pytest.mark.long
@pytest.mark.parametrize("lowers_n", [False, True])
def test_keyspaces_with_different_n_have_two_copies_on_the_two_nodes_left_after_a_loss(
    cluster: Callable[..., Nodes], lowers_n: bool
) -> None:
    nodes = cluster()
    with nodes.client("n2") as db:
        db.create_keyspace("two", n=2)
        keyspaces = [db, db.keyspace("two")]
        for keyspace in keyspaces:
            keyspace.put_many(dict.fromkeys(KEYS, b"v"))
        nodes.kill("n3")
        status, printed = nodes.run("remove", "n3", "--lost", "--yes")
        assert status == 0, printed
        keyspaces[1].put_many(dict.fromkeys(KEYS, b"v"), w=2)
        if lowers_n:
            status, printed = nodes.run("keyspace", "alter", "default", "--n", "2", "--yes")
            assert status == 0, printed
        db.wait_converged()
        nodes.kill("n1")
        for keyspace in keyspaces:
            assert keyspace.get_many(KEYS, r=1) == [b"v"] * len(KEYS)


def test_cluster_has_not_converged_while_a_raise_of_n_is_paused(cluster):
    with cluster(4).client() as db:
        db.put_many(dict.fromkeys(KEYS, b"v"), w=3)
        db.change("transfers --pause")
        db.alter_keyspace("default", n=4)
        with pytest.raises(kvclient.Timeout, match="transfers --resume"):
            db.wait_converged(1)
        assert db.convergence().differing == ()
        db.change("transfers --resume")
        db.wait_converged()
        assert db.get_many(KEYS, r=4) == [b"v"] * len(KEYS)


def test_node_started_with_join_replaces_a_member(
    cluster: Callable[..., Nodes], tmp_path: Path
) -> None:
    nodes, place = cluster(), f"127.0.0.1:{free_base(1)}"
    shutil.copy(nodes.local.directory / "cluster.key", tmp_path)
    words = ("serve", "--node", "far", "--join", nodes.seeds, "--address", place)
    where = ("--config", str(tmp_path / "cluster.toml"), "--data", str(tmp_path / "far"))
    with finished(nodes.command(*words, *where)), nodes.client() as db:
        db.put_many(dict.fromkeys(KEYS, b"v"))
        until(
            lambda: not isinstance(admin_rpc.statuses([place])[place], str), what="waiting to join"
        )
        status, printed = nodes.run("replace", "n3", "far", place, "--yes")
        assert status == 0, printed
        assert db.get_many(KEYS, r=3) == [b"v"] * len(KEYS)
        assert db.transfers().is_over
        assert [member.id for member in db.topology.members] == ["n1", "n2", "far"]


@pytest.mark.long
def test_two_concurrent_add_commands_add_two_nodes(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster()
    with grown(nodes), nodes.client() as db:
        db.put_many(dict.fromkeys(KEYS, b"v" * 1000))
        data = str(nodes.local.directory)
        add = partial(nodes.command, "add", "--yes", "--data", data)
        with finished(add()) as first, finished(add()) as second:
            output(first, within_s=120)
            output(second, within_s=120)
        until(lambda: members(nodes) == FIVE_UP, what="five members that are up")
        assert db.get_many(KEYS) == [b"v" * 1_000] * len(KEYS)


def test_rebalancing_continues_after_the_watching_command_is_interrupted(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(4)
    with nodes.client() as db:
        db.put_many(dict.fromkeys(KEYS, b"v" * 2000))
        db.change("transfers --pause")
        words = ("set", "n4", "--weight", "0", "--yes", "--data", str(nodes.local.directory))
        with finished(nodes.command(*words)) as watching:
            until(lambda: not db.transfers().is_over, what="a plan")
            watching.send_signal(signal.SIGINT)
            watching.communicate(timeout=20)
        assert watching.returncode == 130
        assert db.transfers().is_paused
        db.change("transfers --resume")
        until(lambda: db.transfers().is_over, what="moving", within_s=60)
        assert db.plan("set n4 --weight 0").by_node["n4"].copies_before == 0


@pytest.mark.slow
def test_a_command_fails_if_another_operator_cancels_its_change(cluster):
    nodes = cluster(4)
    with nodes.client() as db:
        db.change("transfers --pause")
        words = ("keyspace", "alter", "default", "--n", "4", "--yes", "--seeds", nodes.seeds)
        with finished(nodes.command(*words)) as waiting:
            until(lambda: not db.transfers().is_over, what="the change")
            db.change("transfers --cancel")
            output, _ = waiting.communicate(timeout=30)
        assert (waiting.returncode, "n = 3 instead of 4" in output) == (1, True), output


@pytest.mark.slow
@pytest.mark.long
def test_the_client_notices_that_its_change_was_cancelled(cluster):
    with cluster(4).client(timeout=60) as db:
        for change, missing in (
            (lambda: db.alter_keyspace("default", n=4), "n = 3 instead of 4"),
            (lambda: db.change("remove n4"), "n4 is still a member"),
            (lambda: db.change("set n4 --weight 0"), "did not move"),
        ):
            db.change("transfers --pause")
            made = change()
            with pytest.raises(kvclient.Timeout, match="not complete"):
                db.wait_changed(made, timeout=0.3)
            db.change("transfers --cancel")
            with pytest.raises(kvclient.ChangeCancelled, match=missing):
                db.wait_changed(made, timeout=60)
        db.wait_changed(db.change("transfers --resume"), timeout=120)
        db.wait_changed(made)
        assert not any(4 in replicas for replicas in db.topology.walks)


@pytest.mark.slow
def test_the_test_kit_waits_until_a_new_weight_has_moved_the_replicas():
    with Cluster(4, links=False) as kit, kit.client() as db:
        db.change("transfers --pause")
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(kit.change, "set n4 --weight 0", 60)
            until(lambda: not db.transfers().is_over, what="the change")
            db.change("transfers --cancel")
            with pytest.raises(KitError, match="did not move"):
                waiting.result()
        kit.change("set n4 --weight 0")
        assert db.transfers().is_over
        assert not any(4 in replicas for replicas in db.topology.walks)


def test_plans_cover_a_node_that_does_not_run_yet_and_explain_an_idle_weight(trio):
    add = ("add", "n4", f"127.0.0.1:{free_base(1)}")
    status, printed = trio.run("plan", *add)
    assert status == 0, printed
    assert f"n4\t0 -> {trio.partitions * 3 // 4}\t" in printed
    assert "n4 does not answer" in printed
    assert "unreachable" not in printed

    status, printed = trio.run(*add, "--yes")
    assert status != 0
    assert trio.status("n1").epoch == 1

    status, printed = trio.run("plan", "set", "n1", "--weight", "2")
    assert (status, "The new weight of n1 changes nothing" in printed) == (0, True), printed
