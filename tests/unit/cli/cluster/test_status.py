"""`kvnode status` and `kvnode ring`, from node responses and local process information."""

from __future__ import annotations

import json
import socket

import pytest

from kvnode.cli import admin_rpc
from kvnode.cli.cluster import status as show
from kvnode.cli.cluster.local import LocalCluster
from kvnode.lifecycle.cluster_key import load
from kvnode.runtime.topology_codec import encode_topology
from kvproto import kv_pb2
from tests.support.core.topologies import born
from tests.support.fakes.admin_service import FakeNode
from tests.support.processes.nodes import free_base, until
from tests.unit.cli.builders import Run, topology


def status_of(node: str) -> kv_pb2.Status:
    return kv_pb2.Status(
        node=node, cluster="kvnode", epoch=2, state="up", incarnation=255, pid=4242,
        version="0.9.0", records=12_345, bytes=2_000_000, pending_hints=1_200,
        unproven_partitions=7, peers=[kv_pb2.PeerStatus(node="n9", state="down")],
    )  # fmt: skip


def test_every_node_is_listed_however_many_are_dead(run: Run, cluster: LocalCluster) -> None:
    code, out, output = run("status", "--data", cluster.directory, "--json")
    assert (code, output) == (0, "")
    shown = json.loads(out)
    assert (shown["cluster"], shown["epoch"]) == ("kvnode", None)
    assert [(n["id"], n["pid"], n["state"]) for n in shown["nodes"]] == [
        ("n1", None, "down"), ("n2", None, "down"), ("n3", None, "down"),
    ]  # fmt: skip


def test_status_shows_the_report_of_a_running_node(run: Run, cluster: LocalCluster) -> None:
    status = status_of("n2")
    status.cluster_id = load(cluster.directory).cluster_id
    with FakeNode(status, port=cluster.nodes["n2"].port):
        shown = json.loads(run("status", "--data", cluster.directory, "--json")[1])
        table = run("status", "--data", cluster.directory)[1]
    assert shown["epoch"] == 2
    assert shown["nodes"][1] == {
        "id": "n2", "address": cluster.nodes["n2"].address, "pid": 4242, "state": "up", "why": None,
        "epoch": 2, "records": 12_345, "bytes": 2_000_000, "reclaimable_bytes": 0,
        "open_conflicts": 0,
        "pending_hints": 1_200, "unproven_partitions": 7,
        "incarnation": "00000000000000ff", "version": "0.9.0", "peers": {"n9": "down"},
        "ailments": [], "why_not_ready": None,
        "failed_jobs": [], "scrub": None,
    }  # fmt: skip
    assert table.splitlines()[2].split("\t") == [
        "n2", cluster.nodes["n2"].address, "4242", "up", "2", "12,345", "2.0 MB", "0", "1,200", "7",
        "0.9.0",
    ]  # fmt: skip


def test_failed_background_jobs_are_reported_on_standard_error(run, cluster):
    status = status_of("n2")
    status.cluster_id = load(cluster.directory).cluster_id
    status.failed_jobs.add(job="handoff", failures=2, paused_ms=37_200, error="KeyError at a.py:7")
    status.failed_jobs.add(job="reaping", failures=1, error="ValueError at b.py:9")
    with FakeNode(status, port=cluster.nodes["n2"].port):
        code, table, warnings = run("status", "--data", cluster.directory)
    assert (code, len(table.splitlines())) == (0, 4)
    assert warnings.splitlines()[:2] == [
        (
            "Background job handoff on n2 failed 2 times (KeyError at a.py:7) "
            "and is paused for another 38 s"
        ),
        "Background job reaping on n2 failed 1 time (ValueError at b.py:9) and is running again",
    ]


def test_another_node_at_a_members_address_is_not_mistaken_for_it(
    run: Run, cluster: LocalCluster
) -> None:
    other, namesake = status_of("other"), status_of("n1")
    other.cluster_id = load(cluster.directory).cluster_id
    namesake.cluster_id = b"another"
    for stranger in (other, namesake):
        with FakeNode(stranger, port=cluster.nodes["n1"].port):
            shown = json.loads(run("status", "--data", cluster.directory, "--json")[1])
        assert (shown["nodes"][0]["state"], shown["nodes"][0]["pid"]) == ("down", None)


@pytest.mark.slow
def test_an_unresponsive_process_is_starting_or_suspect(run: Run, cluster: LocalCluster) -> None:
    cluster.start(["n1"])
    assert cluster.wait_ready(["n1"]) == {}
    shown = json.loads(run("status", "--data", cluster.directory, "--json")[1])
    assert shown["nodes"][0]["pid"] == cluster.pids()["n1"]
    assert shown["nodes"][0]["state"] in {"starting", "suspect"}


@pytest.mark.parametrize(
    ("reported", "age_s", "state"),
    [
        ("up", 99.0, "up"),
        ("starting", 99.0, "starting"),
        ("unproven", 1.0, "unproven"),
        ("refusing", 1.0, "refusing"),
        ("stopping", 1.0, "suspect"),
        (admin_rpc.REFUSED, 1.0, "starting"),
        (admin_rpc.REFUSED, 99.0, "suspect"),
        (admin_rpc.TIMED_OUT, 1.0, "suspect"),
        ("INTERNAL: odd", 1.0, "suspect"),
    ],
)
def test_the_state_of_a_running_node_follows_from_its_response_and_age(
    reported: str, age_s: float, state: str
) -> None:
    words = {"up", "starting", "unproven", "refusing", "stopping"}
    answer = kv_pb2.Status(state=reported) if reported in words else reported
    assert show.state_of(answer, age_s) == state


def test_status_explains_states_other_than_up() -> None:
    states = {"n1": "up", "n2": "down", "n3": "unproven", "n4": "down"}
    nodes = [
        show.Node(id=name, address="x:1", pid=1, state=state, status=None)
        for name, state in states.items()
    ]
    down, unproven = show.notes(nodes)
    assert down.startswith("down (n2, n4): the node is not running")
    assert unproven.startswith("unproven (n3): it may be missing writes")
    assert show.notes(nodes[:1]) == []


def test_status_shows_why_a_node_rejects_requests() -> None:
    status = kv_pb2.Status(state="refusing", why="its disk is full")
    node = show.Node(id="n1", address="x:1", pid=1, state="refusing", status=status, why=status.why)
    assert show.notes([node]) == ["n1 is not accepting requests: its disk is full"]
    assert node.as_json()["why"] == "its disk is full"


def test_a_node_with_a_long_start_up_is_not_shown_as_suspect(
    run: Run, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node opens its request port last, and rebuilding a store may take hours."""
    folder = cluster.nodes["n1"].folder
    folder.mkdir(parents=True)
    (folder / "slow").touch()
    cluster.start(["n1"])
    until(cluster.nodes["n1"].why_not_ready, what="saying why")
    monkeypatch.setattr(show, "STARTING_S", 0.0)
    monkeypatch.setattr(
        admin_rpc, "statuses", lambda requested: dict.fromkeys(requested, admin_rpc.REFUSED)
    )
    shown = json.loads(run("status", "--data", cluster.directory, "--json")[1])
    assert [(node["state"], node["why"]) for node in shown["nodes"]] == [
        ("starting", "it is slow"), ("down", None), ("down", None),
    ]  # fmt: skip


def test_status_points_to_the_hints_command_if_hints_are_pending() -> None:
    node = show.Node(id="n1", address="x:1", pid=1, state="up", status=status_of("n1"))
    assert show.notes([node]) == [
        "hints: 1,200 writes stored for nodes that were unreachable; `kvnode hints` shows details"
    ]


def test_status_gives_the_same_advice_for_several_nodes_once() -> None:
    nodes = []
    for name in ("n1", "n2"):
        status = kv_pb2.Status(node=name, state="up")
        status.ailments.add(kind="slow_disk", text="has a slow disk")
        nodes.append(show.Node(id=name, address="x:1", pid=1, state="up", status=status))
    text = "\n".join(show.notes(nodes))
    assert (text.count("has a slow disk"), text.count("Check the disk")) == (2, 1)


def seen_by(**others: list[str]) -> list[show.Node]:
    """Return nodes that are up, each reporting the given states for n1, n2 and so on."""
    return [
        show.Node(
            id=name,
            address="x:1",
            pid=1,
            state="up",
            status=kv_pb2.Status(
                node=name,
                state="up",
                peers=[
                    kv_pb2.PeerStatus(node=f"n{number}", state=state)
                    for number, state in enumerate(states, 1)
                    if state
                ],
            ),
        )
        for name, states in others.items()
    ]


@pytest.mark.parametrize(
    ("nodes", "states"),
    [
        (seen_by(n1=["", "down", "down"], n2=["down", "", "up"], n3=["down", "up", ""]), "suspect"),
        (seen_by(n1=["", "up", "up"], n2=["down", "", "up"], n3=["up", "up", ""]), "up"),
        (seen_by(n1=["", "up", "up"], n2=["suspect", "", "up"], n3=["down", "up", ""]), "up"),
        (seen_by(n1=["", "down"], n2=["up", ""]), "suspect"),
        (seen_by(n1=["", "suspect"], n2=["up", ""]), "up"),
        (seen_by(n1=["", "down", "suspect"], n2=["up", "", "up"], n3=["up", "up", ""]), "suspect"),
        (seen_by(n1=["", "down", "down"]), "up"),
    ],
    ids=["nobody", "one does", "one doubts", "one way", "slow peer", "reaches nobody", "alone"],
)
def test_a_node_is_suspect_if_it_is_cut_off_in_either_direction(
    nodes: list[show.Node], states: str
) -> None:
    first, *others = show.mark_isolated(nodes)
    assert (first.id, first.state) == ("n1", states)
    assert {node.state for node in others} <= {"up"}


def test_running_nodes_that_cannot_reach_each_other_are_named() -> None:
    nodes = seen_by(n1=["", "down", "up"], n2=["up", "", "up"], n3=["up", "up", "", "down"])
    assert show.notes(show.mark_isolated(nodes)) == ["n1 cannot reach n2"]


def test_status_with_seeds_discovers_the_members_and_lists_dead_ones(run: Run) -> None:
    dead = f"127.0.0.1:{free_base(1)}"
    with FakeNode(status_of("n1")) as node, socket.create_server(("127.0.0.1", 0)) as deaf:
        node.topology = topology(node.address, dead, f"127.0.0.1:{deaf.getsockname()[1]}")
        code, out, _ = run("status", "--seeds", node.address, "--json")
    shown = json.loads(out)
    assert (code, shown["cluster"]) == (0, "far")
    assert [n["state"] for n in shown["nodes"]][:2] == ["up", "down"]
    assert [n["pid"] for n in shown["nodes"]] == [4242, None, None]


def test_status_json_counts_partition_transfers(run: Run) -> None:
    with FakeNode(status_of("n1")) as node:
        node.topology = topology(node.address, "127.0.0.1:1")
        at_rest = json.loads(run("status", "--seeds", node.address, "--json")[1])["transfers"]
        node.topology.transfers.add(partition=0, owner=[2], stage="filling")
        node.topology.goals.add(partition=1, owner=[1])
        node.topology.members[1].state = "joining"
        moving = json.loads(run("status", "--seeds", node.address, "--json")[1])["transfers"]
    assert at_rest == {
        "moving": 0, "waiting": 0, "copies": 0, "paused": False, "joining": [], "leaving": [],
    }  # fmt: skip
    assert moving == at_rest | {"moving": 1, "waiting": 1, "copies": 2, "joining": ["n2"]}


def test_status_ring_and_conflicts_report_an_unreachable_cluster(run: Run) -> None:
    dead = f"127.0.0.1:{free_base(1)}"
    for command in ("status", "ring", "conflicts"):
        code, out, output = run(command, "--seeds", dead)
        assert (code, out) == (1, ""), command
        assert output.startswith(f"kvnode: no node answers at {dead}"), command


def test_the_ring_is_shown(run: Run) -> None:
    with FakeNode() as node:
        node.topology = encode_topology(born(3, partitions=2))
        code, out, _ = run("ring", "--seeds", node.address)
    assert code == 0
    assert out.startswith("cluster test · epoch 1 · 2 partitions · n = 3")
    assert out.endswith("Any failure of 2 nodes stops a quorum.\n")


def test_status_shows_the_lag_of_an_unreachable_region(run: Run, cluster: LocalCluster) -> None:
    status = status_of("n2")
    status.cluster_id, status.region = load(cluster.directory).cluster_id, "eu"
    status.region_links.add(region="us", nodes=3, lag_ms=90_000, is_lag_partial=True)
    with FakeNode(status, port=cluster.nodes["n2"].port):
        shown = json.loads(run("status", "--data", cluster.directory, "--json")[1])
        text = run("status", "--data", cluster.directory)[1]
    assert [(each["peer_region"], each["lag_s"]) for each in shown["region_links"]] == [("us", 90)]
    assert "Region eu cannot reach region us (lag: at least 90 s)" in text
