"""Nodes that are stopped, killed, restarted or restored lose no acknowledged write.

A node also detects that its data directory was removed or replaced by an older copy.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvnode.runtime.peers.handshakes import new_hello
from kvproto import kv_pb2, peer_pb2
from tests.support.clients import wire
from tests.support.clients.wire import Refusal, Stream, call
from tests.support.processes.nodes import KVNODE, Nodes, environment, finished, free_base, until
from tests.support.workloads.load import Writers, acked_by, missing_on

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_KEYS = [f"key{number}" for number in range(200)]


def fill(nodes: Nodes, text: str) -> None:
    with nodes.client() as client:
        client.put_many({key: f"{text} {key}".encode() for key in _KEYS})


def check(nodes: Nodes, text: str, *names: str) -> None:
    with nodes.client(*names) as client:
        assert client.get_many(_KEYS) == [f"{text} {key}".encode() for key in _KEYS]


# ---- stopping, killing and restarting ------------------------------------------------------------


def test_nodes_exit_when_their_data_directory_is_removed(cluster: Cluster) -> None:
    """Otherwise no command could find them, and the writes that they acknowledge would be lost."""
    nodes = cluster(2)
    fill(nodes, "first")
    living = [process for name in nodes.ids if (process := nodes.node(name).process())]
    assert len(living) == 2

    def is_removed() -> bool:  # A running node can create a file during the removal.
        shutil.rmtree(nodes.local.directory, ignore_errors=True)
        return not nodes.local.directory.exists()

    until(is_removed, what="removing the directory")
    assert all(process.wait(60) for process in living)
    assert [nodes.local.exit_status(process.pid) for process in living] == [70, 70]


def test_cluster_keeps_all_data_after_every_node_is_killed(survivors: Nodes) -> None:
    nodes = survivors
    fill(nodes, "first")
    with nodes.client() as client:
        client.delete("gone")
        client.put("gone", b"x")
        client.delete("gone")
    nodes.kill()
    nodes.start()
    nodes.wait_linked()
    check(nodes, "first")
    with nodes.client() as client:
        assert client.get("gone") is None
    assert [nodes.status(name).state for name in nodes.ids] == ["up"] * 3


def test_a_killed_node_catches_up_by_read_repair(survivors: Nodes) -> None:
    nodes = survivors
    fill(nodes, "old")
    nodes.kill("n2")
    fill(nodes, "new")
    nodes.start("n2")
    nodes.wait_linked()
    check(nodes, "new", "n2")


@pytest.mark.long
@pytest.mark.parametrize("name", ["n1", "n3"])
def test_a_node_stopped_under_load_loses_nothing_and_fails_nothing(
    survivors: Nodes, name: str
) -> None:
    nodes = survivors
    with nodes.client() as client, Writers(client) as writers:
        writers.wait_for(300)
        # A put names only the two fastest replicas, and this node may seldom be one of them.
        until(lambda: len(acked_by(name, writers.acked)) > 100, what=f"acknowledgements by {name}")
        pid = nodes.pid(name)
        nodes.stop(name)
        with writers.paused():
            promised = acked_by(name, writers.acked)
            assert missing_on(nodes.store(name), promised) == []
            assert len(promised) > 100
        writers.wait_for(100)
    assert writers.failed == []
    assert nodes.local.exit_status(pid) == 0
    assert (nodes.node(name).folder / "clean-stop").exists()
    assert "stopped clean=yes" in nodes.log(name)
    nodes.start(name)
    assert nodes.status(name).state == "up"
    assert not (nodes.node(name).folder / "clean-stop").exists()


def test_a_kill_leaves_no_mark_of_a_clean_stop(cluster: Cluster) -> None:
    nodes = cluster(1)
    nodes.kill()
    assert not (nodes.node("n1").folder / "clean-stop").exists()


def test_restart_loads_the_hot_keys_into_memory(cluster: Cluster) -> None:
    nodes = cluster(1)
    fill(nodes, "hot")
    nodes.stop()
    nodes.start()
    until(lambda: "warmed keys=" in nodes.log("n1"), what="reading what was hot")
    check(nodes, "hot")
    assert nodes.metric("n1", "records_from_disk") == 0


def test_stopping_node_notifies_its_clients_that_it_is_draining(cluster: Cluster) -> None:
    nodes = cluster(1)
    with nodes.channel("n1") as channel, Stream(channel, "KV/Pipeline") as stream:
        assert stream.ask(wire.gets(b"k")).draining is False
        os.kill(nodes.pid("n1"), signal.SIGTERM)
        assert stream.take().draining is True


def test_stopping_node_rejects_new_requests_and_finishes_those_in_flight(
    cluster: Cluster,
) -> None:
    """Its peers are paused, so one write stays in flight until the test resumes them."""
    nodes = cluster(
        settings="\n[limits]\nfailover_ms = 60000\nsilence_ms = 60000\ndrain_ms = 60000\n"
    )
    pid = nodes.pid("n1")
    for name in ("n2", "n3"):
        nodes.local.signal(name, signal.SIGSTOP)
    frame = wire.puts({b"begun": b"v"}, timestamp=wire.hlc())
    frame.puts.timeout_ms[0] = 60_000
    with nodes.channel("n1") as channel, Stream(channel, "KV/Pipeline") as stream:
        stream.send(frame)
        until(lambda: nodes.metric("n1", "operations_in_flight") == 1, what="a write in flight")
        os.kill(pid, signal.SIGTERM)
        until(lambda: nodes.page("n1", "/ready")[0] == 503, what="draining")
        next(frame for frame in iter(stream.take, None) if frame.draining)
        stream.send(wire.puts({b"late": b"v"}, timestamp=wire.hlc()))
        (late,) = next(frame.failures for frame in iter(stream.take, None) if frame.failures)
        for name in ("n2", "n3"):
            nodes.local.signal(name, signal.SIGCONT)
        while not (answer := stream.take()).puts.id:
            assert not answer.failures
    assert (late.message, late.outcome) == ("this node is stopping", kv_pb2.NOT_APPLIED)
    assert list(answer.puts.id) == list(frame.puts.id)
    until(lambda: nodes.local.exit_status(pid) == 0, what="a clean exit")


def test_write_delayed_in_a_paused_coordinator_never_overwrites_a_later_write(
    survivors: Nodes,
) -> None:
    """The write is retried elsewhere, acknowledged and overwritten before its first attempt
    runs.
    """
    nodes = survivors
    stuck = kv_pb2.PutRequest(key=b"k", value=b"old", write_id=b"w" * 16, timestamp=wire.hlc())
    nodes.local.signal("n1", signal.SIGSTOP)
    with nodes.channel("n1") as halted, nodes.channel("n2") as other:
        put: Any = halted.unary_unary("/kvnode.v1.KV/Put")
        attempt = put.future(stuck.SerializeToString(), timeout=60, wait_for_ready=True)
        until(lambda: "n1" not in nodes.peers_up("n2"), what="noticing the halt")
        assert set(call(other, "KV/Put", stuck).acked_by) == {"n2", "n3"}
        call(other, "KV/Put", kv_pb2.PutRequest(key=b"k", value=b"new"))
        nodes.local.signal("n1", signal.SIGCONT)
        kv_pb2.PutResponse.FromString(attempt.result(timeout=60))
    nodes.wait_linked()  # Reads with r = 3 need all nodes.
    for name in nodes.ids:
        with nodes.channel(name) as channel:
            for r in (2, 3):
                got = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"k", r=r))
                assert got.value == b"new", (name, r)


# ---- backups ------------------------------------------------------------------------


@contextmanager
def serving(nodes: Nodes, name: str, data: Path, port: int) -> Iterator[subprocess.Popen[str]]:
    """Run a node of the cluster from the given data directory, on another port."""
    config = nodes.local.directory / "cluster.toml"
    options = ("--node", name, "--config", config, "--data", data, "--listen", f"127.0.0.1:{port}")
    process = subprocess.Popen(
        [*KVNODE, "serve", *map(str, options)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=environment(),
    )
    with finished(process):
        yield process


def test_node_on_an_older_data_directory_is_unproven_and_does_not_count_for_r(
    cluster: Cluster, tmp_path: Path
) -> None:
    nodes = cluster()
    fill(nodes, "old")
    nodes.stop("n3")
    shutil.copytree(nodes.node("n3").folder, tmp_path / "backup")
    nodes.start("n3")
    nodes.wait_linked()
    fill(nodes, "new")
    nodes.stop("n3")
    shutil.rmtree(nodes.node("n3").folder)
    shutil.copytree(tmp_path / "backup", nodes.node("n3").folder)

    nodes.kill("n1")  # Without n1, n3 has too few peers to compare with, and stays unproven.
    nodes.local.start(["n3"])
    until(lambda: is_unproven(nodes, "n3"), what="noticing the older folder")
    assert "store_is_older" in nodes.log("n3")
    until(lambda: nodes.peers_up("n2") == {"n3"}, what="a link")
    with nodes.channel("n2") as channel:
        answer = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"key1"), timeout=1.0)
    assert isinstance(answer, Refusal), "an unproven replica made up the quorum"
    nodes.start("n1")
    nodes.wait_linked()
    check(nodes, "new", "n3")


def is_unproven(nodes: Nodes, name: str) -> bool:
    return nodes.status(name).state == "unproven" and nodes.metric(name, "proven") == 0


# ---- a new topology ----------------------------------------------------------------------------


def test_newer_topology_is_applied_propagated_and_persisted(cluster: Cluster) -> None:
    """A member moves to another address. The test acts as that member while it is stopped."""
    nodes = cluster()
    fill(nodes, "kept")
    nodes.stop("n3")
    port = free_base(1)
    newer = moved(nodes, "n3", f"127.0.0.1:{port}")
    newer.members[0].MergeFromString(UNKNOWN)
    introduce(nodes, "n1", newer)
    until(lambda: nodes.status("n2").epoch == 2, what="passing the topology on")
    assert nodes.status("n1").epoch == 2
    check(nodes, "kept")

    with serving(nodes, "n3", nodes.node("n3").folder, port):
        until(lambda: nodes.peers_up("n1") == {"n2", "n3"}, what="linking with the new address")
        nodes.kill("n1")
        nodes.start("n1")
        assert nodes.status("n1").epoch == 2
        until(lambda: nodes.peers_up("n1") == {"n2", "n3"}, what="linking with it again")
        assert all(
            UNKNOWN in topology_of(nodes, name).SerializeToString() for name in nodes.ids[:2]
        )
        nodes.kill("n2")
        check(nodes, "kept", "n1")


def test_a_client_of_the_older_epoch_is_given_the_newer_topology(cluster: Cluster) -> None:
    nodes = cluster(3, start=False)
    nodes.start("n1", "n2")
    introduce(nodes, "n1", moved(nodes, "n3", f"127.0.0.1:{free_base(1)}"))
    with nodes.channel("n1") as channel, Stream(channel, "KV/Pipeline") as stream:
        frame = wire.gets(b"k")
        frame.epoch = 1
        assert stream.ask(frame).topology.epoch == 2


UNKNOWN = b"\x9a\x06\x04more"
"""Protobuf field 99, which stands for a field that only a newer version knows."""


def topology_of(nodes: Nodes, name: str) -> kv_pb2.Topology:
    """Return the topology that a node serves."""
    with nodes.channel(name) as channel:
        topology = call(channel, "Cluster/GetTopology", kv_pb2.GetTopologyRequest())
    assert isinstance(topology, kv_pb2.Topology)
    return topology


def moved(nodes: Nodes, name: str, address: str) -> kv_pb2.Topology:
    """Return the next topology, in which a member is at another address."""
    topology = topology_of(nodes, "n1")
    topology.epoch += 1
    (member,) = [member for member in topology.members if member.id == name]
    member.address = address
    return topology


def introduce(nodes: Nodes, name: str, newer: kv_pb2.Topology) -> None:
    """Send a newer topology to a node, acting as its peer n3."""
    hello = new_hello(node="n3", receiver=name, incarnation=1, start_number=0)
    frame = peer_pb2.PeerFrame(
        format=1, cluster=newer.cluster_id, epoch=newer.epoch, hello=hello, topology=newer
    )
    with nodes.channel(name) as channel, Stream(channel, "Peer/Link") as stream:
        assert isinstance(stream.ask(frame), peer_pb2.PeerFrame)
    assert nodes.status(name).epoch == newer.epoch
