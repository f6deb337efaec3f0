"""Rendering a cluster's current topology as a valid cluster.toml that keeps its limits."""

from __future__ import annotations

import pytest

from kvnode.cli.cluster.config_file import render_topology
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.changes import CreateKeyspace, changed
from kvnode.core.ring.topology import Topology
from kvnode.runtime.settings import config
from kvnode.runtime.topology_codec import encode_topology
from tests.support.fakes.admin_service import FakeNode
from tests.support.processes.nodes import free_base
from tests.unit.cli.builders import Run

LIMITS = """# A night's import needs them.
[limits]  # since spring
value_bytes = 2_000_000
# of all clients
client_bytes = 99_000_000
"""


def grown(settings: config.ClusterConfig) -> Topology:
    """Return the cluster's topology after one keyspace has been added."""
    born = config.initial_topology(settings, b"c" * 16)
    return changed(born, [CreateKeyspace("carts", {"n": 2, "ttl_s": 60})], b"i" * 16)


@pytest.mark.parametrize(
    "text",
    [
        f"{LIMITS}\n# nodes\n[[node]]\nid = 'n1'\naddress = 'a:1'\ndata = '/disk'\n",
        f"[[node]]\nid = 'n1'\naddress = 'a:1'\ndata = '/disk'\n\n{LIMITS}",
        f"[[node]]\nid = 'n1'\naddress = 'a:1'\ndata = '/disk'\n{LIMITS}[cluster]\nname = 'kvnode'",
    ],
    ids=["first", "last", "between"],
)
def test_rendering_keeps_limits_and_data_paths_and_takes_the_rest_from_the_topology(
    text: str,
) -> None:
    text = f"{text}\n[[node]]\nid = 'n2'\naddress = 'b:1'\n"
    before = config.parse(text)
    now = render_topology(encode_topology(grown(before)), before, text)
    assert now.startswith("# Cluster kvnode as its nodes agreed on it (epoch 2)")
    assert now.endswith(LIMITS)
    read = config.parse(now)
    assert (read.limits, read.nodes) == (before.limits, before.nodes)
    assert [each.name for each in read.keyspaces] == ["default", "carts"]
    assert (read.keyspaces[1].n, read.keyspaces[1].ttl_s) == (2, 60)


def test_rendering_keeps_limits_that_are_written_as_dotted_keys() -> None:
    text = "limits.value_bytes = 77\n[[node]]\nid = 'n1'\naddress = 'a:1'\n"
    before = config.parse(text)
    born = config.initial_topology(before, b"c" * 16)
    assert config.parse(render_topology(encode_topology(born), before, text)) == before


def test_config_of_prints_the_current_configuration(run: Run, cluster: LocalCluster) -> None:
    with FakeNode(topology=encode_topology(grown(cluster.settings))) as node:
        status, out, output = run("config", "--of", node.address)
    assert (status, output) == (0, "")
    assert config.parse(out).nodes == cluster.settings.nodes
    assert "[keyspace.carts]\nn = 2\n" in out


def test_config_of_reports_an_unreachable_node(run: Run) -> None:
    status, _, output = run("config", "--of", f"127.0.0.1:{free_base(1)}")
    assert (status, "no node answers at 127.0.0.1:" in output) == (1, True)
