"""Choosing the target cluster of a command, and reporting an unreachable one."""

from __future__ import annotations

import socket
from pathlib import Path

import grpc
import pytest

from kvnode.cli.arguments import Arguments, parse
from kvnode.cli.cluster import target
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import ClusterError
from kvnode.cli.commands import COMMANDS
from kvnode.cli.errors import CommandError
from kvnode.lifecycle.cluster_key import load
from kvproto import kv_pb2
from tests.support.fakes.admin_service import FakeNode, Refusal
from tests.support.processes.nodes import free_base


def arguments(*words: str | Path) -> Arguments:
    return parse("get", COMMANDS["get"], ["k", *map(str, words)])


def test_seeds_override_the_cluster_directory(cluster: LocalCluster) -> None:
    assert target.addresses_of(arguments("--data", cluster.directory)) == cluster.addresses
    both = arguments("--data", cluster.directory, "--seeds", "a:1")
    assert target.addresses_of(both) == ("a:1",)


def test_a_stopped_cluster_is_reported_at_once_with_the_command_to_start_it(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target, "_PROBE_S", 3_600.0)  # Waiting this long would time out the test.
    with pytest.raises(CommandError) as caught:
        target.reachable(arguments("--data", cluster.directory))
    first = cluster.addresses[0]
    assert str(caught.value).startswith(f"no node answers at {first}, ")
    assert str(caught.value).endswith(f"`kvnode up --data {cluster.directory}` starts the cluster")


def test_one_listening_seed_is_enough() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        live = f"127.0.0.1:{server.getsockname()[1]}"
        dead = f"127.0.0.1:{free_base(1)}"
        assert target.any_reachable([dead, "no..such.host:1", live], timeout_s=5)
        assert not target.any_reachable([dead], timeout_s=5)


def test_a_host_is_reachable_if_any_of_its_addresses_is(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        found = [
            *socket.getaddrinfo("::1", port, type=socket.SOCK_STREAM),
            *socket.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM),
        ]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        assert target.any_reachable([f"localhost:{port}"], timeout_s=5)


async def test_seeds_can_be_probed_from_within_an_event_loop() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert target.any_reachable([f"127.0.0.1:{server.getsockname()[1]}"], timeout_s=5)


def test_an_invalid_host_name_is_unreachable() -> None:
    with pytest.raises(CommandError, match="not a valid host name"):
        target.any_reachable(["node1..local:7001"], timeout_s=5)


def test_a_seed_with_a_slow_name_is_found_behind_one_whose_name_hangs(dns) -> None:
    dns.hosts["slow.test"], dns.hanging, dns.delay_s = ["127.0.0.1"], {"hangs.test"}, 0.4
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert target.any_reachable([f"hangs.test:{port}", f"slow.test:{port}"], timeout_s=0.3)


def test_another_cluster_at_the_same_ports_is_left_alone(cluster: LocalCluster) -> None:
    own = load(cluster.directory).cluster_id
    target.check_cluster(own, arguments("--data", cluster.directory))
    target.check_cluster(b"another", arguments("--data", cluster.directory, "--seeds", "a:1"))
    with pytest.raises(CommandError) as caught:
        target.check_cluster(b"another", arguments("--data", cluster.directory))
    assert f"{cluster.directory} is down, and another cluster" in str(caught.value)


def test_a_missing_cluster_directory_is_reported_with_the_command_to_create_it(
    tmp_path: Path,
) -> None:
    with pytest.raises(ClusterError, match=r"`kvnode up --data .*` starts one there"):
        target.reachable(arguments("--data", tmp_path))


def test_unreachable_seeds_do_not_suggest_a_local_cluster(run) -> None:
    status, _, error = run("status", "--seeds", f"127.0.0.1:{free_base(1)}")
    assert (status, "check --seeds" in error, "kvnode up" in error) == (1, True, False)


@pytest.mark.parametrize("command", ["status", "ring"])
def test_a_seed_that_is_not_ready_is_reported_with_its_reason(run, command) -> None:
    why = "n1 is new and has not reached n2 and n3 yet"

    def refuse(_):
        raise Refusal(grpc.StatusCode.UNAVAILABLE, why)

    with FakeNode(kv_pb2.Status(node="n1", why=why), more={"GetTopology": refuse}) as node:
        result = run(command, "--seeds", node.address)
    assert result == (1, "", f"kvnode: the node at {node.address} is not ready: {why}\n")
