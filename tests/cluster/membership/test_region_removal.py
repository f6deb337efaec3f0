"""`kvnode region remove` on real nodes, for a lost region and for a healthy one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import exit_reason
from kvnode.core.ring.types import Region
from kvnode.runtime.settings import config
from tests.support.processes.nodes import Nodes, until, wait_for_topology

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(50)]


def start_in_regions(cluster: Callable[..., Nodes], *names: str) -> Nodes:
    """Start one node for each name, in the region of that name. Every node replicates every key."""
    n = len(names)
    nodes = cluster(n, start=False)
    usual = nodes.local.settings
    settings = replace(
        usual,
        regions=tuple(Region(name, names.count(name)) for name in dict.fromkeys(names)),
        nodes=tuple(
            replace(node, region=name) for node, name in zip(usual.nodes, names, strict=True)
        ),
        keyspaces=tuple(replace(each, n=n, r=n // 2 + 1, w=n // 2 + 1) for each in usual.keyspaces),
    )
    nodes.local.describe(config.render(settings))
    nodes.local = LocalCluster.open(nodes.local.directory)
    nodes.start()
    nodes.wait_linked()
    return nodes


def remove(nodes: Nodes, region: str, *flags: str) -> str:
    status, printed = nodes.run("region", "remove", region, "--yes", *flags)
    assert (status, f"removed region {region}" in printed) == (0, True), printed
    return printed


def test_one_command_removes_a_lost_region_without_a_majority(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = start_in_regions(cluster, "eu", "eu", "us", "us")
    with nodes.client("n3", timeout=60) as db:
        db.put_many(dict.fromkeys(KEYS, b"v"))
        nodes.kill("n1", "n2")
        nodes.wait_linked()
        file = nodes.local.directory / "cluster.toml"
        old_config = file.read_text()
        printed = remove(nodes, "eu", "--lost", "--accept-loss", "--home", "us")
        assert "The lag of region eu is" in printed
        assert config.parse(file.read_text()).regions == (Region("us", 2),)
        assert db.get_many(KEYS) == [b"v"] * len(KEYS)
        db.create_keyspace("carts")
        wait_for_topology(db)
        assert db.put_if("lock", b"mine", absent=True)

        file.write_text(old_config)
        nodes.local.start(["n1"])
        until(lambda: nodes.node("n1").process() is None, what="the exit of the removed node")
        assert exit_reason(nodes.node("n1")).startswith("was removed")


@pytest.mark.long
def test_a_majority_removes_a_lost_region_and_then_a_healthy_one(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = start_in_regions(cluster, "eu", "us", "ap")
    with nodes.client("n1", timeout=60) as db:
        db.put_many(dict.fromkeys(KEYS, b"v"))
        nodes.kill("n3")
        nodes.wait_linked()
        printed = remove(nodes, "ap", "--lost", "--accept-loss")
        assert "global requests, conditional calls and topology changes fail" in printed
        until(lambda: nodes.status("n1").epoch == nodes.status("n2").epoch)
        remove(nodes, "us")
        until(lambda: nodes.node("n2").process() is None, what="the exit of the removed node")
        assert db.get_many(KEYS) == [b"v"] * len(KEYS)
