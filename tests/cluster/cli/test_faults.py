"""`kvnode fault`, `restart` and `logs` on real nodes that `kvnode up` has started."""

from __future__ import annotations

import json
import os
import time
from dataclasses import replace

import pytest

from kvclient import Client
from kvclient.testing import Cluster
from kvclient.testing.links import DetachedLinks
from kvnode.cli import admin_rpc
from kvnode.cli.cluster import network, starting
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.main import main
from kvnode.core.settings import Limits
from kvnode.runtime.settings import config
from tests.support.processes.nodes import free_base, until

LINKED = {"n1": {"n2", "n3"}, "n2": {"n1", "n3"}, "n3": {"n1", "n2"}}
WITHOUT_N3 = {"n1": {"n2"}, "n2": {"n1"}, "n3": set()}


@pytest.fixture
def limits():
    return Limits()


@pytest.fixture
def local(tmp_path, limits):
    settings = replace(config.default_config(3, free_base(3)), limits=limits)
    made = LocalCluster.create(tmp_path / "data", settings)
    yield made
    made.stop(timeout_s=0)


@pytest.fixture
def run(local, capfd, monkeypatch):
    def call(words, status=0):
        ended = main([*words.split(), "--data", str(local.directory)])
        printed = capfd.readouterr()
        assert ended == status, printed
        return printed

    monkeypatch.setattr(starting, "REJOIN_S", 0.1)
    call("up --detach")
    wait_for_links(local, LINKED)
    return call


def wait_for_links(local, wanted):
    def links():
        return {
            status.node: {peer.node for peer in status.peers if peer.state == "up"}
            for status in admin_rpc.statuses(local.addresses).values()
            if not isinstance(status, str)
        }

    until(lambda: links() == wanted, what=f"the links {wanted}")


def shown_faults(run):
    shown = json.loads(run("status --json").out)
    return [(fault["kind"], *fault["nodes"]) for fault in shown.get("faults", ())]


def test_running_nodes_use_a_relay_only_while_a_network_fault_lasts(local, run):
    relay, pids = DetachedLinks(local.directory), local.pids()
    assert not relay.is_running()
    run("fault isolate n3")
    assert shown_faults(run) == [("isolate", "n3")]
    assert "n3 is isolated" in run(f"status --seeds {local.addresses[0]}").err
    run("put k v --w 3 --timeout 0.3", status=1)
    run("fault heal")
    assert (shown_faults(run), relay.is_running(), local.pids()) == ([], False, pids)
    run("put k v --w 3")


@pytest.mark.slow
def test_partition_survives_the_restart_of_nodes_but_not_of_the_cluster(local, run):
    run("fault pause n3")
    run("fault partition n1,n2 n3")
    run("fault resume")
    wait_for_links(local, WITHOUT_N3)
    before = local.pids()
    run("restart n1")
    assert [name for name, pid in local.pids().items() if pid != before[name]] == ["n1"]
    wait_for_links(local, WITHOUT_N3)
    run("fault partition bridge")
    wait_for_links(local, {"n1": {"n2"}, "n2": {"n1", "n3"}, "n3": {"n2"}})
    run("kill n1 n2 n3")
    run("start n1 n2 n3")
    wait_for_links(local, LINKED)
    assert shown_faults(run) == []


@pytest.mark.slow
def test_heal_ends_delays_and_pauses_even_if_the_relay_has_died(local, run):
    run("fault slow n3 100")
    with Client(local.addresses, timeout=30) as db:
        began = time.monotonic()
        db.put("k", b"v", w=3)
        assert time.monotonic() - began >= 0.2
        run("fault pause n1 n2")
        assert [fault.kind for fault in local.faults()] == ["pause", "pause", "slow"]
        DetachedLinks(local.directory).close()
        run("fault heal")
        wait_for_links(local, LINKED)
        assert (local.faults(), db.get("k", r=3)) == ([], b"v")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("limits", [Limits(transfer_bytes_per_s=10_000, exchange_keys_per_s=3)])
def test_up_start_and_restart_all_warn_while_a_wiped_node_refills(local, run):
    with Client(local.addresses, timeout=30) as db:
        db.put_many({f"k{number}": os.urandom(3_000) for number in range(500)}, w=3)
    run("fault wipe n3")
    assert [path.name for path in local.nodes["n3"].folder.iterdir()] == ["node.log"]
    assert " ready " in run("logs n3").out
    for words in ("start n3", "up --detach", "start n3", "restart n3"):
        printed = run(words)
        assert "until n3 is ready" in printed.err
        assert " ready " not in printed.out


@pytest.mark.slow
def test_a_refused_command_changes_nothing(local, run, monkeypatch):
    run("kill n3")
    pids = local.pids()
    for words in ("kill", "restart", "fault wipe", "fault pause", "fault isolate"):
        run(f"{words} n1 n9", status=2)
    for groups in ("ring", "halfs", "n1,n2,n3", "n1, n2"):
        run(f"fault partition {groups}", status=2)
    run("kill n1 n3", status=1)
    # A node that is still starting has confirmed no routes.
    local.nodes["n2"].routes.path.with_suffix(".used").unlink()
    monkeypatch.setattr(network, "CONFIRM_S", 0)
    assert "restart n2" in run("fault isolate n1", status=1).err
    local.describe(local.text() + "\n[limits]\nsilence_ms = 1\n")
    run("restart n1", status=1)
    assert (local.pids(), local.faults()) == (pids, [])


@pytest.mark.slow
def test_nodes_of_kvnode_serve_accept_no_faults(capfd):
    with Cluster(2, links=False) as served, served.client() as db:
        db.put("k", b"v")
        for words in ("pause n1", "wipe n1", "isolate n1", "partition halves", "slow n1 9"):
            assert main(["fault", *words.split(), "--data", str(served.directory)]) == 1
            assert "accepts no faults" in capfd.readouterr().err
        assert db.get("k", r=2) == b"v"
