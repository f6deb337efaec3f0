"""A node that is only added to cluster.toml, and has not joined, rejects all requests."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

import kvclient
from kvnode.cli.cluster.local import LocalCluster
from tests.support.processes.nodes import Nodes, free_base

pytestmark = pytest.mark.slow

ADDED = ("n4", "n5", "n6", "n7")
OUT = "is not a member of the running cluster kvnode (n1, n2 and n3)"


def states_of(nodes: Nodes) -> dict[str, str]:
    """Return the states in the table of `kvnode status`, without the notes on standard error."""
    rows = [line.split("\t") for line in nodes.run("status")[1].splitlines() if "\t" in line]
    return {row[0]: row[3] for row in rows[1:]}


def add(nodes: Nodes) -> LocalCluster:
    """Append nodes that are not members to cluster.toml, and return the reloaded cluster."""
    first = free_base(len(ADDED))
    with (nodes.local.directory / "cluster.toml").open("a") as file:
        for port, name in enumerate(ADDED, first):
            file.write(f'\n[[node]]\nid = "{name}"\naddress = "127.0.0.1:{port}"\n')
    return LocalCluster.open(nodes.local.directory)


@pytest.mark.long
@pytest.mark.parametrize("is_down", [False, True], ids=["while it runs", "while it is down"])
def test_nodes_added_only_to_cluster_toml_do_not_bootstrap_a_second_cluster(
    cluster: Callable[..., Nodes], *, is_down: bool
) -> None:
    nodes = cluster()
    with nodes.client() as client:
        client.put("k", b"v")
    if is_down:
        nodes.stop()
    local = add(nodes)
    try:
        status, printed = nodes.run("up", "--detach")
        assert status == 1
        assert all(
            f"kvnode: {name} rejects all requests: {name} {OUT}" in printed for name in ADDED
        )
        assert printed.count(OUT) == len(ADDED)
        for name in ADDED:
            node = local.nodes[name]
            with closing(HTTPConnection(node.host, node.http_port, timeout=10)) as connection:
                connection.request("GET", "/ready")
                answer = connection.getresponse()
                assert (answer.status, OUT in answer.read().decode()) == (503, True)
            assert OUT in node.log.read_text()
        with ThreadPoolExecutor(len(ADDED)) as pool:  # Each client retries until its timeout.
            addresses = [local.nodes[name].address for name in ADDED]
            clients = [pool.submit(kvclient.Client, each, timeout=2.0) for each in addresses]
        for connecting in clients:
            with pytest.raises(kvclient.Unavailable, match="is not a member"):
                connecting.result()
        assert states_of(nodes) == dict.fromkeys(nodes.ids, "up") | dict.fromkeys(ADDED, "refusing")
        with nodes.client() as client:
            assert client.get("k") == b"v"
    finally:
        local.stop()


def test_non_members_do_not_make_a_single_node_cluster_suspect(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(1)
    local = add(nodes)
    try:
        local.start(ADDED)
        assert set(local.wait_ready(ADDED)) == set(ADDED)
        assert [*states_of(nodes).values()] == ["up", *["refusing"] * len(ADDED)]
    finally:
        local.stop()
